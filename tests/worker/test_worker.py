from __future__ import annotations

import json
import random
import re
import socket
import sys
from collections import deque
from xmlrpc.client import Fault

import numpy as np
import pytest
import safetensors.numpy

from fedcore.client.exit_status import ExitReason
from fedcore.client.transport.http import HttpClient
from fedcore.client.transport.observer import Observer
from fedcore.protocol.messages import UpdateReport
from support.checksum import sum64


def toy():
    return sys.modules["toy_task"]


def uploaded(server, index=-1):
    return safetensors.numpy.load(server.params_of("PUT")[index][2])["w"].tolist()


def test_one_round_from_registration_to_stop(server, start, tmp_path):
    server.add_tasks(server.train(1))
    run = start(server.url)
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    assert (tmp_path / "ready").exists()
    server.stop_worker()
    status = run.end()
    assert (status.exit_code, status.reason) == (0, ExitReason.STOPPED)
    assert uploaded(server) == [1.0] * 4
    assert server.params_of("PUT")[0][:2] == ("/v1/uploads/1", server.base_id)
    session, number, report = server.params_of("fedcore.submit")[0]
    assert (session, number, report["base"], report["samples"], report["train_loss"]) == (
        "s2",
        1,
        server.base_id,
        10,
        0.5,
    )
    assert report["seconds"] >= 0
    assert not server.params_of("fedcore.leave")


def test_second_registration_has_the_sample_counts_of_the_task(server, start):
    run = start(server.url, "Evaluating", name="site-a", attempt=3)
    server.wait_for(lambda: len(server.params_of("fedcore.register")) == 2)
    (first,), (second,) = server.params_of("fedcore.register")
    assert first["instance"] == second["instance"]
    assert (second["samples"], second["eval_samples"], second["name"], second["attempt"]) == (
        10,
        5,
        "site-a",
        3,
    )
    assert sorted(second["tasks"]) == ["evaluate", "init", "train"]
    server.stop_worker()
    run.end()


def test_task_without_evaluate_registers_without_it(server, start):
    run = start(server.url)
    server.wait_for(lambda: len(server.params_of("fedcore.register")) == 2)
    assert sorted(server.params_of("fedcore.register")[1][0]["tasks"]) == ["init", "train"]
    server.stop_worker()
    run.end()


def test_initial_weights_are_uploaded_for_round_0(server, start):
    server.add_tasks(
        {
            "kind": "init",
            "round": 0,
            "seed": 42,
            "evaluate": False,
            "reason": "",
            "work": {"epochs": 0.0, "deadline_seconds": 9.0},
        }
    )
    run = start(server.url)
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    assert server.params_of("PUT")[0][:2] == ("/v1/uploads/0", "")
    assert uploaded(server) == [42.0] * 4
    assert server.params_of("fedcore.submit")[0][1] == 0
    server.stop_worker()
    run.end()


def test_base_is_evaluated_before_training(server, start):
    server.add_tasks(server.train(1, evaluate=True))
    run = start(server.url, "Evaluating")
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    report = server.params_of("fedcore.submit")[0][2]
    assert report["metrics"] == {"accuracy": 0.0}  # of the base, and without what is not finite
    assert report["eval_samples"] == 5
    server.stop_worker()
    run.end()


def test_evaluate_task_submits_metrics_without_an_upload(server, start):
    server.add_tasks(server.train(1, kind="evaluate", round=3, evaluate=True))
    run = start(server.url, "Evaluating")
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    _, number, report = server.params_of("fedcore.submit")[0]
    assert (number, report["metrics"], "upload" in report) == (3, {"accuracy": 0.0}, False)
    assert not server.params_of("PUT")
    server.stop_worker()
    run.end()


def test_finish_gets_the_model_once_though_the_coordinator_asks_again(server, start):
    server.add_tasks(server.train(1, kind="finish", round=3))
    run = start(server.url, "Finishing")
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    assert sorted(server.params_of("fedcore.register")[1][0]["tasks"]) == [
        "finish",
        "init",
        "train",
    ]
    server.forget_sessions()
    server.add_tasks(server.train(1, kind="finish", round=3))
    server.wait_for(lambda: len(server.params_of("fedcore.submit")) == 2)
    assert toy().FINISHED == [[0.0] * 4]
    for _, number, report in server.params_of("fedcore.submit"):
        assert (number, report["base"], report.keys() & {"upload", "declined"}) == (
            3,
            server.base_id,
            set(),
        )
    server.stop_worker()
    run.end()


