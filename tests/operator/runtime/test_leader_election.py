"""Leader election with two operators."""

import asyncio
import copy
from types import SimpleNamespace

import pytest

from fedcore_operator.clients.kubernetes_api import ApiResponse
from fedcore_operator.errors import LeaseLostError
from fedcore_operator.runtime.leader_election import LeaderElector


class LeaseApi:
    """Stores one object, with optimistic locking."""

    def __init__(self):
        self.lease = None

    async def get(self, _manifest):
        return (
            ApiResponse(404, {})
            if self.lease is None
            else ApiResponse(200, copy.deepcopy(self.lease))
        )

    async def create(self, manifest):
        if self.lease is not None:
            return ApiResponse(409, {})
        self.lease = {**manifest, "metadata": {**manifest["metadata"], "resourceVersion": "1"}}
        return ApiResponse(201, copy.deepcopy(self.lease))

    async def update(self, manifest):
        version = self.lease["metadata"]["resourceVersion"]
        if manifest["metadata"]["resourceVersion"] != version:
            return ApiResponse(409, {})
        self.lease = copy.deepcopy(manifest)
        self.lease["metadata"]["resourceVersion"] = str(int(version) + 1)
        return ApiResponse(200, copy.deepcopy(self.lease))


@pytest.fixture
def api():
    return LeaseApi()


@pytest.fixture
def clock():
    return SimpleNamespace(now=0.0)


@pytest.fixture
def electors(api, clock):
    return [LeaderElector(api, "own", name, lambda: clock.now) for name in ("first", "second")]


def acquire(elector):
    return asyncio.run(elector._try_acquire())


def test_a_follower_takes_over_when_the_lease_expires(api, clock, electors):
    first, second = electors
    assert acquire(first)
    assert not acquire(second)
    clock.now = 15.0
    assert not acquire(second)
    clock.now = 15.1
    assert acquire(second)
    assert api.lease["spec"]["leaseTransitions"] == 1
    with pytest.raises(LeaseLostError, match="taken by second"):
        acquire(first)


def test_a_renewed_lease_does_not_expire(clock, electors):
    first, second = electors
    acquire(first)
    acquire(second)
    clock.now = 10.0
    acquire(first)
    clock.now = 20.0
    assert not acquire(second)
    clock.now = 34.0
    assert not acquire(second)


def test_a_released_lease_is_free_at_once(electors):
    first, second = electors
    acquire(first)
    asyncio.run(first.release())
    assert acquire(second)
