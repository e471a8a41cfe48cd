"""Find the workers that a job is waiting for, and why.

This feeds the progress, the ``why`` command and timeout messages.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.text import first_names, one_line
from fedcore.engine.round import Answered
from fedcore.engine.slots import sites_by_slot
from fedcore.engine.state import FINAL_STAGES, Stage
from fedcore.protocol.causes import DepartureCause
from fedcore.protocol.progress_response import MAX_MISSING, Missing

if TYPE_CHECKING:
    from fedcore.engine.dispatcher import Dispatcher
    from fedcore.engine.membership import Worker
    from fedcore.engine.round import Round
    from fedcore.engine.sessions import Sessions
    from fedcore.engine.state import SharedState
    from fedcore.protocol.causes import Departure
    from fedcore.spec import Site

_MAX_NAMES = 20


class _Reason(NamedTuple):
    """Why workers are missing, worded for one worker and for several."""

    singular: str
    plural: str


def _it_or_each(predicate: str) -> _Reason:
    return _Reason(f"it {predicate}", f"each {predicate}")


def _without_plural(text: str) -> _Reason:
    return _Reason(text, text)


def _quoted(text: str) -> _Reason:
    """Return a reason in the words of a worker or a site.

    These arrive as free text, so only their first word shows whether they have a plural.
    """
    subject, _, predicate = one_line(text).partition(" ")
    if subject == "it" and predicate:
        return _it_or_each(predicate)
    return _without_plural(text)


def find_missing(state: SharedState, dispatcher: Dispatcher) -> list[Missing]:
    """Return the workers that are absent or owe an answer, grouped by reason.

    Those that are absent come first.
    """
    if state.stage is Stage.ENDED:
        return []
    workers = state.spec.workers
    site_at = sites_by_slot(state.spec)
    exchange_reasons = {} if state.exchange is None else state.exchange.describe_waiting()

    absent: dict[_Reason, list[str]] = defaultdict(list)
    busy: dict[_Reason, list[str]] = defaultdict(list)
    for index in range(workers.replicas):
        site = site_at.get(index)
        if site is None:
            name = state.members.names.get(index, f"worker-{index}")
        else:
            name = workers.display_name(index, worker=None)  # the site's name; needs no worker

        worker = state.members.live_at(index)
        if worker is None:
            absent[_describe_absence(state, dispatcher.sessions, index, site)].append(name)
        elif index in exchange_reasons:
            busy[_without_plural(exchange_reasons[index])].append(name)
        elif (work := _describe_work(state, dispatcher, worker)) is not None:
            if site is not None and state.queues.is_queued(index):
                work = _quoted(dispatcher.sessions.site_reports[site.name].reason)
            busy[work].append(name)

    groups = [*absent.items(), *busy.items()]
    return [_as_missing(names, reason) for reason, names in groups[:MAX_MISSING]]


def _as_missing(names: list[str], reason: _Reason) -> Missing:
    text = reason.singular if len(names) == 1 else reason.plural
    return Missing(workers=first_names(names, _MAX_NAMES), reason=one_line(text))


def _describe_absence(
    state: SharedState, sessions: Sessions, index: int, site: Site | None
) -> _Reason:
    """Return why no live worker has this index. The most specific source of knowledge wins."""
    if site is not None:
        if site.suspended:
            return _without_plural("its site is suspended")
        site_report = sessions.site_reports.get(site.name)
        if site_report is not None and site_report.reason:
            return _quoted(site_report.reason)

    departure = sessions.departures.get(index)
    if departure is not None and (departure.cause or departure.detail):
        return _describe_departure(departure)

    worker = state.members.at(index)
    if worker is not None and index in state.awaited_sums:
        return _it_or_each(f"waits for all workers to make the sum {state.awaited_sums[index]!r}")
    if worker is not None and worker.preparing:
        return _it_or_each("is loading its task and data")
    if worker is not None:
        return _it_or_each("has stopped responding")
    has_registered_before = index in state.members.attempts
    if has_registered_before:
        return _Reason("it has not reconnected", "none has reconnected")
    return _Reason("it has not connected yet", "none has connected yet")


def _describe_departure(departure: Departure) -> _Reason:
    if departure.detail:
        return _quoted(departure.detail)
    if departure.cause == DepartureCause.LEFT:
        return _it_or_each("was stopped")
    return _quoted(departure.cause)


def _describe_work(state: SharedState, dispatcher: Dispatcher, worker: Worker) -> _Reason | None:
    """Return what a live worker owes, or None if the job is not waiting for it."""
    if dispatcher.initialization.expects(worker, 0):
        return _it_or_each("is creating the initial weights")
    if state.stage in FINAL_STAGES and dispatcher.final.is_waiting_for(worker):
        if state.stage is Stage.EVALUATING:
            return _it_or_each("is evaluating the final model")
        return _it_or_each("is finishing with the final model")
    if state.stage is Stage.OPEN and state.round is not None:
        return _describe_round_work(state.round, worker.index)
    return None


def _describe_round_work(current: Round, index: int) -> _Reason | None:
    if index in current.pending_tests:
        return _it_or_each("is still evaluating")
    participant = current.participants.get(index)
    if participant is None or participant.answered is Answered.ACCEPTED:
        return None
    if participant.answered is Answered.DECLINED:
        assert participant.decline is not None
        return _it_or_each(f"has declined this round: {participant.decline.text}")
    if participant.answered is Answered.EXHAUSTED:
        return _without_plural(
            "its update has failed twice; it is asked again at the round's deadline"
        )
    return _it_or_each("is still training")