def test_an_error_in_finish_is_reported_and_the_worker_goes_on(server, start):
    server.weights = safetensors.numpy.save({"w": np.full(4, -1, np.float32)})
    server.add_tasks(server.train(1, kind="finish", round=3))
    run = start(server.url, "Finishing")
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    declined = server.params_of("fedcore.submit")[0][2]["declined"]
    assert re.fullmatch(r"finish failed: ValueError at toy_task.py:\d+ in finish", declined)
    server.stop_worker()
    assert run.end().exit_code == 0


def test_registration_is_retried_until_the_coordinator_starts(late_server, start):
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    run = start(f"http://127.0.0.1:{port}")
    late_server.stop_worker()
    late_server.start(port)
    assert run.end().exit_code == 0


def test_lost_session_is_renewed_and_the_last_update_sent_again_without_training(server, start):
    server.add_tasks(server.train(1))
    run = start(server.url)
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    server.forget_sessions()
    server.wait_for(lambda: len(server.params_of("fedcore.register")) == 3)
    server.add_tasks(server.train(1))
    server.wait_for(lambda: len(server.params_of("fedcore.submit")) == 2)
    assert toy().TRAINED == [1]
    assert uploaded(server, 0) == uploaded(server, 1)
    assert server.params_of("fedcore.submit")[1][0] == "s3"
    server.stop_worker()
    run.end()


def test_session_lost_between_upload_and_submit_costs_no_training(server, start):
    server.faults["fedcore.submit"] = deque([Fault(1, "unknown_session: who are you?")])
    server.add_tasks(server.train(1))
    run = start(server.url)
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    server.add_tasks(server.train(1))
    server.wait_for(lambda: len(server.params_of("fedcore.submit")) == 2)
    assert toy().TRAINED == [1]
    server.stop_worker()
    run.end()


@pytest.mark.integration
def test_session_lost_during_training_is_renewed_by_the_heartbeat(server, start):
    server.add_tasks(server.train(1))
    run = start(server.url, "Endless")
    server.wait_for(lambda: server.params_of("fedcore.heartbeat"))
    server.forget_sessions()
    server.wait_for(lambda: len(server.params_of("fedcore.register")) == 3)
    server.wait_for(lambda: server.params_of("fedcore.heartbeat")[-1][0] == "s3")
    server.supersede(1)
    server.stop_worker()
    run.end()


def test_same_round_with_another_base_is_trained_again(server, start):
    server.add_tasks(server.train(1))
    run = start(server.url)
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    server.weights = safetensors.numpy.save({"w": np.full(4, 5, np.float32)})
    server.add_tasks(server.train(1))
    server.wait_for(lambda: len(server.params_of("fedcore.submit")) == 2)
    assert uploaded(server) == [6.0] * 4
    assert toy().TRAINED == [1, 1]
    server.stop_worker()
    run.end()


def test_superseded_training_stops_and_is_acknowledged(server, start):
    server.add_tasks(server.train(1))
    run = start(server.url, "Endless")
    server.wait_for(
        lambda: any(params[2] == 0.5 for params in server.params_of("fedcore.heartbeat"))
    )
    server.supersede(1)
    server.wait_for(
        lambda: any(params[3] == 0.0 for params in server.params_of("fedcore.heartbeat"))
    )
    polls = len(server.params_of("fedcore.next_task"))
    server.wait_for(lambda: len(server.params_of("fedcore.next_task")) > polls)
    assert not server.params_of("PUT")
    assert server.params_of("fedcore.heartbeat")[-1][1:3] == (1, 0.5)
    server.stop_worker()
    run.end()


def test_late_upload_is_not_submitted(server, start):
    server.uploads.append((409, {"result": "stale", "reason": "round 2 is open"}, {}))
    server.add_tasks(server.train(1), server.train(2))
    run = start(server.url)
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    assert [params[1] for params in server.params_of("fedcore.submit")] == [2]
    server.stop_worker()
    assert run.end().exit_code == 0


def test_upload_refused_at_its_start_is_broken_off(server, start):
    server.weights = safetensors.numpy.save({"w": np.zeros(8_000_000, np.float32)})
    server.early_answer = (409, {"result": "stale", "reason": "round 2 is open"})
    server.add_tasks(server.train(1))
    run = start(server.url)
    server.wait_for(lambda: server.params_of("PUT"))
    server.stop_worker()
    assert run.end().exit_code == 0
    assert not server.params_of("fedcore.submit")


def test_rejected_update_is_trained_again_on_the_next_order(server, start):
    server.uploads.append((422, {"result": "rejected", "reason": "non_finite"}, {}))
    server.add_tasks(server.train(1), server.train(1))
    run = start(server.url)
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    assert toy().TRAINED == [1, 1]
    server.stop_worker()
    run.end()


