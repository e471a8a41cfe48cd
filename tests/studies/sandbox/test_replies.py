"""A real worker and its gate, whose child sends random and malformed replies."""

import json
import math
import pickle
import shutil
import socket
from collections import Counter
from dataclasses import fields
from pathlib import Path
from random import Random

import numpy as np
import pytest
from pydantic import ValidationError

from fedcore import metrics
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause
from fedcore.client.task_profile import ScriptNotes
from fedcore.integrations.scripts.opacus import StepLedger
from fedcore_studies.sandbox.messages import REPLY, TaskAnswer, TaskFailure, TaskProgress
from fedcore_studies.sandbox.process import TaskProcess
from fedcore_studies.sandbox.task import IsolatedTask
from tests.reference.jobs import nest
from tests.studies.federation.site.organizer import Organizer

RECORD = "record-4711"
"""Stands for data that the child puts wherever it can."""
ACCURACY = metrics.accuracy([0, 1] * 20, [0, 0] * 20).to_text()
FIELDS = [*TaskAnswer.model_fields, *TaskFailure.model_fields, *TaskProgress.model_fields]
VALUES = [
    *(None, True, 0, -1, 1, 39, 2**29, 2**70, 0.5, math.nan, math.inf),
    *(RECORD, RECORD * 300, "failure", "progress", PublicCause.DISK_FULL, PublicCause.DATA),
    *([], [RECORD], ["__del__", "claimed_epsilon"], ["finish", "accepted"], [[1.0, 0.1, 5]]),
    *({}, {RECORD: 1.0}, {RECORD: ACCURACY}, {"accuracy": RECORD}, {"accuracy": math.inf}),
    *({"accuracy": "f1/2/999:1"}, {"roc_auc": "f1/2/"}, {str(number): 1 for number in range(99)}),
]


class RecordedChild:
    """Has said everything in advance, so that thousands of children need no process."""

    memory_bytes = 2**20
    send = TaskProcess.send
    receive = TaskProcess.receive

    def __init__(self, output):
        self.connection, self._child_end = socket.socketpair()
        self._child_end.sendall(output)
        self._child_end.shutdown(socket.SHUT_WR)

    def explain_end(self):
        return WorkerExitError(ExitStatus(ExitReason.CRASHED, "the child has ended"))

    def close(self):
        self.connection.close()
        self._child_end.close()

    kill = close

    def expect_progress(self):
        pass

    allow_rest = expect_progress


class TouchesWhenUnpickled:
    def __init__(self, path):
        self._path = path

    def __reduce__(self):
        return Path.touch, (self._path,)


def honest_replies():
    profile = {
        "samples": 40,
        "eval_samples": 40,
        "samples_unknown": False,
        "eval_samples_unknown": False,
        "fingerprint": "",
        "private_batch_size": 0,
    }
    return [
        ({"kind": "answer", "profile": profile | {"methods": ["evaluate"]}}, {}),
        ({"kind": "progress", "done": 0.5}, {}),
        ({"kind": "answer", "samples": 40, "metrics": {"loss": 1}}, {"weights/age": np.ones(1)}),
        ({"kind": "answer", "samples": 40, "statistics": {"accuracy": ACCURACY}}, {}),
    ]


def frame(head, arrays):
    text = head if isinstance(head, bytes) else json.dumps(head).encode()
    file = WeightsFile.encode(arrays).body if arrays else bytes(8)
    return len(text).to_bytes(8, "little") + text + file


