"""Handle workers that join, leave or fall silent, and record the events.

The rules are in `fedcore.engine.membership`.
"""

from __future__ import annotations

import heapq
from typing import TYPE_CHECKING

from fedcore.engine import messages as msg
from fedcore.engine.feature import features_for
from fedcore.engine.long_polls import PollKind, Polls
from fedcore.engine.membership import Worker
from fedcore.engine.round import Answered
from fedcore.engine.state import rounded
from fedcore.engine.welcome import make_welcome
from fedcore.protocol.events import SiteReported, WorkerLeft, WorkerLost, WorkerRegistered
from fedcore.protocol.messages import FaultCode, HeartbeatReply, TaskKind, TaskOrder

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.engine.feature import Feature
    from fedcore.engine.round_protocol import RoundProtocol
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import Welcome
    from fedcore.spec import Spec

RETIRED = "Retired"
"""Reason in the stop order of a worker that was removed by scaling down."""
SITE_REMOVED = "its site is suspended, or was removed from the job"
"""Reason in `WorkerLeft` if the worker's site has lost its slot."""
STALLED = "stalled"
"""Prefix of the reason in `WorkerLeft` if the worker was restarted because its task made no
progress."""
SUPERSEDED = HeartbeatReply(superseded=True, deadline_seconds=0.0)


