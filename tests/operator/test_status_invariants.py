"""Contradictions that a status once had: each breaks an invariant, and the histories that led to
them no longer do.
"""

import json
from datetime import timedelta

import pytest

from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore.spec import Status
from fedcore.spec.status import HEARTBEAT_SECONDS
from fedcore_operator.api.conditions import condition
from support.cluster_model import Cluster, Operator
from support.fedjob_objects import why
from support.status_invariants import broken_invariants

NOT_CONNECTED = [{"workers": "worker-0", "reason": "it has not connected yet"}]


class Run:
    """A job of one worker whose coordinator waits for it.

    The cluster model checks each status that is written.
    """

    def __init__(self):
        self.cluster = Cluster(
            {"rounds": 5, "task": {"entrypoint": "a:b"}, "workers": {"replicas": 1}}
        )
        self.operator = Operator(self.cluster)
        self.operator.settle()
        for pod in self.cluster.pods.values():
            self.cluster.start_pod(pod)
        self.poll(phase="Starting", round=0, registered=0, missing=NOT_CONNECTED)

    def poll(self, **progress):
        self.cluster.now += timedelta(seconds=1)
        self.operator.receive(self.cluster.progress(**progress))
        self.operator.settle()
        return self

    def make_ready(self):
        self.cluster.start_all()
        self.operator.settle()
        return self

    def end(self, reason, rounds):
        result = {"schema": 1, "final": True, "reason": reason, "message": "m", "rounds": rounds}
        self.cluster.exit_pod(self.cluster.pods["mnist-coordinator-1"], 0, json.dumps(result))
        self.operator.settle()
        return self

    def wait(self, seconds):
        """Let time pass, in which the operator reconciles only when it has asked to."""
        end = self.cluster.now + timedelta(seconds=seconds)
        while self.operator.requeue_at <= end:
            self.cluster.now = self.operator.requeue_at
            self.operator.settle()
        self.cluster.now = end

    def why(self):
        return why(take_snapshot(self.cluster.job), self.cluster.now)

    @property
    def reasons(self):
        return [event.reason for event in self.operator.events]


def with_quorum_message(status):
    quorum = next(one for one in status["conditions"] if one["type"] == "QuorumMet")
    quorum["message"] = "0 of 1 worker is ready, 1 is required"


@pytest.mark.parametrize(
    ("history", "contradict", "invariant"),
    [
        pytest.param(
            lambda run: run.make_ready(),
            lambda status: status.update(phase="Degraded"),
            "only_a_job_that_has_run_is_degraded",
            id="a healthy start passes through Degraded",
        ),
        pytest.param(
            lambda run: run.poll(round=1, registered=1),
            with_quorum_message,
            "a_quorum_is_not_claimed_with_too_few_workers",
            id="the quorum is met with 0 of 1 workers",
        ),
        pytest.param(
            lambda run: run.end("Completed", 5),
            lambda status: status["progress"].update(missing=NOT_CONNECTED),
            "a_job_that_has_succeeded_waits_for_nobody",
            id="a worker of a job that has succeeded has not connected yet",
        ),
        pytest.param(
            lambda run: run.end("StrategyFailed", 1),
            lambda status: status["progress"].update(round=0, display="0/5"),
            "the_round_is_not_behind_the_result",
            id="round 0 of 5 after round 1",
        ),
        pytest.param(
            lambda run: run.poll(round=1, registered=1),
            lambda status: status.pop("lastHeartbeatTime"),
            "the_absence_of_an_operator_would_be_noticed",
            id="nothing tells that no operator runs",
        ),
    ],
)
def test_a_contradiction_breaks_an_invariant(history, contradict, invariant):
    *_, before, after = history(Run()).cluster.statuses
    assert broken_invariants(after, before) == []
    written = after.to_api()
    contradict(written)
    assert broken_invariants(Status.model_validate(written), before) == [invariant]


def test_a_healthy_start_neither_loses_nor_regains_a_quorum():
    run = Run().make_ready().poll(round=1, registered=1)
    assert list(dict.fromkeys(status.phase for status in run.cluster.statuses)) == [
        "Pending",
        "Starting",
        "Running",
    ]
    assert run.reasons == ["Started"]


def test_the_first_round_is_shown_at_once_and_counts_a_worker_whose_probe_is_late():
    run = Run().poll(round=2, registered=1)
    status = run.cluster.status
    assert (
        status.phase,
        status.progress.display,
        status.progress.missing,
        status.workers.ready,
    ) == ("Running", "2/5", (), 0)
    assert "is running: 1 of 1 worker is ready" in run.why()


def test_a_quorum_is_regained_only_when_the_workers_are_back():
    run = (
        Run()
        .poll(round=1, registered=1)
        .poll(phase="Degraded", quorum_met=False, round=1, registered=0)
    )
    run.poll(round=1, registered=0)  # as a restarted coordinator says at first
    assert (run.cluster.status.phase, run.reasons) == ("Degraded", ["Started", "BelowQuorum"])
    run.poll(round=1, registered=1)
    assert run.reasons[2:] == ["QuorumRegained"]
    assert condition(run.cluster.status, "QuorumMet").message.startswith("1 of 1 worker is ready")


def test_why_notices_that_no_operator_runs():
    run = Run().poll(round=1, registered=1)
    run.wait(600)
    assert "No operator" not in run.why()
    assert "The coordinator last reported round 1, 10 min ago" in run.why()
    run.cluster.now += timedelta(seconds=61)
    assert run.why().startswith("No operator has updated the status for ")
    assert "whether the operator is running" in run.why()


def test_why_does_not_blame_the_coordinator_for_the_silence_of_the_operator():
    run = Run().poll(round=1, registered=1)
    run.cluster.now += timedelta(seconds=600)
    assert run.why().startswith("No operator has updated the status for 10 min")
    assert "The coordinator" not in run.why()


def test_why_notices_that_no_operator_resumes_a_job():
    run = Run()
    run.cluster.edit(lambda spec: spec.update(suspend=True))
    run.operator.settle()
    run.cluster.now += timedelta(days=1)
    assert "operator" not in run.why()
    run.cluster.edit(lambda spec: spec.update(suspend=False))
    assert run.why().startswith("The operator has not processed the latest change")


def test_a_job_in_which_nothing_happens_is_written_only_for_the_heartbeat():
    run = Run()
    run.wait(100)
    before = len(run.cluster.statuses)
    run.wait(10 * HEARTBEAT_SECONDS)
    assert len(run.cluster.statuses) - before == 10
