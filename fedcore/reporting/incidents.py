"""Incidents: the events that the report lists, with their sentences."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.text import count, first_names
from fedcore.protocol.caveats import CaveatKind
from fedcore.protocol.events import (
    CodeChanged,
    CoordinatorResumed,
    EvaluationFailed,
    Event,
    FileDamaged,
    FinishFailed,
    PrecisionLost,
    QuorumLost,
    QuorumRegained,
    RolledBack,
    RoundDeadlineMissed,
    RunContinued,
    RunFinished,
    SpecChanged,
    SumBlocked,
    UpdateDeclined,
    UpdateReceived,
    WorkerLeft,
    WorkerLost,
    WorkerRegistered,
    WorkerWarned,
)
from fedcore.protocol.reasons import Phase, Result

if TYPE_CHECKING:
    from datetime import datetime


FAULTS = {
    "coordinator_resumed": "coordinator restarted",
    "worker_restarted": "worker restarted",
    "worker_lost": "worker lost",
    "worker_left": "worker left",
    "update_rejected": "update rejected",
    "update_declined": "task declined",
    "deadline_missed": "deadline missed",
    "precision_lost": "precision lost",
    "quorum_lost": "quorum lost",
    "ended": "job failed",
}
"""Incident kinds that plots mark, with their labels, in order of increasing severity."""
_EXPECTED = {"stopped", "retired", "replaced"}
"""Exit reasons of workers that were asked to leave."""


class Incident(NamedTuple):
    """An event that the report lists."""

    time: datetime
    round: int
    """Current or last round, 0 before the first."""
    kind: str
    """A key of `FAULTS`, or another name for incidents that plots do not mark."""
    text: str


def describe_incident(event: Event) -> tuple[str, str] | None:
    """Return the kind and the text of an event that is an `Incident`, otherwise None."""
    return _about_the_run(event) or _about_a_worker(event) or _about_a_round(event)


def _about_the_run(event: Event) -> tuple[str, str] | None:
    """Return the kind and the text of an incident about the run as a whole, or else None."""
    match event:
        case CoordinatorResumed():
            text = f"the coordinator was restarted after round {event.version}"
            return "coordinator_resumed", text
        case RunContinued():
            after = f" after it ended ({event.reason})" if event.reason else ""
            return "run_continued", f"the run was continued{after}"
        case CodeChanged():
            text = f"the run has used different code since round {event.round}"
            return "code_changed", _with_detail(text, event.code)
        case RolledBack():
            text = f"the run went back to the model of round {event.version or 0}: {event.problem}"
            return "rolled_back", text
        case FileDamaged():
            return "file_damaged", event.problem
        case SpecChanged():
            size = f"{count(event.workers, 'worker')} and {count(event.rounds, 'round')}"
            return "spec_changed", f"the job was changed, and now has {size}"
        case RunFinished() if event.phase is not Phase.SUCCEEDED:
            return "ended", f"the job ended: {event.reason}"
        case _:
            return None


def _about_a_worker(event: Event) -> tuple[str, str] | None:
    """Return the kind and the text of an incident about one worker, or else None."""
    match event:
        case WorkerRegistered(kind="restart"):
            return "worker_restarted", f"{event.worker} was restarted (attempt {event.attempt})"
        case WorkerLost():
            return "worker_lost", f"{event.worker} was silent for {event.silent_s:.0f} s"
        case WorkerLeft() if event.reason not in _EXPECTED:
            return "worker_left", f"{event.worker} left: {event.reason or 'no reason given'}"
        case WorkerWarned(kind=CaveatKind.STATE_LOST, values=[last_round]):
            text = f"{event.worker} lost its client state of round {last_round}"
            return "client_state_lost", text
        case UpdateReceived(result=Result.REJECTED):
            text = f"{event.worker}: an update was rejected"
            return "update_rejected", _with_detail(text, event.reason)
        case UpdateDeclined():
            return "update_declined", f"{event.worker} declined its task: {event.reason}"
        case _:
            return _about_the_final_model(event)


def _about_the_final_model(event: Event) -> tuple[str, str] | None:
    """Return the kind and the text of a worker's failure after the last round, or else None."""
    match event:
        case EvaluationFailed():
            text = f"{event.worker} is missing from the final evaluation: {event.reason}"
            return "evaluation_failed", text
        case FinishFailed():
            text = f"{event.worker} could not finish with the final model: {event.reason}"
            return "finish_failed", text
        case _:
            return None


def _about_a_round(event: Event) -> tuple[str, str] | None:
    """Return the kind and the text of an incident about a round, or else None."""
    match event:
        case SumBlocked():
            return "sum_blocked", event.reason
        case PrecisionLost():
            tensors = first_names(event.tensors, 5)
            return "precision_lost", f"secure aggregation lost precision in {tensors}"
        case RoundDeadlineMissed():
            updates = f"{event.accepted} of {count(event.required, 'update')}"
            return "deadline_missed", f"the deadline passed with {updates}"
        case QuorumLost():
            workers = f"{count(event.live, 'worker')} live, {event.required} required"
            return "quorum_lost", f"the quorum was lost: {workers}"
        case QuorumRegained():
            return "quorum_regained", f"the quorum was regained after {event.lost_s:.1f} s"
        case _:
            return None


def _with_detail(text: str, detail: str | None) -> str:
    return f"{text} ({detail})" if detail else text
