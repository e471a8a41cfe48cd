"""The work queue: every key once, at its time, and never twice at once."""

import asyncio

from fedcore_operator.runtime.cache import JobKey
from fedcore_operator.runtime.work_queue import WorkQueue
from support.limits import HANG_SECONDS

A, B = JobKey("n", "a"), JobKey("n", "b")


def run(scenario):
    """Run a scenario with a queue; return the waits that the queue reported."""

    async def with_timeout():
        async with asyncio.timeout(HANG_SECONDS):
            await scenario(WorkQueue(asyncio.get_running_loop().time, waits.append))

    waits = []
    asyncio.run(with_timeout())
    return waits


async def is_blocked(queue):
    getting = asyncio.create_task(queue.get())
    done, _ = await asyncio.wait({getting}, timeout=0.05)
    getting.cancel()
    return not done


def test_a_key_added_twice_comes_once():
    async def scenario(queue):
        queue.add(A)
        queue.add(A)
        assert await queue.get() == A
        queue.done(A)
        assert await is_blocked(queue)

    run(scenario)


def test_a_key_added_while_it_is_processed_comes_afterwards():
    async def scenario(queue):
        queue.add(A)
        await queue.get()
        queue.add(A)
        assert await is_blocked(queue)
        queue.done(A)
        assert await queue.get() == A

    run(scenario)


def test_the_earliest_time_of_a_key_counts():
    async def scenario(queue):
        queue.add(A, 0.1)
        queue.add(B, 60)
        queue.add(B, 0.05)
        queue.add(B, 60)
        assert [await queue.get(), await queue.get()] == [B, A]

    run(scenario)


def test_depth_and_waits():
    async def scenario(queue):
        for key, delay in ((A, -2.0), (B, 0.0), (JobKey("n", "c"), 60.0)):
            queue.add(key, delay)
        assert queue.depth() == 2
        assert [await queue.get(), await queue.get()] == [A, B]
        assert queue.depth() == 0

    first, second = run(scenario)
    assert 2.0 <= first < 10.0
    assert 0.0 <= second < 8.0


def test_a_new_key_ends_the_wait_for_a_later_one():
    async def scenario(queue):
        queue.add(A, 60)
        getting = asyncio.create_task(queue.get())
        await asyncio.sleep(0)
        queue.add(B)
        assert await getting == B

    run(scenario)


def test_a_new_key_does_not_hide_one_that_is_stuck():
    async def scenario(queue):
        queue.add(A, -30.0)
        queue.add(B, 60.0)
        assert queue.longest_wait() >= 30

    run(scenario)