@pytest.mark.integration
def test_busy_answer_is_retried_with_the_same_update(server, start):
    server.uploads.append((503, {"result": "busy"}, {"Retry-After": "1"}))
    server.add_tasks(server.train(1))
    run = start(server.url)
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    assert len(server.params_of("PUT")) == 2
    assert toy().TRAINED == [1]
    server.stop_worker()
    run.end()


def test_retries_do_not_draw_from_the_generator_of_the_task(server, start):
    """Heartbeats are retried while the task trains, so an outage would change its
    random numbers.
    """
    run = start(server.url)
    server.wait_for(lambda: len(server.params_of("fedcore.register")) == 2)
    before = random.getstate()
    server.downloads.extend([0, None])  # a broken connection, and then a model that is gone
    server.add_tasks(server.train(1))
    server.wait_for(lambda: len(server.params_of("GET")) == 2)
    server.stop_worker()
    run.end()
    assert random.getstate() == before


def test_upload_with_a_wrong_checksum_is_repeated(server, start):
    server.uploads.append((201, {"upload": "u", "bytes": 1, "sum64": "1"}, {}))
    server.add_tasks(server.train(1))
    run = start(server.url)
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    assert len(server.params_of("PUT")) == 2
    server.stop_worker()
    run.end()


def test_update_accepted_with_its_upload_is_not_submitted(server, start):
    server.uploads.append((201, {"result": "accepted", "bytes": 1}, {}))
    server.add_tasks(server.train(1), server.train(2))
    run = start(server.url)
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    assert [params[1] for params in server.params_of("fedcore.submit")] == [2]
    first, _ = server.params_of("PUT")
    assert first[3]["Fedcore-Sum64"] == sum64(first[2])
    report = json.loads(first[3]["Fedcore-Report"])
    submitted = server.params_of("fedcore.submit")[0][2]
    assert (report["base"], report["samples"]) == (submitted["base"], submitted["samples"])
    server.stop_worker()
    run.end()


def test_report_too_long_for_a_header_is_left_out():
    report = UpdateReport(
        base="x",
        samples=1,
        metrics={f"m\N{LATIN SMALL LETTER O WITH DIAERESIS}{n}": 0.5 for n in range(32)},
    )
    assert UpdateReport.model_validate_json(report.to_header()) == report
    assert report.to_header().isascii()
    assert UpdateReport(base="x", metrics={"m" * 9000: 1.0}).to_header() == ""


def test_interrupted_download_is_resumed(server, start):
    server.downloads.append(40)
    server.add_tasks(server.train(1))
    run = start(server.url)
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    assert [params[:2] for params in server.params_of("GET")] == [
        ("/v1/weights/0", None),
        ("/v1/weights/0", "bytes=40-"),
    ]
    assert uploaded(server) == [1.0] * 4
    server.stop_worker()
    run.end()


def test_missing_version_leads_to_the_next_task(server, start):
    server.downloads.append(None)
    server.add_tasks(server.train(1), server.train(2))
    run = start(server.url)
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    assert toy().TRAINED == [2]
    server.stop_worker()
    run.end()


@pytest.mark.parametrize(
    ("fault", "exit_code", "reason"),
    [
        pytest.param(
            Fault(2, "replaced: attempt 2 has registered"), 0, ExitReason.REPLACED, id="replaced"
        ),
        pytest.param(
            Fault(3, "name_in_use: a live process holds it"),
            2,
            ExitReason.NAME_IN_USE,
            id="name in use",
        ),
        pytest.param(
            Fault(4, "unauthorized: wrong token"), 2, ExitReason.UNAUTHORIZED, id="wrong token"
        ),
        pytest.param(Fault(5, "bad_request: protocol 2"), 2, ExitReason.INVALID, id="bad request"),
        pytest.param(Fault(8, "finished: Completed"), 0, ExitReason.STOPPED, id="job completed"),
        pytest.param(
            Fault(8, "finished: QuorumLost"), 3, ExitReason.STOPPED, id="job without quorum"
        ),
    ],
)
@pytest.mark.parametrize("method", ["fedcore.register", "fedcore.next_task"])
def test_permanent_fault_ends_the_worker(server, start, fault, exit_code, reason, method):
    server.faults[method] = deque([fault])
    status = start(server.url, place_seconds=0).end()
    assert (status.exit_code, status.reason) == (exit_code, reason)


def test_a_restarted_worker_waits_until_its_predecessor_is_lost(server, start):
    server.faults["fedcore.register"] = deque([Fault(3, "name_in_use: another process")])
    server.faults["fedcore.next_task"] = deque([Fault(8, "finished: Completed")])
    assert start(server.url).end().reason == ExitReason.STOPPED


