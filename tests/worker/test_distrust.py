"""Coordinators that ask for too much: the worker ends or slows down, says why, and its memory stays
as it is.
"""

from __future__ import annotations

import json
import re
import time
from pathlib import Path

import psutil
import pytest

from support.limits import HANG_SECONDS

ENOUGH_MB = 100
PROGRAM = """
import os, sys
from pathlib import Path
from fedcore.worker import WorkerOptions
from fedcore.worker.main import run
code = run(WorkerOptions.read(os.environ))
print(Path("/proc/self/status").read_text(), file=sys.stderr)
sys.exit(code)
"""
"""A worker that says how much memory it had at most."""


def peak_mb(status):
    return int(re.search(r"VmHWM:\s+(\d+)", status)[1]) / 1000


@pytest.fixture
def base_mb(server, spawn):
    """Return how much memory a worker takes that trains once."""
    server.add_tasks(server.train(1))
    server.stop_worker()
    _, log = spawn("Toy", program=PROGRAM).communicate(timeout=HANG_SECONDS)
    server.calls.clear()
    return peak_mb(log)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("flood", "fields", "said"),
    [
        pytest.param(
            "fedcore.register",
            {},
            "the response is longer than",
            id="a long answer to the registration",
        ),
        pytest.param(
            "fedcore.next_task", {}, "the response is longer than", id="a long answer to a poll"
        ),
        pytest.param("", {"bytes": str(100 * 10**12)}, "base.bytes", id="a model of 100 TB"),
        pytest.param("", {"bytes": -1}, "base.bytes", id="a model of less than nothing"),
    ],
)
@pytest.mark.linux
def test_a_value_out_of_bounds_ends_the_worker_and_is_named(
    server, spawn, base_mb, tmp_path, flood, fields, said
):
    server.floods = {flood}
    task = server.train(1)
    server.add_tasks({**task, "base": {**task["base"], **fields}})
    process = spawn("Toy", program=PROGRAM)
    _, log = process.communicate(timeout=HANG_SECONDS)
    assert process.returncode == 2, log
    assert said in json.loads((tmp_path / "end.json").read_text())["message"]
    assert peak_mb(log) < base_mb + ENOUGH_MB


@pytest.mark.parametrize("seconds", [0.0, -1.0, 1e9])
def test_an_interval_out_of_bounds_ends_the_worker_by_name(server, start, seconds):
    server.heartbeat_seconds = seconds
    status = start(server.url).end()
    assert status.exit_code == 2
    assert "heartbeat_seconds" in status.message


@pytest.mark.integration
@pytest.mark.parametrize(
    ("flood_bytes", "size"),
    [
        pytest.param((600 * 10**6, 600 * 10**6), 0, id="far more than the model"),
        pytest.param((500 * 10**9, 2**20), 500 * 10**9, id="far less than the model"),
    ],
)
@pytest.mark.linux
def test_memory_grows_with_what_arrives(server, spawn, base_mb, flood_bytes, size):
    server.floods, server.flood_bytes = {"GET"}, flood_bytes
    task = server.train(1)
    server.add_tasks(
        {**task, "base": {**task["base"], "bytes": str(size or task["base"]["bytes"])}}
    )
    process = spawn("Toy")
    server.wait_for(lambda: len(server.params_of("GET")) == 3)
    (worker,) = psutil.Process(process.pid).children()
    assert peak_mb(Path(f"/proc/{worker.pid}/status").read_text()) < base_mb + ENOUGH_MB
    assert "coordinator_unreachable" in "".join(
        line for line, _ in zip(process.stderr, range(4), strict=False)
    )


@pytest.mark.integration
def test_polls_that_are_answered_at_once_slow_the_worker_down(server, start):
    """Each takes a tenth of a second at least."""
    polls = []

    def next_task(session, wait_seconds):
        polls.append(time.monotonic())
        with server.changed:
            server.changed.notify_all()
        return {"kind": "wait" if len(polls) < 13 else "stop"}

    server.next_task = next_task
    start(server.url).end()
    assert polls[-1] - polls[0] >= 1.1, (
        "eleven were sent after the first had arrived, and before the last"
    )
