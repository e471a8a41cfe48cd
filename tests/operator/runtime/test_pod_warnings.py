"""Warnings about pods that do not start."""

import asyncio
from types import SimpleNamespace

import pytest

from fedcore_operator.clients.kubernetes_api import ApiResponse
from fedcore_operator.controller.observation import PendingReason
from fedcore_operator.runtime.cache import JobKey
from fedcore_operator.runtime.pod_warnings import PodWarnings
from support.operator_objects import NOW, ago, make_pod

KEY = JobKey("ns", "mnist")
CREATING, NO_CLAIM = PendingReason("ContainerCreating"), PendingReason("FailedMount", "no claim")


class Events:
    def __init__(self):
        self.items, self.asked = [{"reason": "FailedMount", "note": "no claim"}], []

    async def list_warnings(self, _namespace, uid):
        self.asked.append(uid)
        return ApiResponse(200, {"items": self.items})


@pytest.fixture
def events():
    return Events()


@pytest.fixture
def clock():
    return SimpleNamespace(now=0.0)


@pytest.fixture
def reasons(events, clock):
    """Return a function that observes pods and returns what each waits for."""
    warnings = PodWarnings(events, lambda: clock.now)
    return lambda *pods: [pod.pending for pod in asyncio.run(warnings.add(KEY, pods, NOW))]


def waiting(index=None, **fields):
    return make_pod(
        index,
        **{
            "ready": False,
            "running_since": None,
            "pending": CREATING,
            "created_at": ago(5),
            **fields,
        },
    )


def test_the_first_pod_that_does_not_start_has_its_warning(reasons, events):
    assert reasons(waiting(1), waiting(0), make_pod()) == [CREATING, NO_CLAIM, None]
    assert events.asked == ["uid-worker-0-1"]


def test_a_pod_gets_time_to_start_and_other_reasons_stay(reasons, events):
    image = PendingReason("ErrImagePull")
    assert reasons(waiting(created_at=ago(4)), waiting(0, pending=image)) == [CREATING, image]
    assert events.asked == []


def test_a_pod_that_has_started_is_not_warned_about(reasons):
    assert reasons(waiting(0), waiting(1)) == [NO_CLAIM, CREATING]
    assert reasons(make_pod(0), waiting(1)) == [None, CREATING]


def test_events_are_read_once_a_second_and_remembered(reasons, events, clock):
    for expected in (NO_CLAIM, NO_CLAIM):
        assert reasons(waiting()) == [expected]
    assert len(events.asked) == 1
    clock.now, events.items = 1.0, []
    assert reasons(waiting()) == [NO_CLAIM], "Kubernetes forgets events after an hour"
    assert len(events.asked) == 2
