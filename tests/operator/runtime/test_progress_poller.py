"""Polling coordinators: which answers count, and when a coordinator is polled."""

import asyncio
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import web

from fedcore_operator.runtime import progress_poller
from fedcore_operator.runtime.cache import JobKey
from fedcore_operator.runtime.progress_poller import PollFailure, ProgressPoller, fetch_progress
from fedcore_operator.runtime.work_queue import WorkQueue
from support.limits import HANG_SECONDS
from support.operator_objects import make_progress

A, B = JobKey("n", "a"), JobKey("n", "b")
PROGRESS = make_progress(uid="u", attempt=2, round=7).model_dump_json(by_alias=True)


def fetch(text, status=200, headers=None):
    """Return what `fetch_progress` makes of a response."""

    async def respond(_request):
        return web.Response(text=text, status=status, headers=headers)

    async def scenario():
        app = web.Application()
        app.router.add_get("/progress", respond)
        runner = web.AppRunner(app)
        await runner.setup()
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        try:
            port = site._server.sockets[0].getsockname()[1]
            async with aiohttp.ClientSession() as session, asyncio.timeout(HANG_SECONDS):
                return await fetch_progress(session, "127.0.0.1", port)
        finally:
            await runner.cleanup()

    return asyncio.run(scenario())


def test_a_valid_response():
    progress = fetch(PROGRESS)
    assert (progress.uid, progress.attempt, progress.round) == ("u", 2, 7)


@pytest.mark.parametrize(
    ("text", "status", "headers", "expected"),
    [
        pytest.param("{}", 200, None, PollFailure.INVALID, id="other JSON"),
        pytest.param("hello", 200, None, PollFailure.INVALID, id="no JSON"),
        pytest.param(PROGRESS + " " * 70_000, 200, None, PollFailure.INVALID, id="too large"),
        pytest.param(PROGRESS, 503, None, PollFailure.REFUSED, id="error"),
        pytest.param("", 302, {"Location": "/progress"}, PollFailure.REFUSED, id="redirect"),
    ],
)
def test_invalid_responses(text, status, headers, expected):
    assert fetch(text, status, headers) is expected


def test_no_connection():
    async def scenario():
        async with aiohttp.ClientSession() as session:
            return await fetch_progress(session, "127.0.0.1", 1)

    assert asyncio.run(scenario()) is PollFailure.REFUSED


def test_polls_follow_the_interval_and_events_of_the_pod(monkeypatch):
    clock, addresses, results, waits = SimpleNamespace(now=0.0), [], [], []

    async def refuse(_session, address):
        addresses.append(address)
        return PollFailure.REFUSED

    async def scenario():
        queue = WorkQueue(lambda: clock.now, waits.append)
        poller = ProgressPoller(None, queue, 10, lambda: clock.now, results.append)

        async def poll(address="10.0.0.1"):
            poller.poll(A, address)
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            return len(addresses)

        poller.expedite(A)  # never polled before
        assert await poll() == 1
        clock.now = 5.0
        assert await poll() == 1
        poller.expedite(B)
        assert await poll() == 1, "an event of another job"
        poller.expedite(A)
        assert await poll() == 2
        assert await poll() == 2, "one poll for each event"
        assert await poll("10.0.0.2") == 3, "another pod"
        clock.now = 14.6
        assert await poll("10.0.0.2") == 4
        assert queue.depth() == 0, "a failed poll causes no reconcile"

    monkeypatch.setattr(progress_poller, "fetch_progress", refuse)
    asyncio.run(scenario())
    assert results == ["refused"] * 4


def test_closing_ends_the_polls_that_are_running_or_waiting(monkeypatch):
    """They would otherwise use the closed session, and each log a traceback."""
    results = []

    async def never_respond(_session, _address):
        await asyncio.Event().wait()

    async def scenario():
        poller = ProgressPoller(None, None, 10, lambda: 0.0, results.append)
        for number in range(100):
            poller.poll(JobKey("n", f"job-{number}"), "10.0.0.1")
        await asyncio.sleep(0)
        await poller.close()
        return asyncio.all_tasks() - {asyncio.current_task()}

    monkeypatch.setattr(progress_poller, "fetch_progress", never_respond)
    assert asyncio.run(scenario()) == set()
    assert results == []
