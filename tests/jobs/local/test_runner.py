"""What a runner leaves behind, whatever its coordinator could still do."""

from __future__ import annotations

import csv
import json
from contextlib import closing

import pytest

from fedcore._util.process.launcher import Launcher
from fedcore.jobs.local.runner import Plan, _Runner
from fedcore.runs.directory import open_run_directory
from fedcore.spec.loading import load_job
from fedcore.supervision.supervisor import StartProcess
from support.checkpoints import write_checkpoint
from support.long_runs import BYTES_PER_ROUND, measure_growth

JOB = """\
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: steps}
spec: {rounds: 2, task: {entrypoint: "steps:task"}, workers: {replicas: 1}}
"""


class View:
    refresh_seconds = None

    def event(self, event):
        assert event.event != "run_directory_incomplete", event

    def refresh(self):
        pass


@pytest.fixture
def runner(tmp_path):
    (tmp_path / "job.yaml").write_text(JOB)
    job = load_job(tmp_path / "job.yaml")
    directory = open_run_directory(job, tmp_path / "run", tmp_path)
    made = _Runner(Plan(job, None, directory, 1, 2), View(), Launcher())
    yield made
    made.close()
    directory.close()


def events():
    common = {"resume": 0, "time": "2026-11-24T09:11:03.000Z"}
    yield {
        **common,
        "event": "run_started",
        "run_id": "r",
        "job": "steps",
        "rounds": 2,
        "workers": 1,
        "required": 1,
    }
    for number in (1, 2):
        yield {
            **common,
            "event": "round_opened",
            "round": number,
            "version": number - 1,
            "participants": 1,
            "required": 1,
        }
        yield {
            **common,
            "event": "round_closed",
            "stragglers": 0,
            "duration_s": 1.0,
            "round": number,
            "outcome": "full",
            "accepted": 1,
            "required": 1,
        }
    yield {
        **common,
        "event": "run_finished",
        "phase": "Succeeded",
        "reason": "Completed",
        "message": "",
        "exit_code": 0,
    }


def test_coordinator_that_died_behind_its_last_word_leaves_the_newest_model_and_whole_tables(
    runner, tmp_path
):
    """An earlier part of the run has left a model; this one was killed between ``run_finished`` and
    the last files.
    """
    run = tmp_path / "run"
    for version in (1, 2):
        write_checkpoint(run / "versions", version, f"version {version:06d}".encode())
    (run / "model.safetensors").write_text("version 000001")
    (run / "rounds.csv").write_text("torn")
    (run / "events.jsonl").write_text(
        "".join(json.dumps({"seq": seq, **event}) + "\n" for seq, event in enumerate(events()))
    )

    for _ in range(2):
        summary = runner.conclude().to_json()
        assert (summary["phase"], summary["rounds_completed"]) == ("Succeeded", 2)
        assert (run / "model.safetensors").read_text() == "version 000002"
        with (run / "rounds.csv").open(newline="") as file:
            assert [row["round"] for row in csv.DictReader(file)] == ["1", "2"]
        assert (run / "updates.csv").read_text().count("\n") == 1


@pytest.mark.parametrize("edit", ["", "RATE = 100"])
def test_a_worker_tells_the_coordinator_which_code_it_starts_with(tmp_path, monkeypatch, edit):
    started = []
    (tmp_path / "job.yaml").write_text(JOB)
    (tmp_path / "steps.py").write_text("RATE = 1\n")
    job = load_job(tmp_path / "job.yaml")
    with closing(open_run_directory(job, tmp_path / "run", tmp_path)) as directory:
        with closing(_Runner(Plan(job, tmp_path, directory, 1, 2), View(), Launcher())) as runner:
            monkeypatch.setattr(
                runner.monitor, "start", lambda _, words, *__, **___: started.extend(words)
            )
            (tmp_path / "steps.py").write_text("RATE = 1\n" + edit)
            runner._start(StartProcess("worker-0", attempt=2))
        [code] = [word for word in started if word.startswith("--code=modules=")]
        assert (code != f"--code={runner._code}") == bool(edit)


@pytest.mark.integration
def test_the_end_of_a_long_run_takes_little_memory(runner, tmp_path):
    assert measure_growth(tmp_path / "run", lambda _: runner.conclude()) <= BYTES_PER_ROUND
