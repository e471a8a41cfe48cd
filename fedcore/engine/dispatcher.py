"""Answer the workers' calls and route them to the current stage."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeAlias, assert_never

from fedcore._util.text import count
from fedcore.engine import messages as msg
from fedcore.engine.answers import (
    CompletedAnswer,
    DeclinedAnswer,
    DeferredAnswer,
    InvalidAnswer,
    StepAnswer,
    UploadedAnswer,
    classify,
)
from fedcore.engine.evaluators import Evaluators
from fedcore.engine.failures import Failure
from fedcore.engine.feature import allowed_samples, features_for, sample_bound
from fedcore.engine.final_tasks import FinalTasks
from fedcore.engine.initialization import Initialization
from fedcore.engine.long_polls import Parked, PollKind
from fedcore.engine.membership import MISSED_HEARTBEATS, heartbeat_seconds
from fedcore.engine.sessions import RETIRED, SUPERSEDED, Sessions
from fedcore.engine.startup import Startup
from fedcore.engine.state import FINAL_STAGES, EndRequest, GlobalModel, Stage, rounded
from fedcore.engine.training import TrainingRounds
from fedcore.metrics.pooling import find_problem
from fedcore.protocol.causes import Departure, DepartureCause
from fedcore.protocol.events import CheckpointWritten, RunFinished, TaskSuperseded
from fedcore.protocol.messages import HeartbeatReply, SubmitReply, TaskKind, TaskOrder
from fedcore.protocol.reasons import EXIT_CODE, SUCCESSES, EndReason, Phase, Rejection, Result

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from fedcore.engine.feature import Feature
    from fedcore.engine.membership import Worker
    from fedcore.engine.round_protocol import RoundProtocol
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import UpdateReport

_TrainingAnswer: TypeAlias = UploadedAnswer | DeferredAnswer | InvalidAnswer | DeclinedAnswer


class Dispatcher:
    """Runs one stage with the workers, then returns to BETWEEN.

    The `Engine` decides which stage comes next.

    The engine starts a stage with `Initialization.begin`, `TrainingRounds.open` or
    `FinalTasks.begin`, passes inputs to `handle`, and collects the effects with `run`.

    Parameters
    ----------
    state : SharedState
    protocol : RoundProtocol
    features : sequence of Feature
        The optional features. The protocol is appended to them.
    checkpoint : callable
        Takes a version, and returns the engine state to store with it.
    now : float
        Monotonic seconds.
    """

    def __init__(
        self,
        state: SharedState,
        protocol: RoundProtocol,
        features: Sequence[Feature],
        checkpoint: Callable[[int], dict[str, Any]],
        now: float,
    ) -> None:
        self._state = state
        self._now = now
        self._stopped: set[str] = set()
        """Sessions that have been told to stop."""
        self._shutdown_deadline: float | None = None
        self.protocol = protocol
        self.features = (*features, protocol)
        self.sessions = Sessions(state, protocol, self.features)
        self.startup = Startup(state, now)
        self.initialization = Initialization(state, checkpoint)
        self.evaluators = Evaluators(state, self.sessions, now)
        self.training = TrainingRounds(state, protocol, self.features, self.evaluators, checkpoint)
        self.final = FinalTasks(state, self.sessions, protocol, self.features)

    # -- inputs in, effects out --------------------------------------------------------------------

    def handle(self, event: msg.DispatcherInput, now: float) -> None:
        """Handle an input. Call `run` afterwards."""
        state = self._state
        match event:
            case msg.RegisterWorker():
                state.answer(event.ticket, self.sessions.register(event, now))
            case msg.RequestTask():
                self._request_task(event, now)
            case msg.Heartbeat():
                self._heartbeat(event, now)
            case msg.SignOfLife():
                self.sessions.caller(event.session, now)
            case msg.OfferUpload():
                self._offer_upload(event, now)
            case msg.RejectUpload():
                self._reject_upload(event, now)
            case msg.SubmitUpdate():
                self._submit(event, now)
            case msg.LeaveJob():
                self._leave(event, now)
            case msg.ReportSite():
                self.sessions.note_site(event)
            case msg.ModelCommitted():
                self._written(event)
            case msg.SumIsDurable():
                self.protocol.on_stored()
            case msg.CommitFailed():
                self._end(EndRequest(event.reason, event.message), now)
            case msg.GiveUpWorker():
                state.given_up[event.index] = event
            case msg.ReviveWorker():
                state.given_up.pop(event.index, None)
            case msg.Tick():
                pass
            case _:
                assert_never(event)

    def run(self, advance: Callable[[float], None], now: float) -> list[msg.Effect]:
        """Apply all consequences of the last input and of the time that has passed, and return the
        effects.

        ``advance`` is the engine's transition function. It makes at most one transition per call,
        and is called until the state settles.
        """
        state, self._now = self._state, now
        self._propagate(now)
        self.sessions.lose_silent(now)
        for _, kind, parked in self.sessions.polls.expired(now):
            state.answer(
                parked.ticket,
                TaskOrder(kind=TaskKind.WAIT)
                if kind is PollKind.TASK
                else self._continue_reply(now),
            )
        while state.stage is not Stage.ENDED:
            advance(now)
            if not self._propagate(now):
                break
        deadline = self._shutdown_deadline
        if deadline is not None and (
            now >= deadline
            or all(worker.session in self._stopped for worker in state.members.live())
        ):
            self._shutdown_deadline = None
            state.emit(msg.Shutdown())
        effects, state.effects = state.effects, []
        return effects

    def advance(self, now: float) -> None:
        """Advance the startup, the initialization or the round.

        The engine advances `final`, because it needs the result.
        """
        if self._state.stage is Stage.STARTING:
            self.startup.advance(now)
        elif self._state.stage is Stage.INIT:
            self.initialization.advance(now)
        elif self._state.round_open:
            self.training.advance(now)

    def next_deadline(self, *limits: float | None) -> float | None:
        """Return when the next `Tick` is needed, or None.

        ``limits`` are the times at which the engine would end the job.
        """
        times = [
            *self._stage_deadlines(limits),
            self.sessions.polls.next_expiry(),
            self.sessions.next_timeout(),
        ]
        return min((at for at in times if at is not None), default=None)

    def _stage_deadlines(self, limits: Sequence[float | None]) -> list[float | None]:
        state = self._state
        times: list[float | None] = []
        if state.stage is Stage.ENDED:
            times.append(self._shutdown_deadline)
        elif state.pending_end is None:
            # A pending end waits only for the global model that is being written.
            times += limits
            times += (
                [self.startup.deadline, self.startup.begins_at]
                if state.stage is Stage.STARTING
                else [state.deadline]
            )
            waits = [
                state.rejoin_until,
                *self.final.return_deadlines(),
                self.evaluators.awaited_until,
            ]
            if state.round_open and state.round is not None and state.round.grace_at is not None:
                waits.append(state.round.grace_at)
            times += [at for at in waits if at > self._now]
        return times

    def _propagate(self, now: float) -> bool:
        """React to a change of state: apply a pending end, and answer the affected long polls.

        Return whether there was a change.
        """
        state, polls = self._state, self.sessions.polls
        if not state.changed:
            return False
        if state.pending_end is not None and state.stage is not Stage.CLOSING:
            self._end(state.pending_end, now)
        state.changed = False
        for session, parked in polls.waiting(PollKind.HEARTBEAT):
            worker = state.members.find(session)
            if isinstance(worker, msg.Fault) or not self._keeps_task(worker, parked.round):
                polls.take(session, PollKind.HEARTBEAT)
                state.answer(parked.ticket, SUPERSEDED)
        for worker in state.members.live():
            self._serve(worker, now)
        return True

    def _written(self, event: msg.ModelCommitted) -> None:
        state = self._state
        if state.stage is Stage.ENDED:
            return
        # Offer a delta only for a model that this process aggregated: a crash may have damaged
        # earlier deltas.
        delta = None if state.closed is None else state.spec.download_compression
        state.model = GlobalModel(event.version, event.base, event.size_bytes, event.sha256, delta)
        self.training.record_closed()
        state.record(
            CheckpointWritten(
                version=event.version,
                duration_s=rounded(event.checkpoint_s),
                aggregation_s=rounded(event.aggregation_s),
                fsync_s=rounded(event.fsync_s),
                bytes=event.size_bytes,
                base=event.base,
            )
        )
        state.enter(Stage.BETWEEN)
        for feature in self.features:
            feature.on_written(event.saved)

    # -- orders and heartbeats ---------------------------------------------------------------------

    def _request_task(self, event: msg.RequestTask, now: float) -> None:
        state = self._state
        if state.members.retired(event.session) is not None:
            state.answer(event.ticket, TaskOrder(kind=TaskKind.STOP, reason=RETIRED))
            return
        worker = self.sessions.caller(event.session, now, event.ticket)
        if worker is None:
            return
        number = state.trips.take_superseded(worker.session)
        if number is not None and (trip := state.trips.complete(worker, number, now)) is not None:
            state.record(
                TaskSuperseded(
                    round=number,
                    worker=worker.name,
                    attempt=worker.attempt,
                    round_trip_s=rounded(trip),
                )
            )
        parked = Parked(
            event.ticket, _poll_end(worker, event.wait_seconds, now), with_answer=event.with_answer
        )
        previous = self.sessions.polls.park(event.session, PollKind.TASK, parked)
        if previous is not None:
            state.answer(previous.ticket, TaskOrder(kind=TaskKind.WAIT))
        self._serve(worker, now)

    def _serve(self, worker: Worker, now: float) -> None:
        """Answer a worker's long poll if there is an order for it."""
        parked = self.sessions.polls.get(worker.session, PollKind.TASK)
        if parked is None:
            return
        if (
            parked.with_answer
            and self._state.stage is Stage.FINISHING
            and worker.index in self.final.away
        ):
            self.sessions.polls.take(worker.session, PollKind.TASK)
            # If this response were lost, the worker would resend its evaluation, which would pass
            # for the answer to `finish`.
            self._state.answer(parked.ticket, TaskOrder(kind=TaskKind.WAIT))
            return
        if (order := self._send_order(worker, now)) is None:
            return
        if (
            order.work is not None
            and (stall_seconds := self._state.spec.task.stall_seconds) is not None
        ):
            order = order.model_copy(update={"stall_seconds": stall_seconds})
        for feature in features_for(self.features, self._state, worker.index):
            order = feature.on_order(worker, order)
        self.sessions.polls.take(worker.session, PollKind.TASK)
        self._state.answer(parked.ticket, order)

    def _send_order(self, worker: Worker, now: float) -> TaskOrder | None:
        state = self._state
        if state.end is not None:
            self._stopped.add(worker.session)
            return TaskOrder(kind=TaskKind.STOP, reason=str(state.end.reason))
        match None if worker.preparing else state.stage:
            case Stage.INIT:
                return self.initialization.order_for(worker, now)
            case Stage.OPEN:
                return (self.training if worker.trains else self.evaluators).send_order(worker, now)
            case Stage.SUMMING:
                return self.protocol.order_for(worker.index)
            case Stage.EVALUATING | Stage.FINISHING:
                return self.final.send_order(worker, now)
            case _:
                return None

    def _heartbeat(self, event: msg.Heartbeat, now: float) -> None:
        state = self._state
        if state.members.retired(event.session) is not None:
            state.answer(event.ticket, SUPERSEDED)
            return
        worker = self.sessions.caller(event.session, now, event.ticket)
        if worker is None:
            return
        if not self._keeps_task(worker, event.round):
            state.answer(event.ticket, SUPERSEDED)
            return
        self.training.note_progress(worker, event.done, now)
        parked = Parked(event.ticket, _poll_end(worker, event.wait_seconds, now), event.round)
        previous = self.sessions.polls.park(event.session, PollKind.HEARTBEAT, parked)
        if previous is not None:
            state.answer(previous.ticket, self._continue_reply(now))

    def _keeps_task(self, worker: Worker, round_number: int) -> bool:
        """Return whether the result of a worker's task can still be used.

        If not, the caller tells the worker to abandon it.
        """
        if any(
            part.expects(worker, round_number)
            for part in (self.initialization, self.training if worker.trains else self.evaluators)
        ):
            return True
        if self._state.stage in {Stage.CLOSING, Stage.BETWEEN, Stage.OPEN}:
            self._state.trips.supersede(worker, round_number)
        return self.final.is_for(round_number) and self.final.expects(worker)

    def _continue_reply(self, now: float) -> HeartbeatReply:
        return HeartbeatReply(superseded=False, deadline_seconds=self._state.remaining_seconds(now))

    # -- uploads and answers -----------------------------------------------------------------------

    def _offer_upload(self, event: msg.OfferUpload, now: float) -> None:
        worker = self.sessions.caller(event.session, now, event.ticket)
        if worker is None:
            return
        verdict, reason = self._judge(worker, event.round, event.base, None, upload=True), ""
        if verdict is not Result.ACCEPTED:
            self._state.record_update(worker, event.round, verdict, now)
            reason = self.training.explain(worker, verdict)
        self._state.answer(event.ticket, msg.UploadAnswer(str(verdict), reason))

    def _judge(
        self,
        worker: Worker,
        round_number: int,
        base: str,
        report: UpdateReport | None,
        *,
        upload: bool,
    ) -> Result:
        # The initial weights bypass the round protocol.
        if self.initialization.expects(worker, round_number):
            return Result.ACCEPTED if report is None or report.sum is None else Result.STALE
        return (
            self.training.judge(worker, round_number, base, report, upload=upload)
            if worker.trains
            else Result.STALE
        )

    def _reject_upload(self, event: msg.RejectUpload, now: float) -> None:
        worker = self.sessions.caller(event.session, now)
        if worker is None:
            return
        self._reject(
            worker, event.round, InvalidAnswer(event.reason, event.detail), now, event.size_bytes
        )
        if self.initialization.expects(worker, event.round):
            self.initialization.reject(worker, event.reason, event.detail)

    def _submit(self, event: msg.SubmitUpdate, now: float) -> None:
        worker, report = self.sessions.caller(event.session, now, event.ticket), event.report
        if worker is None:
            self._discard(report)
            return
        if not worker.trains:
            self._state.answer(event.ticket, self._submit_test(worker, event))
            return
        report = self.protocol.redact_report(report)
        event = replace(event, report=report)
        if report.rejection is None and (violation := self.protocol.verify(worker, report)):
            event = replace(event, rejection=Rejection.HEADER, detail=violation)
        for feature in self.features:
            feature.on_report(worker, event.round, report)
        match answer := classify(event):
            case StepAnswer():
                reply = self._submit_step(worker, answer, event)
            case CompletedAnswer():
                reply = self.final.accept(worker, answer, report)
            case DeferredAnswer() if self.final.is_for(event.round, report.base):
                reply = self.final.accept(worker, answer, report)
            case DeclinedAnswer() if self.final.is_for(event.round):
                # Match by round, not by base: an aborted round has the same base.
                self._discard(report)
                reply = self.final.accept(worker, answer, report)
            case _:
                reply = self._submit_update(worker, answer, event, now)
        self._state.answer(event.ticket, reply)

    def _submit_test(self, worker: Worker, event: msg.SubmitUpdate) -> SubmitReply:
        """Handle the answer of a worker that only evaluates."""
        report = event.report
        self._discard(report)
        if not self.final.is_for(event.round):
            return self.evaluators.accept(worker, event.round, report)
        return self.final.accept(
            worker,
            DeclinedAnswer(report.declined) if report.declined else CompletedAnswer(),
            report,
        )

    def _submit_step(
        self, worker: Worker, answer: StepAnswer, event: msg.SubmitUpdate
    ) -> SubmitReply:
        if event.rejection is not None:
            return SubmitReply(result=str(Result.REJECTED), reason=event.detail)
        if (
            self._state.stage not in {Stage.SUMMING, Stage.EVALUATING}
            or event.round != self._state.current_round
        ):
            return SubmitReply(result=str(Result.STALE))
        self.protocol.accept_step(worker.index, answer.content)
        return SubmitReply(result=str(Result.ACCEPTED))

    def _submit_update(
        self, worker: Worker, answer: _TrainingAnswer, event: msg.SubmitUpdate, now: float
    ) -> SubmitReply:
        """Handle the answer to an init or train order."""
        report, initial, declined = (
            event.report,
            self._state.stage is Stage.INIT,
            isinstance(answer, DeclinedAnswer),
        )
        verdict = self._judge(
            worker, event.round, report.base, report, upload=bool(report.upload) and not declined
        )
        if verdict is not Result.ACCEPTED:
            self._discard(report)
            if not declined:
                self._state.record_update(
                    worker, event.round, verdict, now, size_bytes=event.size_bytes, report=report
                )
            return SubmitReply(result=str(verdict), reason=self.training.explain(worker, verdict))
        if isinstance(answer, DeclinedAnswer):
            self._discard(report)
            if initial:
                self.initialization.decline(worker)
            else:
                self.training.decline(worker, answer.reason)
            return SubmitReply(result=str(Result.ACCEPTED), reason="declined")
        invalid = (
            answer if isinstance(answer, InvalidAnswer) else self._check_content(worker, event)
        )
        if invalid is not None:
            self._discard(report)
            self._reject(worker, event.round, invalid, now, event.size_bytes, report)
            return SubmitReply(
                result=str(Result.REJECTED),
                reason=f"{invalid.reason}: {invalid.detail}".rstrip(": "),
            )
        if initial:
            self.initialization.adopt(report.upload)
        else:
            self.training.accept(worker, event, now)
        return SubmitReply(result=str(Result.ACCEPTED))

    def _check_content(self, worker: Worker, event: msg.SubmitUpdate) -> InvalidAnswer | None:
        bound = sample_bound(self._state.spec, worker)
        if event.round and event.report.samples not in allowed_samples(
            self.features, event.report, bound
        ):
            return InvalidAnswer(Rejection.SAMPLES, "")
        return (
            InvalidAnswer(Rejection.METRICS, problem)
            if (problem := find_problem(event.report))
            else None
        )

    def _reject(
        self,
        worker: Worker,
        round_number: int,
        invalid: InvalidAnswer,
        now: float,
        size_bytes: int,
        report: UpdateReport | None = None,
    ) -> None:
        self._state.record_update(
            worker,
            round_number,
            Result.REJECTED,
            now,
            size_bytes=size_bytes,
            report=report,
            reason=invalid.reason,
            detail=invalid.detail,
        )
        if self.training.reject(worker, round_number):
            self._note_failure(worker, Failure.of_update(invalid.reason, invalid.detail))

    def _discard(self, report: UpdateReport) -> None:
        if report.upload:
            self._state.emit(msg.DiscardUpload(report.upload))

    # -- failures, and the end ---------------------------------------------------------------------

    def _leave(self, event: msg.LeaveJob, now: float) -> None:
        worker = self.sessions.caller(event.session, now, event.ticket)
        if worker is None:
            return
        self.sessions.remove(worker, event.departure.to_wire(), now)
        self._state.answer(event.ticket, msg.Empty())
        # Never give up on a site: its operator may repair it at any time.
        if worker.index in self._state.spec.workers.site_slots:
            return
        match event.departure:
            case Departure(DepartureCause.INVALID, [_, *_]):  # a retry would fail too
                message = f"{worker.name} cannot take part: {event.departure.detail}"
                self._state.given_up[worker.index] = msg.GiveUpWorker(
                    worker.index, message, EndReason.NON_RETRYABLE_EXIT
                )
            case Departure(DepartureCause.CRASHED, [_, *_]) if worker.trains:
                self._note_failure(worker, Failure.of_task(event.departure.detail))

    def _note_failure(self, worker: Worker, failure: Failure) -> None:
        """End the job if so many workers have failed in the same way that it cannot succeed."""
        state, replicas = self._state, self._state.spec.workers.trainers
        state.failures.add(worker.index, failure)
        alike = state.failures.alike(failure)
        # A task that succeeded in an earlier round may succeed again after a restart. A rejected
        # update gets no such benefit of the doubt, because a retry starts from the same weights and
        # seed.
        has_worked = self.protocol.has_updates() or (
            failure.reason is EndReason.TASK_FAILED and bool(state.version)
        )
        # A site can repair its data.
        tolerated = replicas - (
            1 if worker.index in state.spec.workers.site_slots else state.required
        )
        if (
            state.end is None
            and not has_worked
            and alike > tolerated
            and state.failures.is_repeated(failure)
        ):
            state.stop(failure.reason, failure.describe(alike, replicas))

    def check_limits(self, now: float) -> EndRequest | None:
        """Return an end request if the job did not start in time, or has permanently lost workers
        that it needs.

        Otherwise return None.
        """
        state, replicas, gone = self._state, self._state.spec.workers.trainers, self._state.gone
        if state.pending_end is not None or state.stage in FINAL_STAGES:
            return None
        if (
            state.stage is Stage.STARTING
            and (ending := self.startup.check_deadline(now)) is not None
        ):
            return ending
        if (ending := self.evaluators.check_limits()) is not None:
            return ending
        if (
            not gone
            or self.protocol.count_usable(set(range(replicas)) - {worker.index for worker in gone})
            >= state.required
        ):
            return None
        needed = count(state.required, "is required", "are required")
        if replicas - len(gone) >= state.required:
            needed = self.protocol.requirement
        return EndRequest(
            gone[-1].reason,
            (
                f"{len(gone)} of {count(replicas, 'worker has', 'workers have')} failed "
                f"permanently, but {needed}: {gone[-1].message}"
            ),
        )

    def _end(self, ending: EndRequest, now: float) -> None:
        state = self._state
        state.pending_end = None
        if state.stage is Stage.ENDED:
            return
        if state.round_open:
            self.training.record_aborted(now)
        end = msg.JobEnd(
            Phase.SUCCEEDED if ending.reason in SUCCESSES else Phase.FAILED,
            *ending,
            EXIT_CODE[ending.reason],
        )
        finished = RunFinished(
            phase=end.phase, reason=str(end.reason), message=end.message, exit_code=end.exit_code
        )
        state.record(
            finished.model_copy(update={"undelivered": state.undelivered})
            if state.undelivered
            else finished
        )
        state.enter(Stage.ENDED)
        state.end = end
        state.emit(end)
        self._shutdown_deadline = now + MISSED_HEARTBEATS * heartbeat_seconds(
            state.spec.workers.replicas
        )


def _poll_end(worker: Worker, wait_seconds: float, now: float) -> float:
    """Return the deadline of a long poll.

    It is capped at one heartbeat interval, so that a waiting worker never counts as lost.
    """
    return now + min(max(wait_seconds, 0.0), worker.interval)
