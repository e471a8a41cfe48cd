"""The cache: newer versions win, deleted objects stay deleted, and missing watch events are
noticed.
"""

from types import SimpleNamespace

import pytest

from fedcore_operator.runtime.cache import JobCache, JobKey

KEY = JobKey("lab", "mnist")


def raw(name="mnist", uid="u1", version=1, labels=None, **metadata):
    """Return a job or pod whose phase is its version."""
    labels = {"fedcore.dev/job": "mnist"} if labels is None else labels
    defaults = {
        "namespace": "lab",
        "name": name,
        "uid": uid,
        "resourceVersion": str(version),
        "labels": labels,
    }
    return {
        "kind": "Pod",
        "metadata": {**defaults, **metadata},
        "spec": {"big": "x"},
        "status": {"phase": version},
    }


@pytest.fixture
def clock():
    return SimpleNamespace(now=0.0)


@pytest.fixture
def cache(clock):
    return JobCache(lambda: clock.now)


def pod_versions(cache):
    return [pod["status"]["phase"] for pod in cache.pods(KEY)]


def test_an_older_version_does_not_replace_a_newer_one(cache):
    for version in (2, 9, 10, 3):  # as numbers, not as text
        cache.handle_job_event("MODIFIED", raw(version=version))
        assert cache.handle_child_event("MODIFIED", raw("p", version=version)) == KEY
    assert pod_versions(cache) == [10]
    assert cache.job(KEY)["status"]["phase"] == 10


def test_a_new_job_replaces_a_deleted_one_of_the_same_name(cache):
    cache.handle_job_event("ADDED", raw(uid="old", version=9))
    cache.handle_job_event("ADDED", raw(uid="new", version=5))
    assert cache.job(KEY)["metadata"]["uid"] == "new"
    cache.handle_job_event("DELETED", raw(uid="old", version=10))
    assert cache.job(KEY) is not None
    cache.handle_job_event("DELETED", raw(uid="new", version=11))
    assert cache.job(KEY) is None


def test_a_late_response_does_not_bring_back_a_deleted_pod(cache):
    cache.handle_job_event("ADDED", raw())
    cache.handle_child_event("DELETED", raw("p", version=5))
    cache.store_child(KEY, raw("p", version=4))
    assert pod_versions(cache) == []


def test_an_object_that_regains_its_label_comes_back(cache):
    cache.handle_job_event("ADDED", raw())
    service = {**raw("s", version=5), "kind": "Service"}
    cache.handle_child_event("DELETED", service)
    cache.store_child(KEY, {**raw("s", version=6), "kind": "Service"})
    assert ([child["spec"] for child in cache.children(KEY)], cache.pods(KEY)) == (
        [{"big": "x"}],
        (),
    )


def test_pods_without_a_job_label_are_ignored(cache):
    assert cache.handle_child_event("ADDED", raw("p", labels={})) is None


def test_pods_are_reduced(cache):
    cache.handle_child_event(
        "ADDED",
        raw("p", annotations={"fedcore.dev/job-input": "{}", "other": "x"}, managedFields=[1]),
    )
    (pod,) = cache.pods(KEY)
    assert pod["spec"] == {"containers": []}
    assert pod["metadata"]["annotations"] == {"fedcore.dev/job-input": "{}"}
    assert "managedFields" not in pod["metadata"]


def test_a_read_replaces_all_pods(cache):
    cache.handle_child_event("ADDED", raw("p", uid="p"))
    assert not cache.was_read(KEY)
    cache.store_read(KEY, raw(), [raw("q", uid="q", version=3)])
    assert (pod_versions(cache), cache.was_read(KEY)) == ([3], True)
    cache.forget(KEY)
    assert (cache.pods(KEY), cache.job_keys(), cache.was_read(KEY)) == ((), (), False)


def test_a_change_of_a_pod_without_an_event_is_a_missed_event(cache, clock):
    cache.store_read(KEY, raw(), [raw("p", uid="p", version=1)])
    cache.store_read(KEY, raw(), [raw("p", uid="p", version=1)])
    clock.now = 1000.0
    assert cache.overdue_events() == 0, (
        "the first read expects no events, the second found no change"
    )
    cache.store_read(KEY, raw(), [raw("p", uid="p", version=7)])
    clock.now += 119
    assert cache.overdue_events() == 0
    clock.now += 2
    assert cache.overdue_events() == 1
    cache.handle_child_event("MODIFIED", raw("p", uid="p", version=7))
    assert (cache.overdue_events(), cache.missed_events()) == (0, {"federatedjobs": 0, "pods": 1})


def test_a_change_of_the_job_without_an_event_is_a_missed_event(cache, clock):
    cache.handle_job_event("ADDED", raw(version=1))
    cache.store_read(KEY, raw(version=1), [])
    cache.store_job(raw(version=4))  # the operator's own write
    cache.store_read(KEY, raw(version=4), [])
    clock.now = 121.0
    assert cache.overdue_events() == 0
    cache.store_read(KEY, raw(version=7), [])
    clock.now = 242.0
    assert cache.overdue_events() == 1
    cache.handle_job_event("DELETED", raw(version=8))
    assert cache.overdue_events() == 0


def test_a_pod_deleted_during_a_read_is_neither_stored_nor_expected(cache, clock):
    cache.handle_job_event("ADDED", raw())
    cache.store_read(KEY, raw(), [])
    cache.handle_child_event("DELETED", raw("p", uid="p", version=9))
    cache.store_read(KEY, raw(), [raw("p", uid="p", version=8)])
    assert pod_versions(cache) == []
    clock.now = 1000.0
    assert cache.overdue_events() == 0


def test_events_may_arrive_while_overdue_ones_are_counted():
    """Scrapes count in a thread of their own.

    Here the event arrives during the first comparison of times.
    """

    class ArrivingEvent(float):
        def __gt__(self, other):
            cache.handle_child_event("MODIFIED", raw("p", uid="p", version=7))
            return float(self) > other

    times = [0.0, 0.0, ArrivingEvent(121.0)]
    cache = JobCache(lambda: times.pop(0))
    cache.store_read(KEY, raw(), [raw("p", uid="p"), raw("q", uid="q")])
    cache.store_read(KEY, raw(), [raw("p", uid="p", version=7), raw("q", uid="q", version=7)])
    assert cache.missed_events()["pods"] == 2


def test_pod_events_after_the_deletion_of_a_job_cause_no_reconcile(cache):
    """Garbage collection causes two events for each pod of a deleted job."""
    assert cache.handle_child_event("ADDED", raw("p", uid="p")) is None, (
        "the event of the job will come"
    )
    cache.handle_job_event("ADDED", raw())
    assert cache.handle_child_event("MODIFIED", raw("p", uid="p", version=2)) == KEY
    cache.handle_job_event("DELETED", raw(version=3))
    assert cache.handle_child_event("MODIFIED", raw("p", uid="p", version=4)) is None
    assert cache.handle_child_event("DELETED", raw("p", uid="p", version=5)) is None
    assert (cache.pods(KEY), cache._children, cache._deleted) == ((), {}, {}), (
        "nothing is left in memory"
    )


def test_events_of_own_writes_cause_no_reconcile(cache):
    assert cache.handle_job_event("ADDED", raw(version=1)) == KEY
    cache.store_job(raw(version=4))
    assert cache.handle_job_event("MODIFIED", raw(version=4)) is None
    assert cache.handle_job_event("MODIFIED", raw(version=5)) == KEY
    assert cache.handle_job_event("ADDED", raw(uid="next", version=6)) == KEY
    assert cache.handle_job_event("DELETED", raw(uid="next", version=7)) == KEY
