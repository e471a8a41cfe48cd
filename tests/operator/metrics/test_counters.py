"""What is recorded when a status is written, and the initial series."""

import pytest
from prometheus_client import CollectorRegistry

from fedcore.protocol.reasons import EndReason
from fedcore_operator.metrics import catalogue as metrics
from fedcore_operator.metrics.counters import OperatorCounters
from support.operator_objects import make_job, make_status, running_status

COMPLETE = ("Complete", "True", "Completed")
LOST = ("Failed", "True", "QuorumLost")
ENDED = {"completionTime": "2026-11-25T12:00:30Z"}
STARTING = make_status(startTime="2026-11-25T11:59:00Z")


def write(before, after):
    """Record one change of the status; return a function that reads the metrics."""
    registry = CollectorRegistry()
    OperatorCounters(registry).status_written(make_job(status=before), after)
    return lambda name, **labels: registry.get_sample_value(f"fedcore_operator_{name}", labels)


@pytest.mark.parametrize(
    ("before", "after", "result", "reason", "seconds"),
    [
        pytest.param(
            running_status(),
            running_status(COMPLETE, **ENDED),
            "succeeded",
            "Completed",
            90,
            id="completed",
        ),
        pytest.param(
            running_status(), running_status(LOST, **ENDED), "failed", "QuorumLost", 90, id="failed"
        ),
        pytest.param(
            make_status(),
            make_status(LOST, **ENDED),
            "failed",
            "QuorumLost",
            None,
            id="never started",
        ),
    ],
)
def test_the_end_of_a_job_counts_once(before, after, result, reason, seconds):
    value = write(before, after)
    assert value("jobs_finished_total", result=result, reason=reason) == 1
    assert value("job_duration_seconds_count", result=result) == (seconds is not None)
    assert value("job_duration_seconds_sum", result=result) == (seconds or 0)
    assert write(after, after)("jobs_finished_total", result=result, reason=reason) == 0


@pytest.mark.parametrize(
    ("before", "after", "count"),
    [
        pytest.param(STARTING, running_status(), 1, id="first quorum"),
        pytest.param(running_status(), running_status(), 0, id="quorum before"),
        pytest.param(
            STARTING, running_status(("Suspended", "False", "Resumed")), 0, id="was suspended"
        ),
        pytest.param(STARTING, STARTING, 0, id="no quorum yet"),
    ],
)
def test_time_to_first_round(before, after, count):
    value = write(before, after)
    assert value("job_time_to_first_round_seconds_count") == count
    assert value("job_time_to_first_round_seconds_sum") == 50 * count


def test_every_possible_end_has_an_initial_series():
    registry = CollectorRegistry()
    OperatorCounters(registry)
    (family,) = [
        family
        for family in registry.collect()
        if f"{family.name}_total" == metrics.JOBS_FINISHED.name
    ]
    pairs = {(sample.labels["result"], sample.labels["reason"]) for sample in family.samples}
    successes = {"Completed", "TargetReached", "NoImprovement", "PrivacyBudgetSpent"}
    assert pairs == {
        ("succeeded" if reason in successes else "failed", reason)
        for reason in set(EndReason) - {EndReason.INTERRUPTED}
    }
