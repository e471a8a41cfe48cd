"""Why an attempt ended."""

import pytest

from fedcore.client.exit_status import ExitReason
from fedcore.supervision.restart_backoff import Cause
from fedcore.supervision.supervisor import RUN_DIRECTORY_LOCKED
from fedcore_operator.controller import exit_causes
from fedcore_operator.controller.exit_causes import attempt_end, has_ended
from support.operator_objects import NOW, ago, later, make_exit, make_pod

FETCH = ("fetch", make_exit(2, message=f"{'x' * 900}s3: access denied"))


@pytest.mark.parametrize(
    ("pod", "cause", "reason"),
    [
        pytest.param(
            make_pod(0, exit=make_exit(0, "stopped")),
            Cause.FINISHED,
            "stopped",
            id="the job has ended",
        ),
        pytest.param(
            make_pod(0, exit=make_exit(3, "stopped")),
            Cause.FINISHED,
            "stopped",
            id="the job has lost its quorum",
        ),
        pytest.param(
            make_pod(0, exit=make_exit(0, "stopped"), deletion_deadline=ago(1)),
            Cause.FINISHED,
            "stopped",
            id="finished, then deleted",
        ),
        pytest.param(
            make_pod(0, exit=1, disruption="PreemptionByScheduler"),
            Cause.DISRUPTED,
            "PreemptionByScheduler",
            id="preempted",
        ),
        pytest.param(
            make_pod(0, exit=137, reason="Evicted"), Cause.DISRUPTED, "Evicted", id="evicted"
        ),
        pytest.param(
            make_pod(0, exit=1, reason="NodeShutdown"),
            Cause.DISRUPTED,
            "NodeShutdown",
            id="node shut down",
        ),
        pytest.param(
            make_pod(0, exit=143, deletion_deadline=later(10)),
            Cause.DISRUPTED,
            "Deleted",
            id="deleted by hand",
        ),
        pytest.param(
            make_pod(0, exit=2, reason="Evicted"),
            Cause.DISRUPTED,
            "Evicted",
            id="evicted, with a non-retryable code",
        ),
        pytest.param(
            make_pod(0, exit=make_exit(0, "left")), Cause.DISRUPTED, "left", id="asked to leave"
        ),
        pytest.param(
            make_pod(0, exit=make_exit(0)),
            Cause.DISRUPTED,
            "Completed",
            id="exit code 0 without a reason",
        ),
        pytest.param(make_pod(0, exit=make_exit(3)), Cause.DISRUPTED, "Error", id="quorum lost"),
        pytest.param(
            make_pod(0, exit=make_exit(4, "unreachable")),
            Cause.DISRUPTED,
            "unreachable",
            id="coordinator unreachable",
        ),
        pytest.param(
            make_pod(0, exit=make_exit(2, "invalid")),
            Cause.FATAL,
            "invalid",
            id="entrypoint cannot be imported",
        ),
        pytest.param(
            make_pod(0, exit=make_exit(2, "name_in_use")),
            Cause.FAILED,
            "name_in_use",
            id="previous attempt not lost yet",
        ),
        pytest.param(make_pod(0, exit=1), Cause.FAILED, "Error", id="crash"),
        pytest.param(
            make_pod(0, exit=make_exit(137, kubernetes_reason="OOMKilled")),
            Cause.FAILED,
            "OOMKilled",
            id="out of memory",
        ),
        pytest.param(make_pod(exit=0), Cause.FAILED, "Error", id="coordinator without a result"),
        pytest.param(
            make_pod(exit=3),
            Cause.FAILED,
            "Error",
            id="coordinator with a worker's disruption code",
        ),
        pytest.param(
            make_pod(exit=make_exit(2, "InvalidJob")),
            Cause.FATAL,
            "InvalidJob",
            id="coordinator rejects its job",
        ),
        pytest.param(
            make_pod(exit=make_exit(2, "RunDirectoryLocked")),
            Cause.FAILED,
            "RunDirectoryLocked",
            id="previous coordinator has the lock",
        ),
        pytest.param(
            make_pod(exit=143, deletion_deadline=ago(1)),
            Cause.DISRUPTED,
            "Deleted",
            id="coordinator drained",
        ),
        pytest.param(
            make_pod(0, terminated=True, terminated_at=ago(9), reason="OutOfcpu"),
            Cause.DISRUPTED,
            "OutOfcpu",
            id="rejected by the kubelet",
        ),
        pytest.param(
            make_pod(0, terminated=True, init_exit=FETCH),
            Cause.FAILED,
            "Init:Error",
            id="init container",
        ),
        pytest.param(
            make_pod(terminated=True, init_exit=FETCH),
            Cause.FAILED,
            "Init:Error",
            id="init container of the coordinator",
        ),
        pytest.param(
            make_pod(0, terminated=True, init_exit=FETCH, reason="Evicted"),
            Cause.DISRUPTED,
            "Evicted",
            id="evicted in an init container",
        ),
        pytest.param(
            make_pod(0, deletion_deadline=ago(31), disruption="DeletionByTaintManager"),
            Cause.DISRUPTED,
            "DeletionByTaintManager",
            id="node lost",
        ),
    ],
)
def test_cause(pod, cause, reason):
    assert has_ended(pod, NOW)
    end = attempt_end(pod, NOW)
    assert (end.cause, end.exit.reason) == (cause, reason)


