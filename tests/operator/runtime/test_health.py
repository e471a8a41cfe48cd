"""When the operator is ready, and when it has to be restarted."""

from types import SimpleNamespace

import pytest

from fedcore_operator.runtime.cache import JobCache, JobKey
from fedcore_operator.runtime.health import Health
from fedcore_operator.runtime.work_queue import WorkQueue

A, B = JobKey("n", "a"), JobKey("n", "b")


@pytest.fixture
def clock():
    return SimpleNamespace(now=0.0)


@pytest.fixture
def elector():
    return SimpleNamespace(renewed_at=0.0)


@pytest.fixture
def queue(clock):
    return WorkQueue(lambda: clock.now, lambda _: None)


@pytest.fixture
def cache(clock):
    return JobCache(lambda: clock.now)


@pytest.fixture
def health(clock, elector, queue, cache):
    return Health(cache, queue, elector, lambda: clock.now)


def test_a_leader_is_ready_after_its_first_pass(health, elector):
    elector.renewed_at = None
    assert health.readiness() == (200, "follower")
    elector.renewed_at = 0.0
    health.reconciled(A)
    assert health.readiness() == (503, "listing jobs")
    health.expect([A, B])
    assert health.readiness() == (503, "jobs not reconciled yet: 1")
    health.reconciled(A)
    assert not health.first_pass_over.is_set()
    health.reconciled(B)
    assert health.readiness() == (200, "leader")


def test_a_leader_without_jobs_is_ready_at_once(health):
    health.expect([])
    assert health.readiness() == (200, "leader")


@pytest.mark.parametrize(
    ("renewed_at", "reconciled_at", "due", "problem"),
    [
        pytest.param(190.0, 190.0, 0.0, None, id="healthy"),
        pytest.param(190.0, 10.0, None, None, id="no jobs"),
        pytest.param(190.0, 10.0, 150.0, None, id="a job is due for 50 s"),
        pytest.param(
            190.0, 10.0, 0.0, "jobs are due, but none has been reconciled for 190 s", id="stuck"
        ),
        pytest.param(169.0, 190.0, None, "the Lease has not been renewed", id="lease"),
        pytest.param(None, 10.0, 0.0, None, id="follower"),
    ],
)
def test_problem(health, clock, elector, queue, renewed_at, reconciled_at, due, problem):
    clock.now = reconciled_at
    health.reconciled(A)
    clock.now, elector.renewed_at = 200.0, renewed_at
    if due is not None:
        queue.add(A, due - clock.now)
    assert health.problem() == problem


def test_a_missed_watch_event_is_a_problem(health, clock, elector, cache):
    for version in ("1", "2"):
        cache.store_read(
            A,
            {"metadata": {"namespace": "n", "name": "a", "uid": "u", "resourceVersion": version}},
            (),
        )
    clock.now = elector.renewed_at = 121.0
    assert health.problem() == "watch events that did not arrive: 1"
