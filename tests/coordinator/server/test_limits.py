from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from fedcore.coordinator.server.limits import FairSemaphore
from fedcore.http_server.errors import HttpError
from fedcore.protocol.messages import SLOWEST_BYTES_PER_SECOND
from support.limits import HANG_SECONDS


class Queue:
    """Sessions that ask for places; each lets go when it is told to."""

    def __init__(self, count, queue_seconds=60.0):
        self.slots = FairSemaphore(count, queue_seconds)
        self.order = []
        self.places = []

    def ask(self, session):
        """Return a task that holds a place until it is cancelled."""

        async def hold():
            async with self.slots.taken(session):
                self.order.append(session)
                self.places.append(asyncio.current_task())
                await asyncio.Event().wait()

        return asyncio.create_task(hold())

    async def settle(self):
        for _ in range(5):
            await asyncio.sleep(0)

    async def end(self, task):
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await self.settle()


def in_queue(count, queue_seconds=60.0):
    def decorate(test):
        def run():
            async def whole():
                queue = Queue(count, queue_seconds)
                try:
                    await asyncio.wait_for(test(queue), HANG_SECONDS)
                finally:
                    rest = asyncio.all_tasks() - {asyncio.current_task()}
                    for task in rest:
                        task.cancel()
                    await asyncio.gather(*rest, return_exceptions=True)
                assert queue.slots._free == count
                assert not queue.slots._waiting
                assert not queue.slots._holding

            asyncio.run(whole())

        run.__name__ = test.__name__
        return run

    return decorate


@in_queue(8)
async def test_one_session_has_one_place_whatever_it_asks_for(queue):
    greedy = [queue.ask("greedy") for _ in range(8)]
    await queue.settle()
    assert queue.order == ["greedy"]
    for number in range(7):
        queue.ask(f"honest-{number}")
    await queue.settle()
    assert queue.order == ["greedy", *(f"honest-{number}" for number in range(7))]
    await queue.end(greedy[0])
    assert queue.order[8:] == ["greedy"]


@in_queue(1)
async def test_sessions_take_turns(queue):
    for session in ("a", "a", "a", "b", "c"):
        queue.ask(session)
    await queue.settle()
    for number in range(4):
        await queue.end(queue.places[number])
    assert queue.order == ["a", "b", "c", "a", "a"]


@in_queue(2)
async def test_who_leaves_the_queue_keeps_no_place_in_it(queue):
    first, _second, third = queue.ask("a"), queue.ask("b"), queue.ask("c")
    queue.ask("d")
    await queue.settle()
    await queue.end(third)
    await queue.end(first)
    assert queue.order == ["a", "b", "d"]


@in_queue(1)
async def test_place_that_comes_as_its_owner_leaves_goes_to_the_next(queue):
    first, second = queue.ask("a"), queue.ask("b")
    queue.ask("c")
    await queue.settle()
    first.cancel()
    await asyncio.sleep(0)  # the place is b's now, and b has not run yet
    second.cancel()
    await queue.settle()
    assert queue.order == ["a", "c"]


@in_queue(1, queue_seconds=0.01)
async def test_who_waits_too_long_is_told_to_come_again(queue):
    queue.ask("a")
    await queue.settle()
    with pytest.raises(HttpError) as refused:
        await queue.ask("b")
    assert (refused.value.status, refused.value.headers) == (503, {"Retry-After": "1"})


@in_queue(1)
async def test_a_session_that_waits_often_enough_is_told_at_once(queue):
    queue.ask("a")
    for _ in range(8):
        queue.ask("b")
    await queue.settle()
    async with AsyncExitStack() as stack:
        with pytest.raises(HttpError, match="too many requests from this worker"):
            await stack.enter_async_context(queue.slots.taken("b"))


async def count_transfers(workers, own_rate, shared_rate, buffered_bytes):
    """Return how many transfers run after each tenth of 30 seconds, on links of these rates."""
    now = 0.0
    queue = Queue(8)
    queue.slots = FairSemaphore(8, 60, extra=56, clock=lambda: now)
    tasks = [queue.ask(f"worker-{index}") for index in range(workers)]
    counts = [0]
    for tick in range(1, 301):
        await queue.settle()
        running = len(queue.order)
        now = tick / 10
        # A new transfer first fills its socket's buffer.
        burst = (running - counts[-1]) * buffered_bytes
        queue.slots.note_progress(burst + int(min(running * own_rate, shared_rate) / 10))
        counts.append(running)
    # The extra slots end with their transfers.
    waiting = workers - counts[-1]
    for task in queue.places[8:]:
        await queue.end(task)
    assert (len(queue.slots._holding), len(queue.slots._waiting)) == (8, waiting)
    for task in tasks:
        await queue.end(task)
    return counts


@pytest.mark.parametrize("buffered_bytes", [0, 300_000])
def test_sites_with_slow_links_of_their_own_need_not_wait(buffered_bytes):
    counts = asyncio.run(count_transfers(16, 500e3, 1e9, buffered_bytes))
    assert counts[25] == 16
    assert asyncio.run(count_transfers(100, 5e6, 90e6, buffered_bytes))[-1] == 64


@pytest.mark.parametrize("shared_rate", [0.6e6, 1e6, 2e6, 5e6])
def test_a_shared_link_gets_only_as_many_transfers_as_it_can_carry(shared_rate):
    counts = asyncio.run(count_transfers(100, 1e9, shared_rate, 300_000))
    assert max(counts) <= max(8, shared_rate / (2 * SLOWEST_BYTES_PER_SECOND))


def test_a_fast_network_gets_no_extra_transfers():
    assert max(asyncio.run(count_transfers(100, 1e9, 1e9, 0))) == 8
