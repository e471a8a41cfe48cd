"""Handle workers that join, leave or fall silent, and record the events.

The rules are in `fedcore.engine.membership`.
"""

from __future__ import annotations

import heapq
from typing import TYPE_CHECKING

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.feature import features_for
from fedcore.engine.long_polls import PollKind, Polls
from fedcore.engine.membership import Worker
from fedcore.engine.round import Answered
from fedcore.engine.slots import sites_by_slot
from fedcore.engine.state import EndRequest, Stage, rounded
from fedcore.engine.welcome import make_welcome
from fedcore.protocol.causes import Departure, DepartureCause
from fedcore.protocol.events import SiteReported, WorkerLeft, WorkerLost, WorkerRegistered
from fedcore.protocol.fingerprints import ORDER_SUFFIX
from fedcore.protocol.messages import OWN_CLIENT, FaultCode, HeartbeatReply, Order, OrderKind
from fedcore.protocol.reasons import RETIRED, EndReason

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.engine.feature import Feature
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import Hello, Welcome
    from fedcore.spec import Spec

SITE_REMOVED = "its site is suspended, or was removed from the job"
"""Reason in `WorkerLeft` if the worker's site has lost its slot."""
_OUTVOTED = "its fingerprint differs from that of most workers"

WAIT = Order(kind=OrderKind.WAIT)
RETIRE = Order(kind=OrderKind.STOP, reason=RETIRED)
SUPERSEDED = HeartbeatReply(superseded=True, deadline_seconds=0.0)


