"""Children: their environment, and their ends. Any fedcore command will do."""

from __future__ import annotations

import os
import select
import signal
from contextlib import closing

import pytest

from fedcore._util import congestion
from fedcore.supervision.processes import Process, child_environment, start_process
from fedcore.supervision.signals import SignalWaiter
from fedcore.supervision.supervisor import Exited
from support.limits import HANG_SECONDS
from support.waiting import eventually


@pytest.fixture
def started(tmp_path):
    children = []

    def start(*arguments, environment=None, name="worker-0"):
        process = start_process(
            name,
            arguments,
            child_environment(os.environ, environment or {}),
            log=tmp_path / "worker-0.log",
            termination=tmp_path / "worker-0.end",
            descriptors={},
        )
        children.append(process)
        return process

    yield start
    for process in children:
        if not process.ended:
            process.send(signal.SIGKILL)
            process.reap()


def ended(process: Process) -> Exited:
    eventually(lambda: process.ended, "the end of the process")
    return process.reap()


def test_a_site_or_hub_that_turns_off_bbr_does_so_for_its_children():
    assert child_environment({congestion.SWITCH: "0"}, {})[congestion.SWITCH] == "0"


def test_child_environment_keeps_what_was_meant_for_the_runner_from_the_child():
    inherited = {
        "PATH": "/bin",
        "FEDCORE_RUN_DIR": "/r",
        "FEDCORE_DATA": "/d",
        "FEDCORE_SCRIPT_PROCESSES": "1",
        "FEDCORE_TORCH_THREADS": "3",
        "MKL_NUM_THREADS": "4",
    }
    environment = child_environment(inherited, {"FEDCORE_ATTEMPT": "2"})
    assert "FEDCORE_RUN_DIR" not in environment
    assert environment["FEDCORE_DATA"] == "/d"
    assert environment["FEDCORE_SCRIPT_PROCESSES"] == "1"
    assert environment["FEDCORE_TORCH_THREADS"] == "3"
    assert environment["FEDCORE_ATTEMPT"] == "2"
    assert (environment["OMP_NUM_THREADS"], environment["MKL_NUM_THREADS"]) == ("1", "4")


@pytest.mark.long
def test_an_end_has_the_exit_code_and_the_last_line_of_the_coordinators_log(started):
    exited = ended(started("coordinator", "--job", "job.yaml", name="coordinator"))
    assert (exited.name, exited.exit_code, exited.reason) == ("coordinator", 2, "")
    assert exited.message.startswith("error: --")


@pytest.mark.long
def test_the_end_of_a_worker_has_nothing_of_its_log(started):
    assert ended(started("worker", "--coordinator", "nowhere")) == Exited("worker-0", 2)


@pytest.mark.long
def test_a_killed_process_has_the_code_a_shell_gives_and_no_last_line(started):
    process = started("worker", "--coordinator", "http://127.0.0.1:9", "--entrypoint", "a:b")
    process.send(signal.SIGKILL)
    assert ended(process) == Exited("worker-0", 137)


@pytest.mark.long
def test_an_end_wakes_the_loop_and_is_no_request_to_stop(started):
    signals = SignalWaiter()
    with closing(signals), signals:
        process = started("--version")
        poll = select.poll()
        poll.register(signals.waiting, select.POLLIN)
        assert poll.poll(1000 * HANG_SECONDS)
        assert signals.drain_stop_requests() == 0
        assert process.ended


@pytest.mark.long
def test_the_termination_message_wins(started, tmp_path):
    process = started("--version")
    (tmp_path / "worker-0.end").write_text(
        '{"schema": 1, "reason": "stopped", "message": "the job is over"}'
    )
    assert ended(process) == Exited("worker-0", 0, "stopped", "the job is over")


@pytest.mark.long
def test_a_signal_to_a_process_that_has_ended_is_lost(started):
    process = started("--version")
    eventually(lambda: process.ended, "the end of the process")
    process.send(signal.SIGTERM)
    assert process.reap().exit_code == 0
