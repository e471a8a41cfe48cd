"""Tests of the metrics port, with a real worker process."""

from __future__ import annotations

import json
import re

import pytest

from fedcore.worker.metrics import CATALOGUE
from support.limits import HANG_SECONDS
from support.scraped import scrape_until

pytestmark = pytest.mark.integration


def start(spawn, task, **more):
    """Start a worker and return it with the address of its metrics."""
    process = spawn(task, FEDCORE_METRICS_PORT="0", FEDCORE_JOB="demo", **more)
    line = next(line for line in process.stderr if " metrics " in line)
    port = re.search(r"port=(\d+)", line)[1]
    return process, f"http://127.0.0.1:{port}"


def test_metrics_count_training_transfers_and_calls(server, spawn):
    server.add_tasks(server.train(1))
    process, url = start(spawn, "Toy")
    seen = scrape_until(
        url, lambda seen: seen.value("fedcore_worker_tasks_total", result="submitted")
    )
    seen.assert_as_catalogued(CATALOGUE)
    seen.assert_clean()
    assert seen.value("fedcore_build_info", component="worker", federatedjob="demo") == 1
    assert (
        seen.value("fedcore_worker_train_seconds_count"),
        seen.value("fedcore_worker_train_loss"),
    ) == (1, 0.5)
    assert seen.value("fedcore_worker_local_epochs_total") == 1
    assert seen.value("fedcore_worker_connected") == 1
    seen = scrape_until(
        url,
        lambda seen: seen.value("fedcore_worker_rpc_attempts_total", method="submit", result="ok"),
    )
    assert seen.value("fedcore_worker_payload_bytes_total", direction="received") == len(
        server.weights
    )
    assert seen.value("fedcore_worker_payload_bytes_total", direction="sent") == len(server.weights)
    called = seen.by("fedcore_worker_rpc_attempts_total", "method")
    assert (called["register"], called["get_weights"], called["put_upload"], called["submit"]) == (
        2,
        1,
        1,
        1,
    )
    server.stop_worker()
    assert process.wait(HANG_SECONDS) == 0


def test_training_loss_is_missing_before_the_first_task(server, spawn):
    _, url = start(spawn, "Toy")
    seen = scrape_until(url, lambda seen: seen.value("fedcore_worker_connected"))
    seen.assert_as_catalogued(CATALOGUE)
    assert seen.value("fedcore_worker_train_loss") is None
    assert seen.by("fedcore_worker_tasks_total", "result") == {
        "submitted": 0,
        "superseded": 0,
        "failed": 0,
    }


def test_epochs_of_superseded_training_are_counted_in_part(server, spawn):
    server.add_tasks(server.train(1, work={"epochs": 4.0, "deadline_seconds": 60.0}))
    _, url = start(spawn, "HalfDone")
    server.wait_for(
        lambda: any(params[2] == 0.5 for params in server.params_of("fedcore.heartbeat"))
    )
    server.supersede(1)
    seen = scrape_until(
        url, lambda seen: seen.value("fedcore_worker_tasks_total", result="superseded")
    )
    assert seen.value("fedcore_worker_local_epochs_total") == 2
    assert seen.value("fedcore_worker_train_seconds_count") == 0


def test_lost_session_and_missing_answers_are_counted(server, spawn):
    _, url = start(spawn, "Toy")
    # So the worker uses its second session, not the first.
    server.wait_for(lambda: server.params_of("fedcore.next_task"))
    server.forget_sessions()
    scrape_until(
        url,
        lambda seen: seen.value(
            "fedcore_worker_rpc_attempts_total", method="next_task", result="failed"
        ),
    )
    scrape_until(
        url,
        lambda seen: (
            seen.value("fedcore_worker_rpc_attempts_total", method="register", result="ok") == 3
        ),
    )
    server.stop()
    scrape_until(url, lambda seen: seen.value("fedcore_worker_rpc_attempts_total", result="retry"))


def test_port_in_use_ends_the_worker_as_invalid(server, spawn, tmp_path):
    _, url = start(spawn, "Toy")
    port = url.rpartition(":")[2]
    assert spawn("Toy", FEDCORE_METRICS_PORT=port).wait(HANG_SECONDS) == 2
    termination = json.loads((tmp_path / "end.json").read_text())
    assert termination["reason"] == "invalid"
    assert (
        termination["message"]
        == f"--metrics-port: cannot listen on port {port}: Address already in use"
    )