EMPTY_DIR = 'Usage of EmptyDir volume "tmp" exceeds the limit "5Mi". '


@pytest.mark.parametrize(
    "container",
    [make_exit(0, "left"), make_exit(2), make_exit(137), None],
    ids=["left", "2", "killed", "never ran"],
)
@pytest.mark.parametrize(
    ("pod_reason", "message", "reason"),
    [
        ("Evicted", EMPTY_DIR, "EmptyDirLimitExceeded"),
        (
            "Evicted",
            "Pod ephemeral local storage usage exceeds the total limit of containers 1Gi. ",
            "StorageLimitExceeded",
        ),
        (
            "Evicted",
            'Container worker exceeded its local ephemeral storage limit "1Gi". ',
            "StorageLimitExceeded",
        ),
        (
            "DeadlineExceeded",
            "Pod was active on the node longer than the specified deadline",
            "DeadlineExceeded",
        ),
    ],
)
def test_exceeding_a_limit_of_its_own_is_a_failure(container, pod_reason, message, reason):
    end = attempt_end(
        make_pod(0, exit=container, terminated=True, reason=pod_reason, message=message), NOW
    )
    assert (end.cause, end.exit.reason, end.exit.message, end.exit.exit_code) == (
        Cause.FAILED,
        reason,
        message,
        None,
    )


@pytest.mark.parametrize(
    "message",
    [
        (
            "The node was low on resource: ephemeral-storage. Container worker was using 9Gi, "
            "request is 0, has larger consumption of it. "
        ),
        "Pod was rejected: The node had condition: [DiskPressure]. ",
    ],
)
def test_the_pressure_of_a_node_is_a_disruption(message):
    assert (
        attempt_end(make_pod(0, exit=137, reason="Evicted", message=message), NOW).cause
        is Cause.DISRUPTED
    )


def test_a_worker_that_has_finished_is_not_restarted_for_its_limit():
    assert (
        attempt_end(
            make_pod(0, exit=make_exit(0, "stopped"), reason="Evicted", message=EMPTY_DIR), NOW
        ).cause
        is Cause.FINISHED
    )


@pytest.mark.parametrize(
    ("container", "fields", "expected"),
    [
        pytest.param(make_exit(0, "left"), {}, False, id="asked to leave"),
        pytest.param(make_exit(137), {}, False, id="killed"),
        pytest.param(make_exit(137, at=ago(15)), {}, True, id="a sidecar keeps the pod running"),
        pytest.param(make_exit(137), {"deletion_deadline": later(5)}, True, id="deleted"),
        pytest.param(make_exit(1), {}, True, id="crashed"),
        pytest.param(make_exit(0, "stopped"), {}, True, id="finished"),
    ],
)
def test_a_container_that_was_stopped_waits_for_the_kubelet_to_say_why(container, fields, expected):
    assert has_ended(make_pod(0, exit=container, has_final_phase=False, **fields), NOW) is expected


def test_the_last_words_of_an_init_container():
    end = attempt_end(make_pod(0, terminated=True, init_exit=FETCH), NOW)
    assert end.exit.message.startswith("init container fetch ended with exit code 2: xxx")
    assert end.exit.message.endswith("s3: access denied")
    assert (end.exit.exit_code, len(end.exit.message)) == (None, 160)


def test_times_and_message_of_the_container():
    end = attempt_end(make_pod(0, exit=make_exit(1, message="x" * 900)), NOW)
    assert (end.started_at, end.exit.time, end.exit.exit_code) == (ago(55), ago(5), 1)
    assert len(end.exit.message) == 160
    assert len(attempt_end(make_pod(exit=make_exit(1, message="x" * 900)), NOW).exit.message) == 512


@pytest.mark.parametrize(
    ("pod", "exclusive_volume", "expected"),
    [
        pytest.param(make_pod(0), False, False, id="running"),
        pytest.param(make_pod(0, running_since=None, ready=False), False, False, id="pending"),
        pytest.param(make_pod(0, deletion_deadline=later(30)), False, False, id="being deleted"),
        pytest.param(make_pod(0, deletion_deadline=ago(29)), False, False, id="slightly overdue"),
        pytest.param(
            make_pod(0, deletion_deadline=ago(30)), False, True, id="node does not answer"
        ),
        pytest.param(
            make_pod(deletion_deadline=ago(3000)),
            True,
            False,
            id="node does not answer, but the pod may still write",
        ),
        pytest.param(
            make_pod(exit=1, deletion_deadline=ago(1)),
            True,
            True,
            id="terminated according to the kubelet",
        ),
        pytest.param(
            make_pod(0, exit=make_exit(0), terminated=False), False, True, id="only a sidecar runs"
        ),
    ],
)
def test_has_ended(pod, exclusive_volume, expected):
    assert has_ended(pod, NOW, exclusive_volume=exclusive_volume) is expected


def test_reasons_are_those_of_the_processes():
    assert {exit_causes._STOPPED, exit_causes._NAME_IN_USE} <= set(ExitReason)
    assert exit_causes._RUN_DIRECTORY_LOCKED == RUN_DIRECTORY_LOCKED
