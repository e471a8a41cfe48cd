"""The limit of creations per second."""

import asyncio
from types import SimpleNamespace

import pytest

from fedcore_operator.runtime.rate_limit import RateLimiter


@pytest.fixture
def clock(monkeypatch):
    """A clock that only sleeping advances; each sleep may take ``late`` seconds longer."""
    clock = SimpleNamespace(now=0.0, late=0.0)

    async def sleep(seconds):
        clock.now += seconds + (clock.late if seconds else 0.0)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    return clock


def passes(clock, starts):
    """Return when callers pass that start at these times."""

    async def scenario():
        limiter, times = RateLimiter(50, lambda: clock.now), []

        async def wait():
            await limiter.wait()
            times.append(clock.now)

        for start, count in starts:
            clock.now = max(clock.now, start)
            await asyncio.gather(*(wait() for _ in range(count)))
        return times

    return asyncio.run(scenario())


def test_a_burst_is_spread_evenly(clock):
    assert passes(clock, [(7.0, 200)]) == pytest.approx(
        [7.0 + number / 50 for number in range(200)]
    )


def test_unused_time_is_not_saved_up(clock):
    assert passes(clock, [(0.0, 1), (100.0, 3)]) == pytest.approx([0.0, 100.0, 100.02, 100.04])


def test_no_burst_follows_a_delay(clock):
    clock.late = 1.0
    times = passes(clock, [(0.0, 40)])
    assert max(times.count(time) for time in times) <= 2, (
        "the caller that was delayed, and the next one"
    )
