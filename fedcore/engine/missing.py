"""Find the workers that a job is waiting for, and why.

This feeds the progress, the ``why`` command and timeout messages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import first_names, one_line
from fedcore.engine.round import Answered
from fedcore.engine.state import FINAL_STAGES, Stage
from fedcore.protocol.progress import MAX_MISSING, Missing

if TYPE_CHECKING:
    from fedcore.engine.dispatcher import Dispatcher
    from fedcore.engine.membership import Worker
    from fedcore.engine.state import SharedState

_NAMED = 20


def find_missing(state: SharedState, dispatcher: Dispatcher) -> list[Missing]:
    """Return the workers that are absent or owe an answer, grouped by reason.

    Those that are absent come first.
    """
    if state.stage is Stage.ENDED:
        return []
    workers, sessions = state.spec.workers, dispatcher.sessions
    sites = {index: site for site in workers.sites for index in site.slots}
    steps = dispatcher.protocol.describe_waiting()
    absent: dict[str, list[str]] = {}
    busy: dict[str, list[str]] = {}
    for index in range(workers.replicas):
        worker, site = state.members.at(index), sites.get(index)
        name = (
            state.members.names.get(index, f"worker-{index}")
            if site is None
            else workers.display_name(index, None)
        )
        if worker is not None and worker.live:
            if reason := steps.get(index) or _describe_work(state, dispatcher, worker):
                busy.setdefault(reason, []).append(name)
        elif site is not None and site.suspended:
            absent.setdefault("its site is suspended", []).append(name)
        else:
            reported = (
                sessions.site_reports[site.name].reason
                if site is not None and site.name in sessions.site_reports
                else ""
            )
            absent.setdefault(
                reported or _describe_absence(state, sessions.left.get(index, ""), index), []
            ).append(name)
    groups = [*absent.items(), *busy.items()][:MAX_MISSING]
    return [
        Missing(workers=first_names(names, _NAMED), reason=one_line(reason))
        for reason, names in groups
    ]


def _describe_absence(state: SharedState, left: str, index: int) -> str:
    if left:
        kind, _, text = left.partition(": ")
        return text or ("it was stopped" if kind == "left" else kind)
    if (worker := state.members.at(index)) is not None:
        return (
            "it is loading its task and data" if worker.preparing else "it has stopped responding"
        )
    return (
        "it has not reconnected" if index in state.members.attempts else "it has not connected yet"
    )


def _describe_work(state: SharedState, dispatcher: Dispatcher, worker: Worker) -> str:
    current = state.round
    if dispatcher.initialization.expects(worker, 0):
        return "it is creating the initial weights"
    if state.stage in FINAL_STAGES and dispatcher.final.is_waiting_for(worker):
        return (
            "it is evaluating the final model"
            if state.stage is Stage.EVALUATING
            else "it is finishing with the final model"
        )
    if state.stage is not Stage.OPEN or current is None:
        return ""
    if worker.index in current.pending_tests:
        return "it is still evaluating"
    participant = current.participants.get(worker.index)
    if participant is None or participant.answered is Answered.ACCEPTED:
        return ""
    if participant.answered is Answered.DECLINED:
        return f"it has declined this round: {participant.reason}"
    if participant.answered is Answered.EXHAUSTED:
        return "its update has failed twice; it is asked again at the round's deadline"
    return "it is still training"
