"""How long a finished coordinator waits for its last scrape."""

from __future__ import annotations

import asyncio
import math

import pytest

from fedcore.coordinator.metrics.last_scrape import ScrapeTracker, linger_seconds, seconds_to_spare
from support.limits import HANG_SECONDS, NEVER_SECONDS


@pytest.mark.parametrize(
    ("limit", "monitored", "scraped", "expected"),
    [
        pytest.param(45, False, False, 0, id="nobody scrapes: it ends at once"),
        pytest.param(45, False, True, 45, id="somebody has scraped"),
        pytest.param(
            45, True, False, 45, id="somebody will: a short job ends before the first scrape"
        ),
        pytest.param(45, True, True, 45, id="both"),
        pytest.param(0, True, True, 0, id="turned off"),
    ],
)
def test_linger_seconds(limit, monitored, scraped, expected):
    assert linger_seconds(limit, monitored=monitored, scraped=scraped) == expected


def test_wait_is_for_an_answer_that_has_the_final_values():
    async def job():
        scrapes = ScrapeTracker()
        waiting = asyncio.ensure_future(scrapes.wait(NEVER_SECONDS))
        scrapes.begun()
        scrapes.answered(final=False)
        await asyncio.sleep(0)
        scrapes.begun()
        await asyncio.sleep(0)
        assert not waiting.done()  # begun is not answered
        scrapes.answered(final=True)
        return await waiting, await scrapes.wait(NEVER_SECONDS)

    assert asyncio.run(asyncio.wait_for(job(), HANG_SECONDS)) == (True, True)


def test_who_has_begun_to_scrape_will_come_again():
    async def job():
        scrapes = ScrapeTracker()
        before = scrapes.linger_seconds(45)
        scrapes.begun()
        return before, scrapes.linger_seconds(45)

    assert asyncio.run(job()) == (0, 45)


def test_wait_ends_when_nobody_comes():
    async def job():
        return await ScrapeTracker(monitored=True).wait(0.01)

    assert not asyncio.run(asyncio.wait_for(job(), HANG_SECONDS))


@pytest.mark.parametrize(
    ("headers", "took", "expected"),
    [
        pytest.param({}, 100.0, math.inf, id="nobody says how long they wait"),
        pytest.param({"x-prometheus-scrape-timeout-seconds": "10"}, 9.5, 0.5, id="in time"),
        pytest.param(
            {"x-prometheus-scrape-timeout-seconds": "1"}, 1.2, 0, id="Prometheus has given up"
        ),
        pytest.param(
            {"x-prometheus-scrape-timeout-seconds": "soon"}, 1.2, math.inf, id="no number"
        ),
    ],
)
def test_seconds_to_spare(headers, took, expected):
    assert seconds_to_spare(headers, took) == expected


@pytest.mark.parametrize(("spare_seconds", "needed"), [(9.9, 1), (0.9, 3)])
def test_a_scrape_that_may_have_timed_out_is_awaited_again(spare_seconds, needed):
    async def job():
        scrapes, ended = ScrapeTracker(), []
        for _ in range(needed):
            scrapes.answered(final=True, spare_seconds=spare_seconds)
            ended.append(await scrapes.wait(0))
        return ended

    assert asyncio.run(job()) == [False] * (needed - 1) + [True]
