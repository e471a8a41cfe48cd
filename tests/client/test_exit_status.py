"""The fields of an exit status reach whoever restarts the worker."""

from types import SimpleNamespace

import pytest

from fedcore.client.exit_status import (
    ExitReason,
    ExitStatus,
    PublicCause,
    needs_rollback,
    write_termination,
)
from fedcore.supervision.processes import Process
from fedcore.worker.diagnosis import diagnose
from support.clients import options

CRASH = ExitStatus(ExitReason.CRASHED, "training failed", detail="patient 7 has no age")


def exit_with(status, folder, **settings):
    """Return what a supervisor learns from a worker that ends with this status."""
    write_termination(folder / "end", status, **settings)
    child = SimpleNamespace(send=lambda _signal: None, wait=lambda: status.exit_code)
    return Process("worker-0", child, folder / "log", folder / "end").reap()


def test_a_refused_rollback_says_what_to_approve(tmp_path):
    exited = exit_with(needs_rollback(2, 7), tmp_path)
    assert (exited.cause, exited.approval, exited.first_repeated_round) == ("ROLLBACK", "2:7", 7)


@pytest.mark.parametrize("deviated", [False, True])
def test_a_refusal_says_whether_the_job_has_deviated(tmp_path, deviated):
    status = ExitStatus(ExitReason.INVALID, "no", cause=PublicCause.POLICY, deviated=deviated)
    assert exit_with(status, tmp_path).deviated is deviated


def test_the_text_of_an_exception_is_written_only_on_request(tmp_path):
    assert not options(tmp_path).termination_detail
    exit_with(CRASH, tmp_path)
    assert "patient" not in (tmp_path / "end").read_text()
    assert exit_with(CRASH, tmp_path, with_detail=True).detail == CRASH.detail


@pytest.mark.studies
def test_a_pause_names_its_cause_once_and_has_no_detail(tmp_path):
    from fedcore_studies.federation.site.pauses import PauseReason

    status = diagnose(CRASH, OSError(28, "full"), options(tmp_path), loading=False)
    pause = PauseReason.of_exit(exit_with(status, tmp_path, with_detail=True), "its log")
    assert str(pause) == "its disk is full: (No space left on device): training failed; see its log"
