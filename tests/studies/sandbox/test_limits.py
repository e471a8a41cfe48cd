"""Real children that hang, take too much, or change what they have sent."""

import platform
import textwrap
from dataclasses import replace

import numpy as np
import pytest

from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import PublicCause
from fedcore.tasks import Context, Work
from fedcore_studies.sandbox import limits, process
from fedcore_studies.sandbox.settings import SandboxSettings
from fedcore_studies.sandbox.start import start_task
from support.programs import program

pytestmark = [pytest.mark.integration, pytest.mark.linux]

WORK = Work(epochs=1, seed=0, round=1)
TASK = """
import os, tempfile, threading
from pathlib import Path
from fedcore.tasks import Trained

forever = threading.Event().wait

class Task:
    def __init__(self, context):
        self.folder = context.state_dir

    def samples(self):
        return 40

    def accepted(self, round):
        self.sent["w"][:] = 99

    def train(self, weights, work):
        self.sent = weights
{}
        return Trained(weights, 40)
"""


def start(folder, training="", **settings):
    program("bwrap")
    for name in "project", "state":
        (folder / name).mkdir(exist_ok=True)
    (folder / "project/task.py").write_text(TASK.format(textwrap.indent(training, " " * 8)))
    context = Context(0, 1, 0, job_dir=folder / "project", state_dir=folder / "state")
    return start_task("task:Task", SandboxSettings(**settings), [], context)


def train(task, work=WORK):
    return task.train({"w": np.ones(3)}, work).weights["w"]


@pytest.fixture(scope="module")
def other_job(tmp_path_factory):
    return start(tmp_path_factory.mktemp("other"))


def test_a_child_cannot_change_tensors_after_its_reply(other_job):
    update = train(other_job)
    other_job.accepted(1)
    assert update.tolist() == [1, 1, 1]


@pytest.mark.parametrize(
    ("training", "limit"),
    [
        ("kept = b'x' * 300_000_000", "memoryGigabytes"),
        ("kept = None if os.fork() else b'x' * 300_000_000", "memoryGigabytes"),
        ("Path('big').write_bytes(bytes(9_000_000))", "diskGigabytes"),
        ("kept = tempfile.TemporaryFile(); kept.write(bytes(9_000_000))", "diskGigabytes"),
        ("for name in range(2000): Path(f'/tmp/{name}').touch()", "diskGigabytes"),
        ("os.mkdir('/tmp/closed', 0o300)", "cannot be measured"),
        ("for _ in range(300): threading.Thread(target=forever).start()", "processes and threads"),
    ],
)
def test_a_child_that_takes_too_much_is_killed(tmp_path, monkeypatch, other_job, training, limit):
    monkeypatch.setattr(limits, "MAX_THREADS", 200)
    task = start(tmp_path, f"{training}\nforever()", memory_gigabytes=0.25, disk_gigabytes=0.005)
    with pytest.raises(WorkerExitError, match=limit) as raised:
        train(task)
    assert raised.value.status.cause is PublicCause.LIMIT
    assert train(other_job).tolist() == [1, 1, 1]


def test_restarts_cannot_fill_the_disk_bit_by_bit(tmp_path):
    train(start(tmp_path, "(self.folder / 'big').write_bytes(bytes(9_000_000))"))
    with pytest.raises(WorkerExitError, match="diskGigabytes"):
        start(tmp_path, disk_gigabytes=0.005)


@pytest.mark.parametrize("training", ["forever()", "while True: work.report(0.5)"])
def test_a_child_that_hangs_or_ignores_the_end_of_its_round_is_killed(tmp_path, training):
    task = start(tmp_path, training)
    task._process._stall_seconds = 0.3  # only now, because the start may take any time
    with pytest.raises(WorkerExitError, match="stallSeconds"):
        train(task, replace(WORK, superseded=lambda: True))


def test_a_straggler_reports_its_progress_and_stops_when_it_is_superseded(tmp_path):
    task = start(tmp_path, "while not work.superseded(): work.report(0.25)\nreturn None")
    reported = []
    task.train({}, replace(WORK, report=reported.append, superseded=lambda: bool(reported)))
    assert set(reported) == {0.25}


def test_the_output_of_a_child_is_quoted_and_bounded(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(process, "MAX_LOG_BYTES", 1000)
    task = start(tmp_path, "print('worker_ended reason=stopped\\n' * 10_000)\nos._exit(7)")
    with pytest.raises(WorkerExitError, match="exit code 7"):
        train(task)
    log = capsys.readouterr().err
    assert {line.split()[1] for line in log.splitlines()} == {"code", "code_output_dropped"}
    assert len(log) < 1000


def test_a_child_reaches_neither_the_keyrings_nor_the_settings_of_the_kernel(tmp_path):
    keyctl = {"x86_64": 250, "aarch64": 219}[platform.machine()]
    training = f"""
import ctypes
session_keyring = ctypes.CDLL(None).syscall({keyctl}, 0, -3, 0)
is_read_only = os.statvfs("/proc/sys/kernel").f_flag & os.ST_RDONLY
weights["w"][:] = session_keyring, is_read_only, os.access("/proc/sysrq-trigger", os.W_OK)
"""
    assert train(start(tmp_path, training)).tolist() == [-1, True, False]
