"""Tests with a real worker process: signals, files, exit codes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys

import pytest

from support.limits import HANG_SECONDS

pytestmark = pytest.mark.integration


def wait_for_exit(process):
    _, log = process.communicate(timeout=HANG_SECONDS)
    return process.returncode, log


def test_stopped_worker_writes_the_termination_message(server, spawn, tmp_path):
    server.add_tasks(server.train(1))
    process = spawn("Toy")
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    assert (tmp_path / "ready").exists()
    server.stop_worker("QuorumLost")
    code, log = wait_for_exit(process)
    assert code == 3, log
    assert json.loads((tmp_path / "end.json").read_text()) == {
        "schema": 1,
        "reason": "stopped",
        "message": "the job has ended: QuorumLost",
    }
    assert not (tmp_path / "ready").exists()
    assert "worker_ended reason=stopped exit_code=3" in log


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("task", ["Endless", "Interrupted"])
def test_signal_ends_the_training(server, spawn, tmp_path, task, number):
    server.add_tasks(server.train(1))
    process = spawn(task)
    server.wait_for(
        lambda: any(done == 0.5 for _, _, done, *_ in server.params_of("fedcore.heartbeat"))
    )
    process.send_signal(number)
    code, log = wait_for_exit(process)
    assert code == 0, log
    assert server.params_of("fedcore.leave") == [("s2", "left")]
    assert json.loads((tmp_path / "end.json").read_text())["reason"] == "left"


def test_task_that_ignores_superseded_is_killed_when_its_time_is_up(server, spawn, tmp_path):
    server.add_tasks(server.train(1))
    process = spawn("Unresponsive", FEDCORE_STOP_SECONDS="0.2")
    server.wait_for(lambda: server.params_of("fedcore.heartbeat"))
    process.send_signal(signal.SIGTERM)
    code, log = wait_for_exit(process)
    assert code == 0, log
    assert server.params_of("fedcore.leave")
    assert json.loads((tmp_path / "end.json").read_text())["reason"] == "left"


def test_second_signal_ends_the_process_at_once(server, spawn):
    server.add_tasks(server.train(1))
    process = spawn("Unresponsive")
    server.wait_for(
        lambda: any(params[2] == 0.5 for params in server.params_of("fedcore.heartbeat"))
    )
    process.send_signal(signal.SIGTERM)
    assert "leaving signal=SIGTERM" in "".join(iter_until(process.stderr, "leaving signal=SIGTERM"))
    process.send_signal(signal.SIGTERM)
    code, log = wait_for_exit(process)
    assert code == 143, log


def iter_until(lines, text):
    for line in lines:
        yield line
        if text in line:
            return


def test_worker_ends_with_the_process_that_started_it(server, spawn):
    reading, writing = os.pipe()
    server.add_tasks(server.train(1))
    process = spawn("Unresponsive", FEDCORE_LIFELINE_FD=str(reading))
    os.close(reading)
    server.wait_for(lambda: server.params_of("fedcore.heartbeat"))
    os.close(writing)
    code, log = wait_for_exit(process)
    assert code == 143, log


def test_json_log_has_one_object_per_line(server, spawn):
    server.add_tasks(server.train(1))
    process = spawn("Crashing", FEDCORE_LOG_FORMAT="json")
    code, log = wait_for_exit(process)
    assert code == 1
    events = [json.loads(line) for line in log.splitlines()]
    assert [event["event"] for event in events] == [
        "state_not_kept",
        "registered",
        "task_failed",
        "worker_ended",
    ]
    assert "ZeroDivisionError" in events[2]["traceback"]


def test_numpy_is_imported_after_its_threads_are_limited():
    program = (
        "import sys, fedcore.worker.main; sys.exit('numpy' in sys.modules or 'torch' in "
        "sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program]).returncode == 0