def test_busy_fault_is_retried(server, start):
    server.faults["fedcore.register"] = deque(
        [Fault(7, "busy: all are here"), Fault(7, "busy: all are here")]
    )
    server.stop_worker()
    assert start(server.url).end().exit_code == 0


def test_replaced_worker_stops_training(server, start):
    server.add_tasks(server.train(1))
    replaced = Fault(2, "replaced: attempt 2 has registered")
    server.faults["fedcore.heartbeat"] = deque([replaced, replaced])
    status = start(server.url, "Endless").end()
    assert (status.exit_code, status.reason) == (0, ExitReason.REPLACED)


@pytest.mark.parametrize(
    ("reason", "exit_code", "exit_reason"),
    [
        ("Completed", 0, ExitReason.STOPPED),
        ("QuorumLost", 3, ExitReason.STOPPED),
        ("QuorumUnreachable", 3, ExitReason.STOPPED),
        ("DeadlineExceeded", 0, ExitReason.STOPPED),
        ("Retired", 0, ExitReason.RETIRED),
    ],
)
def test_stop_task_determines_the_exit_status(server, start, reason, exit_code, exit_reason):
    server.stop_worker(reason)
    status = start(server.url).end()
    assert (status.exit_code, status.reason) == (exit_code, exit_reason)


@pytest.mark.integration
def test_unreachable_coordinator_ends_the_worker_with_4(server, start):
    run = start(server.url, unreachable_seconds=0.5)
    server.wait_for(lambda: server.params_of("fedcore.next_task"))
    server.stop()
    server.server = None
    status = run.end()
    assert (status.exit_code, status.reason) == (4, ExitReason.UNREACHABLE)


def test_signal_ends_an_idle_worker_at_once(server, start):
    run = start(server.url)
    server.heartbeat_seconds = 30.0
    server.wait_for(lambda: server.params_of("fedcore.next_task"))
    run.stop()
    status = run.end(timeout=5.0)
    assert (status.exit_code, status.reason) == (0, ExitReason.LEFT)
    assert server.params_of("fedcore.leave") == [("s2", "left")]


@pytest.mark.parametrize(
    ("task", "message", "logged"),
    [
        pytest.param(
            "Crashing",
            "training failed: ZeroDivisionError at toy_task.py:",
            "Traceback",
            id="exception",
        ),
        pytest.param(
            "ReturnsAnotherShape",
            'train() returned tensor "w" as float32 [1]',
            "",
            id="another shape",
        ),
    ],
)
def test_error_in_the_task_ends_the_worker_with_1(server, start, task, message, logged, capsys):
    server.add_tasks(server.train(1))
    status = start(server.url, task).end()
    assert (status.exit_code, status.reason) == (1, ExitReason.CRASHED)
    assert message in status.message
    assert server.params_of("fedcore.leave") == [("s2", f"crashed: {status.message}")]
    assert logged in capsys.readouterr().err


def test_missing_entrypoint_ends_the_worker_before_it_registers(server, start):
    status = start(server.url, "Nowhere").end()
    assert (status.exit_code, status.reason) == (2, ExitReason.INVALID)
    assert "Nowhere" in status.message
    assert not server.calls


def test_slowed_down_worker_stops_at_once_when_superseded(server, start):
    server.add_tasks(server.train(1))
    run = start(server.url, "Endless", slow=10_000.0)
    server.wait_for(lambda: server.params_of("fedcore.heartbeat"))
    server.supersede(1)
    server.stop_worker()
    run.end()
    assert len(toy().BATCHES) <= 2  # each would last almost a minute


def test_unknown_parameter_ends_the_worker_as_invalid(server, start):
    server.parameters = {"learningRat": "0.1"}
    status = start(server.url, "WithoutParameters").end()
    assert (status.exit_code, status.reason) == (2, ExitReason.INVALID)
    assert re.fullmatch(
        (
            r"spec.task.parameters.learningRat: the task has no such parameter "
            r"\(UnknownParameterError at toy_task.py:\d+ in WithoutParameters\)"
        ),
        status.message,
    )
    assert "did you mean" not in status.message


def test_an_address_that_does_not_answer_is_looked_up_again_within_the_request(server, monkeypatch):
    connect = socket.create_connection
    limits = []

    def connect_after_silence(address, seconds, *rest):
        limits.append(seconds)
        if len(limits) == 1:
            raise TimeoutError
        return connect(address, seconds, *rest)

    monkeypatch.setattr(socket, "create_connection", connect_after_silence)
    client = HttpClient(server.url, None, Observer())
    assert client.call("fedcore.register", ({},))["session"]
    client.disconnect()
    assert limits[0] < 1
