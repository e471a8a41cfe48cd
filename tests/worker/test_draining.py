"""A worker that is warned of its eviction: in whole jobs on a virtual clock, and as a process."""

import os
import signal
import time

import pytest

from fedcore.client.exit_status import ExitReason
from fedcore.worker.signals import DRAIN_SIGNAL, SignalHandler
from support.limits import HANG_SECONDS, NEVER_SECONDS
from tests.reference import harness
from tests.reference.jobs import BASE, Faults, Scenario

JOB = {
    "rounds": 3,
    "workers.replicas": 4,
    "task.entrypoint": BASE["task.entrypoint"],
    "task.parameters": {"traits": "buffers personal", "odd": ""},
}


def run_with_eviction(folder, monkeypatch, options, drain_seconds, *, is_hurried=False):
    """Run a job whose worker-3 gets its signal in round 2, and return that worker's epochs."""
    train = harness.WorkerProcess.train

    def train_after_signal(process, client, work):
        if (client, work.round) == (3, 2):
            process.signals.receive(DRAIN_SIGNAL)
            if is_hurried:
                process.signals.check_time(time.monotonic() + 0.6 * drain_seconds)
        return train(process, client, work)

    monkeypatch.setattr(harness.WorkerProcess, "train", train_after_signal)
    monkeypatch.setattr(harness, "SignalHandler", lambda **_: SignalHandler(20, drain_seconds))
    record = harness.run_job(Scenario(0, JOB | options, Faults()), folder)
    assert record.summary["phase"] == "Succeeded"
    assert [event["worker"] for event in record.events if event["event"] == "worker_left"] == [
        "worker-3"
    ]
    return record.summary["participation"]["worker-3"]["epochs"]


@pytest.mark.parametrize("masks", ["off", "required"])
@pytest.mark.parametrize(("drain_seconds", "epochs"), [(0, 1), (100, 2)])
def test_the_update_counts_only_with_time_to_drain(
    tmp_path, monkeypatch, masks, drain_seconds, epochs
):
    options = {"security.secureAggregation.mode": masks}
    assert run_with_eviction(tmp_path, monkeypatch, options, drain_seconds) == epochs


@pytest.mark.parametrize("masks", ["off", "required"])
def test_a_balanced_job_gets_partial_work_when_time_runs_out(tmp_path, monkeypatch, masks):
    monkeypatch.setattr(harness.Cluster, "training_seconds", lambda *_: 1.0)
    options = {"security.secureAggregation.mode": masks, "workload.policy": "balanced"}
    assert 1 < run_with_eviction(tmp_path, monkeypatch, options, 100, is_hurried=True) < 2


def test_a_worker_sends_partial_work_before_its_drain_time_is_up(server, start):
    work = {"epochs": 1.0, "deadline_seconds": 60.0, "fraction": 1.0, "min_fraction": 0.1}
    server.add_tasks(server.train(1, work=work))
    run = start(server.url, "Interruptible", drain_seconds=NEVER_SECONDS)
    server.wait_for(lambda: server.params_of("fedcore.heartbeat"))
    run.signals.receive(DRAIN_SIGNAL)
    run.signals.check_time(time.monotonic() + 0.6 * NEVER_SECONDS)
    assert run.end().reason is ExitReason.LEFT
    ((*_, report),) = server.params_of("fedcore.submit")
    assert report["fraction"] == 0.5


def test_an_idle_worker_does_not_drain(server, start):
    run = start(server.url, drain_seconds=NEVER_SECONDS)
    server.wait_for(lambda: server.params_of("fedcore.next_task"))
    run.signals.receive(DRAIN_SIGNAL)
    assert run.end().reason is ExitReason.LEFT


def test_a_drain_ends_when_the_coordinator_is_stopped_too(server, start):
    server.add_tasks(server.train(1))
    run = start(
        server.url, "Endless", drain_seconds=NEVER_SECONDS, unreachable_seconds=NEVER_SECONDS
    )
    server.wait_for(lambda: server.params_of("fedcore.heartbeat"))
    run.signals.receive(DRAIN_SIGNAL)
    assert not run.signals.stopping.is_set()
    server.stop()
    server.server = None
    assert run.end().reason is ExitReason.LEFT


@pytest.mark.integration
@pytest.mark.parametrize("task", ["Endless", "Unresponsive", "Interrupted"])
def test_a_worker_leaves_when_its_drain_time_is_up(server, spawn, task):
    server.add_tasks(server.train(1))
    process = spawn(task, FEDCORE_DRAIN_SECONDS="0.5", FEDCORE_STOP_SECONDS=str(NEVER_SECONDS))
    server.wait_for(lambda: any(call[2] == 0.5 for call in server.params_of("fedcore.heartbeat")))
    process.send_signal(signal.SIGTERM)
    assert process.wait(HANG_SECONDS) == 0
    assert server.params_of("fedcore.leave")


@pytest.mark.integration
def test_a_task_with_its_own_handler_is_not_cut_short(server, spawn, tmp_path):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    server.add_tasks(server.train(1))
    process = spawn("StopsEarly", FEDCORE_DRAIN_SECONDS=str(NEVER_SECONDS), GO_ON_PIPE=str(pipe))
    with pipe.open("w"):
        process.send_signal(signal.SIGTERM)
        assert any("leaving" in line for line in process.stderr)
    assert process.wait(HANG_SECONDS) == 0
    ((*_, report),) = server.params_of("fedcore.submit")
    assert report["train_loss"] == 0.5


@pytest.mark.parametrize("earlier", [[], [DRAIN_SIGNAL]])
def test_work_is_abandoned_after_a_signal_that_the_task_may_have_seen(earlier):
    signals = SignalHandler(NEVER_SECONDS, NEVER_SECONDS)
    signals.allow_drain(has_work=lambda: True, hurry=lambda: None)
    for number in [*earlier, signal.SIGTERM]:
        signals.receive(number)
    assert signals.stopping.is_set()
