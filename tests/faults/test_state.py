"""What workers keep for themselves: a personal layer that outlives them, and the final model."""

from __future__ import annotations

import os
import shutil
import signal

import pytest
import safetensors.numpy

from support.runs import TASK, children, wait_for_end
from support.waiting import eventually

pytestmark = pytest.mark.long

PERSONAL = {"spec.rounds": 8, "spec.task.entrypoint": "personal_task:task"}
WORKERS = ("worker-0", "worker-1", "worker-2")


@pytest.fixture
def runs(runs):
    shutil.copy(TASK.with_name("personal_task.py"), runs.folder)
    return runs


def held_out_losses(done, worker):
    """Return the loss of each version on one worker's data, with its personal layer."""
    return [
        float(row["eval_loss"])
        for row in done.updates
        if row["worker"] == worker and row["eval_loss"]
    ]


def assert_all_have_the_final_model(done):
    model = safetensors.numpy.load_file(done.run_dir / "model.safetensors")
    for worker in WORKERS:
        kept = safetensors.numpy.load_file(done.run_dir / "state" / worker / "final.safetensors")
        assert {name: value.tobytes() for name, value in kept.items()} == {
            name: value.tobytes() for name, value in model.items()
        }


def test_a_killed_worker_goes_on_with_its_personal_layer(runs):
    done = runs.run(PERSONAL, "--kill", "worker-1@5")
    assert done.exit_code == 0, done.stderr
    assert done.summary["worker_restarts"] == 1
    losses = held_out_losses(done, "worker-1")
    assert len(losses) >= 6
    assert losses == sorted(losses, reverse=True)  # without its bias it would begin again at 400
    assert_all_have_the_final_model(done)
    assert (done.run_dir / "state" / "worker-1").stat().st_mode & 0o777 == 0o700


def test_a_resumed_run_goes_on_with_all_personal_layers(runs):
    process = runs.start(PERSONAL)
    runs.wait_for(process, "round_closed", "round=4/8")
    workers = [child.pid for child in children(process).values()]
    process.kill()
    process.communicate()
    for pid in workers:
        wait_for_end(pid)
    done = runs.run(PERSONAL)
    assert done.exit_code == 0, done.stderr
    for worker in WORKERS:
        losses = held_out_losses(done, worker)
        assert len(losses) >= 6
        assert losses == sorted(losses, reverse=True)


def test_a_worker_that_cannot_finish_is_named_and_the_job_succeeds(runs):
    done = runs.run({**PERSONAL, "spec.rounds": 1, "spec.task.parameters.broken": "1"})
    assert (done.exit_code, done.summary["phase"], done.summary["worker_restarts"]) == (
        0,
        "Succeeded",
        0,
    ), done.stderr
    assert list(done.summary["workers_unfinished"]) == ["worker-1"]
    assert "OSError at personal_task.py:" in done.summary["workers_unfinished"]["worker-1"]
    assert "finish_failed worker=worker-1" in done.stderr


def test_restarts_while_workers_finish(runs):
    gate = runs.folder / "gate"
    process = runs.start({**PERSONAL, "spec.rounds": 1, "spec.task.parameters.gate": str(gate)})
    calls = [runs.run_dir / "state" / worker / "calls" for worker in WORKERS]
    eventually(lambda: all(path.exists() for path in calls), "the order to finish")
    processes = children(process)
    for name in ("coordinator", "1"):
        os.kill(processes[name].pid, signal.SIGKILL)
    runs.wait_for(process, "worker_registered", "worker=worker-0", "kind=reconnect")
    gate.touch()
    done = runs.finish(process)
    assert done.exit_code == 0, done.stderr
    assert done.summary["workers_unfinished"] == {}
    # What they answer to the last coordinator is no evaluation.
    assert [event["workers"] for event in done.named("evaluated")] == [3, 3]
    # Who has finished is not called again.
    assert [len(path.read_text().splitlines()) for path in calls] == [1, 2, 1]
    assert_all_have_the_final_model(done)