class Sessions:
    """The sessions of the workers, and their long polls."""

    def __init__(
        self, state: SharedState, protocol: RoundProtocol, features: Sequence[Feature]
    ) -> None:
        self._state = state
        self._protocol = protocol
        self._features = features
        self._timeouts: list[tuple[float, str]] = []
        self.polls = Polls()
        self.lost_at: dict[int, float] = {}
        """When each worker last left or was lost, by index. A restart of the coordinator counts as
        losing all workers."""
        self.left: dict[int, str] = {}
        """Why each worker left, by index. An entry is removed when the worker returns."""
        self.site_reports: dict[str, msg.ReportSite] = {}
        """What each site has last said, by name."""
        self.can_finish = False
        """Whether the task implements ``finish``. False until a worker with that method has
        registered."""

    def register(self, event: msg.RegisterWorker, now: float) -> Welcome | msg.Fault:
        """Admit or refuse a worker, and return the reply."""
        state = self._state
        if state.end is not None:
            return msg.Fault(FaultCode.FINISHED, str(state.end.reason))
        features = features_for(self._features, state, event.hello.index)
        if faults := [
            fault
            for feature in features
            if (fault := feature.check_worker(event.hello)) is not None
        ]:
            # Waiting cannot undo a refusal.
            return next((fault for fault in faults if fault.code is not FaultCode.BUSY), faults[0])
        hello = (
            event.hello
            if state.is_evaluator(event.hello.index)
            else self._protocol.redact_hello(event.hello)
        )
        decided = state.members.register(hello, event.session, now)
        if isinstance(decided, msg.Fault):
            return decided
        worker = decided.worker
        if decided.displaced:
            self._release(decided.displaced)
        # Remove earlier workers whose fingerprint is now outvoted. They will register again, and be
        # refused.
        for other in [
            w
            for w in state.members.registered()
            if worker.fingerprint and w.fingerprint not in {"", worker.fingerprint}
        ]:
            self.remove(other, "its fingerprint differs from that of most workers", now)
        if hello.stalled:
            self._note_left(worker, f"{STALLED}: {hello.stalled}, and is being restarted", now)
        if not worker.preparing:
            self._admit(worker, decided.kind, has_stalled=bool(hello.stalled))
        welcome = make_welcome(state.spec, state.run_id, worker)
        for feature in features:
            welcome = feature.on_register(hello, welcome)
            for other, reason in feature.evictions():
                self.remove(other, reason, now)
        return welcome

    def _admit(self, worker: Worker, kind: str, *, has_stalled: bool) -> None:
        state = self._state
        heapq.heappush(self._timeouts, (worker.silent_at, worker.session))
        state.given_up.pop(worker.index, None)
        self.left.pop(worker.index, None)
        self.can_finish |= TaskKind.FINISH in worker.kinds
        participant = (
            state.round.participants.get(worker.index)
            if state.round is not None and state.round_open
            else None
        )
        is_needed = (
            worker.index in state.spec.workers.site_slots
            and state.members.live_count <= state.required
        )
        if participant is not None and participant.answered is Answered.EXHAUSTED and is_needed:
            # The site may have been repaired, and the deadline may be days away.
            participant.ask_again()
        starts_over = has_stalled or kind != "reconnect"
        if starts_over and state.round is not None and worker.index in state.round.participants:
            state.round.participants[worker.index].waited_for = False
        state.record(
            WorkerRegistered(
                worker=worker.name, attempt=worker.attempt, kind=kind, samples=worker.samples
            )
        )

    def caller(self, session: str, now: float, ticket: int | None = None) -> Worker | None:
        """Return the worker of a session and mark it as live.

        If there is none, answer the call with a fault.
        """
        state = self._state
        found = state.members.find(session)
        if isinstance(found, msg.Fault):
            if ticket is not None:
                state.answer(ticket, found)
            return None
        if state.members.hear(found, now):
            heapq.heappush(self._timeouts, (found.silent_at, session))
            state.record(
                WorkerRegistered(
                    worker=found.name,
                    attempt=found.attempt,
                    kind="reconnect",
                    samples=found.samples,
                )
            )
        return found

    def remove(self, worker: Worker, reason: str, now: float) -> None:
        """End the session of a worker."""
        self._release(worker.session)
        self._state.members.remove(worker)
        self._note_left(worker, reason, now)

    def _note_left(self, worker: Worker, reason: str, now: float) -> None:
        self.lost_at[worker.index], self.left[worker.index] = now, reason
        self._state.record(WorkerLeft(worker=worker.name, reason=reason))

    def note_site(self, report: msg.ReportSite) -> None:
        """Record what a site says, if that has changed."""
        if report != self.site_reports.get(report.site, msg.ReportSite(report.site, "")):
            self._state.record(
                SiteReported(site=report.site, reason=report.reason, note=report.note)
            )
        self.site_reports[report.site] = report

    def apply_spec(self, old: Spec, now: float) -> None:
        """Remove the workers for which the changed spec no longer has a slot."""
        state, workers = self._state, self._state.spec.workers
        if workers.replicas != old.workers.replicas:
            for worker in state.members.resize(workers.replicas):
                parked = self.polls.take(worker.session, PollKind.TASK)
                if parked is not None:
                    state.answer(parked.ticket, TaskOrder(kind=TaskKind.STOP, reason=RETIRED))
                self._release(worker.session)
                state.record(WorkerLeft(worker=worker.name, reason=RETIRED))
        keys = workers.site_keys
        for index, key in old.workers.site_keys.items():
            guest = state.members.at(index)
            if guest is not None and keys.get(index) != key:
                self.remove(guest, SITE_REMOVED, now)

    def next_timeout(self) -> float | None:
        """Return the earliest time at which a silent worker counts as lost; None if no worker is
        live.
        """
        while self._timeouts:
            at, session = self._timeouts[0]
            worker = self._state.members.find(session)
            if isinstance(worker, msg.Fault) or not worker.live:
                heapq.heappop(self._timeouts)
            elif worker.silent_at > at:
                heapq.heapreplace(self._timeouts, (worker.silent_at, session))
            else:
                return at
        return None

    def lose_silent(self, now: float) -> None:
        """Mark the workers that have been silent for too long as lost."""
        state = self._state
        while (at := self.next_timeout()) is not None and at <= now:
            _, session = heapq.heappop(self._timeouts)
            worker = state.members.find(session)
            assert isinstance(worker, Worker)
            state.members.lose(worker)
            self._release(session)
            self.lost_at[worker.index] = now
            if state.round is not None and state.round_open:
                state.round.lost += 1
            state.record(
                WorkerLost(
                    worker=worker.name,
                    attempt=worker.attempt,
                    silent_s=rounded(now - worker.last_heard),
                )
            )

    def _release(self, session: str) -> None:
        """Answer the long polls of a session that ends."""
        self._state.trips.take_superseded(session)
        task, heartbeat = (
            self.polls.take(session, PollKind.TASK),
            self.polls.take(session, PollKind.HEARTBEAT),
        )
        if task is not None:
            self._state.answer(task.ticket, TaskOrder(kind=TaskKind.WAIT))
        if heartbeat is not None:
            self._state.answer(heartbeat.ticket, SUPERSEDED)