def hostile_output(random, marker):
    """Return an honest child's output, with one random change."""
    replies = honest_replies()
    position = random.randrange(len(replies))
    head, arrays = replies[position]
    change = random.choice(
        ["field"] * 4 + ["profile", "array", "failure", "pickle", "order", "bytes"]
    )
    if change == "field":
        head[random.choice(FIELDS + list(head) * 4)] = random.choice(VALUES)
    elif change == "profile":
        profile = replies[0][0]["profile"]
        profile[random.choice(list(profile))] = random.choice(VALUES)
    elif change == "array":
        group = random.choice(["weights", "weights", "state", "indexes", RECORD])
        shape = random.choice([(), (0,), (1,), (2,), (3, 1)])
        dtype = random.choice(["f2", "f8", "i8", "u1", "?"])
        arrays[f"{group}/{random.choice(['age', 'accuracy', RECORD])}"] = np.ones(shape, dtype)
    elif change == "failure":
        cause = random.choice(list(PublicCause))
        replies[position] = {"kind": "failure", "message": RECORD, "cause": cause}, {}
    elif change == "pickle":
        replies[position] = pickle.dumps(TouchesWhenUnpickled(marker)), {}
    elif change == "order":
        replies.insert(position, random.choice(replies))
    output = bytearray().join(frame(*reply) for reply in replies)
    if change == "bytes":
        start = random.randrange(len(output))
        output[start : start + random.choice([1, 1, 8, 999])] = random.randbytes(1)
    return output


def converse(folder, monkeypatch, output):
    """Order a training and an evaluation, and return the organizer and its reports."""
    folder.mkdir()
    organizer = Organizer(folder, monkeypatch)
    child = RecordedChild(output)
    ledger = StepLedger(folder / "opacus.json")
    organizer.task = lambda _calls: IsolatedTask(child, "", organizer.context, ledger)
    reports = organizer.ask(organizer.order("train", 1), organizer.order("evaluate", 1))
    child.close()
    shutil.rmtree(folder)
    return organizer, reports


def test_honest_replies_reach_the_organizer(tmp_path, monkeypatch):
    output = b"".join(frame(*reply) for reply in honest_replies())
    _, (update, evaluation) = converse(tmp_path / "site", monkeypatch, output)
    assert WeightsFile(bytearray(update["weights"])).tensor("age") == 1
    assert (update["train_loss"], evaluation["metrics"]) == (1, {"accuracy": 0.5})


@pytest.mark.integration
@pytest.mark.parametrize("children", [200, pytest.param(10_000, marks=pytest.mark.long)])
def test_hostile_replies_are_checked_or_end_the_worker(tmp_path, monkeypatch, capsys, children):
    marker = tmp_path / "unpickled"
    header = bytes(WeightsFile.encode({"age": np.ones(1)}).body[:-8])
    endings = Counter()
    for seed in range(children):
        output = hostile_output(Random(seed), marker)
        organizer, reports = converse(tmp_path / "site", monkeypatch, output)

        assert not marker.exists()
        assert "worker_failed" not in capsys.readouterr().err, seed
        # The docs say that code chooses its fingerprint.
        assert RECORD not in repr([organizer.hello | {"fingerprint": ""}, reports]), seed
        for report in reports:
            if "weights" in report:
                assert report["weights"][:-8] == header, seed
        status = organizer.status
        if status is not None:
            assert organizer.told.endswith(status.fixed_message), seed
            is_too_small = status.cause in {PublicCause.POLICY, PublicCause.NO_DATA}
            assert status.is_task_failure or is_too_small, seed
        endings[status and status.message] += 1
    assert min(endings[None], endings["the job's code sent an invalid reply"]) > children / 10


ANSWER_FIELDS = [
    *sorted(set(TaskAnswer.model_fields) - {"kind", "notes"}),
    *(f"notes.{field.name}" for field in fields(ScriptNotes)),
    "profile.methods",
]


@pytest.mark.parametrize("field", ANSWER_FIELDS)
def test_a_reply_cannot_fill_the_memory_with_errors(field):
    entries = {str(number): [] for number in range(3000)}
    for value in entries, list(entries.values()):
        with pytest.raises(ValidationError) as raised:
            REPLY.validate_json(json.dumps({"kind": "answer", **nest({field: value}), **entries}))
        assert raised.value.error_count() < 10


def test_a_progress_report_cannot_carry_arrays(tmp_path, monkeypatch):
    replies = honest_replies()
    replies[1] = ({"kind": "progress"}, {"ballast/a": np.ones(1)})
    output = b"".join(frame(*reply) for reply in replies)
    organizer, _ = converse(tmp_path / "site", monkeypatch, output)
    assert organizer.status.detail == "a progress report has arrays"