class Sessions:
    """The sessions of the workers, and their long polls."""

    def __init__(self, state: SharedState, features: Sequence[Feature]) -> None:
        """Start without sessions or long polls."""
        self._state = state
        self._features = features
        self._timeouts: list[tuple[float, str]] = []
        """A heap of the times at which sessions would be lost. A sign of life does not update it;
        `next_timeout` does."""
        self.polls = Polls()
        self.departures: dict[int, Departure] = {}
        """Why each worker left, by index. An entry is removed when the worker returns."""
        self.site_reports: dict[str, msg.ReportSite] = {}
        """What each site has last said, by name."""
        self.kinds: dict[int, frozenset[OrderKind]] = {}
        """The orders that each worker could carry out when it was last live, by index."""

    @property
    def can_finish(self) -> bool:
        """Whether the task implements ``finish``, as far as any worker has shown."""
        return any(OrderKind.FINISH in kinds for kinds in self.kinds.values())

    def register(self, request: msg.RegisterWorker, now: float) -> Welcome | msg.Fault:
        """Admit or refuse a worker, and return the reply."""
        state = self._state
        if state.end is not None:
            return msg.Fault(FaultCode.FINISHED, str(state.end.reason))

        # 1. The features and the rules of membership may turn the worker away.
        hello = request.hello
        features = features_for(self._features, state, hello.index)
        fault = _screen_hello(features, hello)
        if fault is not None:
            return fault
        hello = _redact_hello(features, hello)
        known_indexes = set(state.members.attempts)
        registration = state.members.register(hello, request.session, now)
        if isinstance(registration, msg.Fault):
            return registration
        worker = registration.worker
        was_known = worker.index in known_indexes

        # 2. End the session that this worker replaces, and remove the workers whose model
        #    fingerprint has now lost the vote. Labels that differ end the job. If the worker was
        #    restarted after a stall, record the stall as a departure of its previous process.
        if registration.previous_session:
            self._release_polls(registration.previous_session)
        if worker.fingerprint:
            self._remove_outvoted(worker.fingerprint, now)
        self._end_if_labels_differ(worker, hello.fingerprint)
        if hello.stalled:
            detail = f"{hello.stalled}, and is being restarted"
            self._note_left(worker, Departure.with_detail(DepartureCause.STALLED, detail), now)

        # 3. The worker takes part once it has loaded its data.
        state.rejoin.hear_from(worker)
        if was_known and (registration.is_new_process or hello.stalled):
            self._replace_process(worker, now, has_stalled=bool(hello.stalled))
        if worker.preparing:
            state.patience.note_loading(state.spec, worker, now)
        else:
            self._activate(worker)
            self._rejoin_round(worker, now)

        # 4. The features extend the reply, and may find that another worker has to go.
        welcome = self._welcome(worker, hello)
        self._carry_out_evictions(now)
        return welcome

    def _welcome(self, worker: Worker, hello: Hello) -> Welcome:
        """Tell the features of an accepted registration, and return the reply."""
        state = self._state
        welcome = make_welcome(state.spec, state.run_id, worker)
        # Other software has no use for it, and would sign it as one of a masked sum's terms.
        run_format = state.run_format if hello.client.startswith(OWN_CLIENT) else None
        welcome = welcome.model_copy(update={"run_format": run_format})
        for feature in self._features:
            if state.is_evaluator(hello.index):
                feature.on_evaluator_register(hello)
            else:
                welcome = feature.on_register(hello, welcome)
        return welcome

    def _carry_out_evictions(self, now: float) -> None:
        for evicted, reason in self._state.evictions:
            self.remove(evicted, Departure(reason), now)
        self._state.evictions.clear()

    def _remove_outvoted(self, fingerprint: str, now: float) -> None:
        """Remove the workers with another fingerprint. They will register again, and be refused."""
        for worker in list(self._state.members.registered()):
            if worker.fingerprint and worker.fingerprint != fingerprint:
                self.remove(worker, Departure(_OUTVOTED), now)

    def _end_if_labels_differ(self, worker: Worker, fingerprint: str) -> None:
        """Fail the job if two workers mean different things by their labels.

        There is no vote: the majority may be the sites that lack a class.
        """
        state = self._state
        difference = state.members.compare_labels(worker.index, fingerprint)
        if difference is None:
            return
        other_index, name = difference
        if name.endswith(ORDER_SUFFIX):
            problem = (
                f'the order of the keys in "{name.removesuffix(ORDER_SUFFIX)}", so their outputs '
                "may mean different things. Give the keys the same order everywhere; if your code "
                "doesn't depend on it, sort them before you pass them as agree"
            )
        else:
            problem = (
                f'"{name}", so their models cannot be averaged. Make the values equal: check their '
                "spelling, and if a worker lacks a class, give all workers the full list of classes"
            )
        message = (
            f"{state.display_name(other_index)} and {state.display_name(worker.index)} differ in "
            f"{problem}. Each worker has logged its value in a line with must_agree"
        )
        state.stop(EndRequest(EndReason.NON_RETRYABLE_EXIT, message))

    def _activate(self, worker: Worker) -> None:
        """Let a worker take part, and forget the failures of its predecessors."""
        self._state.given_up.pop(worker.index, None)
        self.departures.pop(worker.index, None)
        self.kinds[worker.index] = worker.kinds
        self._note_live(worker, worker.registration_kind)

    def _replace_process(self, worker: Worker, now: float, *, has_stalled: bool) -> None:
        """Note that a new process has taken the place of a worker's previous one."""
        state = self._state
        state.patience.note_new_process(worker.index, now)
        current = state.round
        if current is None or worker.index not in current.participants:
            return
        participant = current.participants[worker.index]
        participant.waited_for = False  # until `_rejoin_round` has seen it back in time

        # Stop counting on a stalled worker in this round, unless it has a checkpoint. Its task
        # would begin again, and may well hang at the same place.
        if has_stalled and not state.patience.has_checkpoint(worker.index, current.number):
            current.stalled.add(worker.index)
        # Withdraw the keys that the previous process offered for a masked sum: they died with it.
        has_offered = state.traits.offers_keys_first and worker.index in current.counted
        if has_offered and state.stage is Stage.OPEN:
            current.withdraw(worker.index)

    def _rejoin_round(self, worker: Worker, now: float) -> None:
        """Update the latest round for a participant that has registered again."""
        state = self._state
        if state.round is None or worker.index not in state.round.participants:
            return
        participant = state.round.participants[worker.index]

        # Give a site that has used up its tries another one if the round cannot do without it: the
        # site may have been repaired, and the round's deadline may be days away.
        is_site = worker.index in state.spec.workers.site_slots
        has_spare_workers = state.members.live_count > state.required
        is_needed = state.round_open and not has_spare_workers
        if participant.answered is Answered.EXHAUSTED and is_site and is_needed:
            participant.ask_again()

        is_in_time = state.patience.is_in_time(state.spec, worker.index, now)
        if is_in_time and worker.index not in state.round.stalled:
            participant.waited_for = True

    def _note_live(self, worker: Worker, kind: str) -> None:
        """Watch a worker for silence, and record that it is there."""
        heapq.heappush(self._timeouts, (worker.silence_deadline, worker.session))
        self._state.patience.note_live(worker)
        self._state.record(
            WorkerRegistered(
                worker=worker.name,
                attempt=worker.attempt,
                kind=kind,
                samples=worker.samples,
                client=worker.client,
            )
        )

    def hear_from(self, session: str, now: float, ticket: int | None = None) -> Worker | None:
        """Return the worker of a session and mark it as live.

        If there is none, answer the call that has this ticket with a fault.
        """
        state = self._state
        worker = state.members.find(session)
        if isinstance(worker, msg.Fault):
            if ticket is not None:
                state.answer(ticket, worker)
            return None
        # Record the sign of life, which also revives a worker that was lost.
        was_lost = state.members.hear(worker, now)
        if was_lost:
            self._note_live(worker, "reconnect")
        if worker.preparing:
            is_queued = state.queues.is_awaited(worker.index, now)
            state.patience.note_loading(state.spec, worker, now, is_queued=is_queued)
        state.rejoin.hear_from(worker)
        return worker

    def remove(self, worker: Worker, departure: Departure, now: float) -> None:
        """End the session of a worker."""
        self._release_polls(worker.session)
        self._state.members.remove(worker)
        self._note_left(worker, departure, now)

    def _note_left(self, worker: Worker, departure: Departure, now: float) -> None:
        self._state.rejoin.expected.discard(worker.index)
        self._state.patience.note_lost(worker.index, now)
        self.departures[worker.index] = departure
        self._state.record(WorkerLeft(worker=worker.name, reason=departure.to_wire()))

    def note_site(self, report: msg.ReportSite, now: float) -> None:
        """Record what a site says, if that has changed."""
        previous = self.site_reports.get(report.site, msg.ReportSite(report.site, reason=""))
        if report != previous:
            self._state.record(
                SiteReported(site=report.site, reason=report.reason, note=report.note)
            )
        self.site_reports[report.site] = report
        self._state.patience.withdrawn = {
            index
            for index, site in sites_by_slot(self._state.spec).items()
            if site.name in self.site_reports and self.site_reports[site.name].has_withdrawn
        }
        for index, site in sites_by_slot(self._state.spec).items():
            if site.name == report.site:
                self._note_queue(index, now, is_queued=report.is_queued)

    def _note_queue(self, index: int, now: float, *, is_queued: bool) -> None:
        """Keep a worker's time in a queue out of its pace, and out of the usual round."""
        state = self._state
        has_changed = state.queues.note(index, now, state.loss_grace_seconds, is_queued=is_queued)
        current = state.open_round
        if not has_changed or current is None:
            return
        state.patience.round_length.is_disturbed = True
        current.idle_extension_seconds = 0.0
        if index in current.participants:
            current.participants[index].was_queued = True

    def apply_spec(self, old: Spec, now: float) -> None:
        """Remove the workers for which the changed spec no longer has a slot."""
        members = self._state.members
        workers = self._state.spec.workers
        if workers.replicas != old.workers.replicas:
            for surplus in members.resize(workers.replicas):
                self._retire(surplus)

        # A site loses its slot if it is suspended or removed, or if its key is replaced.
        new_keys = workers.site_keys
        for index, old_key in old.workers.site_keys.items():
            worker = members.at(index)
            if worker is not None and new_keys.get(index) != old_key:
                self.remove(worker, Departure(SITE_REMOVED), now)

    def _retire(self, worker: Worker) -> None:
        """Tell a worker that was removed by scaling down to stop."""
        request = self.polls.take(worker.session, PollKind.ORDER)
        if request is not None:
            self._state.answer(request.ticket, RETIRE)
        self._release_polls(worker.session)
        self._state.record(WorkerLeft(worker=worker.name, reason=RETIRED))

    def next_timeout(self) -> float | None:
        """Return when the next silent worker counts as lost; None if no worker is live."""
        while self._timeouts:
            timeout, session = self._timeouts[0]
            worker = self._state.members.find(session)
            if isinstance(worker, msg.Fault) or not worker.live:
                # The worker has left, or is lost already.
                heapq.heappop(self._timeouts)
            elif worker.silence_deadline > timeout:
                # It has been heard from since this entry was made.
                heapq.heapreplace(self._timeouts, (worker.silence_deadline, session))
            else:
                return timeout
        return None

    def mark_silent_workers_lost(self, now: float) -> None:
        """Mark the workers that have been silent for too long as lost."""
        state = self._state
        while (timeout := self.next_timeout()) is not None and timeout <= now:
            # `next_timeout` has left the entry of a live worker at the top of the heap.
            _, session = heapq.heappop(self._timeouts)
            worker = state.members.find(session)
            assert isinstance(worker, Worker)
            state.members.lose(worker)
            self._release_polls(session)
            state.patience.note_lost(worker.index, now)
            if state.open_round is not None:
                state.open_round.lost += 1
            state.record(
                WorkerLost(
                    worker=worker.name,
                    attempt=worker.attempt,
                    silent_s=rounded(now - worker.last_heard),
                )
            )

    def _release_polls(self, session: str) -> None:
        """Answer the long polls of a session that ends."""
        self._state.trips.take_superseded(session)
        request = self.polls.take(session, PollKind.ORDER)
        if request is not None:
            self._state.answer(request.ticket, WAIT)
        heartbeat = self.polls.take(session, PollKind.HEARTBEAT)
        if heartbeat is not None:
            self._state.answer(heartbeat.ticket, SUPERSEDED)


def _screen_hello(features: Sequence[Feature], hello: Hello) -> msg.Fault | None:
    """Show a registration to all features, and return the fault that turns it away, if any."""
    verdicts = [feature.admit(hello) for feature in features]
    faults = [verdict for verdict in verdicts if verdict is not None]
    # A refusal comes before a request to wait, because waiting cannot undo it.
    for fault in faults:
        if fault.code is not FaultCode.BUSY:
            return fault
    return faults[0] if faults else None


def _redact_hello(features: Sequence[Feature], hello: Hello) -> Hello:
    for feature in features:
        hello = feature.redact_hello(hello)
    return hello
