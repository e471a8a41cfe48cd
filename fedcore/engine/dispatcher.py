"""Answer the workers' calls and route them to the current stage."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, assert_never

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.absentees import awaited_absentees
from fedcore.engine.evaluators import Evaluators
from fedcore.engine.feature import features_for
from fedcore.engine.final_orders import FinalOrders
from fedcore.engine.hopeless_jobs import check_given_up, note_departure, with_root_cause
from fedcore.engine.initialization import Initialization
from fedcore.engine.long_polls import HeldCall, PollKind
from fedcore.engine.membership import silence_seconds
from fedcore.engine.patience import MAX_SECONDS
from fedcore.engine.sessions import RETIRE, SUPERSEDED, WAIT, Sessions
from fedcore.engine.startup import Startup
from fedcore.engine.state import FINAL_STAGES, EndRequest, GlobalModel, Stage, rounded
from fedcore.engine.submissions import Submissions
from fedcore.engine.training import TrainingRounds
from fedcore.protocol.causes import Departure
from fedcore.protocol.events import CheckpointWritten, RunFinished, TaskSuperseded
from fedcore.protocol.messages import HeartbeatReply, Order, OrderKind
from fedcore.protocol.reasons import EXIT_CODE, SUCCESSES, Phase

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from fedcore.engine.feature import Feature
    from fedcore.engine.membership import Worker
    from fedcore.engine.round_protocol import RoundProtocol
    from fedcore.engine.state import SharedState

_BUSY_SECONDS = 3600.0
"""By default, a task gets at least this long to create the first model, or to use the last one."""


class Dispatcher:
    """Runs one stage with the workers, then returns to BETWEEN.

    The `Engine` decides which stage comes next. It starts a stage with `Initialization.begin`,
    `TrainingRounds.open` or `FinalOrders.begin`, passes inputs to `handle`, and collects the
    effects with `run`.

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
        """Create the parts that run the stages. The protocol also acts as the last feature."""
        self._state = state
        self._now = now
        self._stopped_sessions: set[str] = set()
        """Sessions that have been told to stop."""
        self._shutdown_deadline: float | None = None
        self.protocol = protocol
        self.features = (*features, protocol)
        self.sessions = Sessions(state, self.features)
        self.startup = Startup(state, now)
        self.initialization = Initialization(state, checkpoint)
        self.evaluators = Evaluators(state)
        self.training = TrainingRounds(state, protocol, self.features, self.evaluators, checkpoint)
        self.final = FinalOrders(state, self.sessions, protocol, self.features)
        self._submissions = Submissions(
            state,
            protocol,
            self.features,
            initialization=self.initialization,
            training=self.training,
            evaluators=self.evaluators,
            final=self.final,
        )

    # -- inputs in, effects out --------------------------------------------------------------------

    def handle(self, event: msg.DispatcherInput, now: float) -> None:  # noqa: C901, PLR0912 - a table of inputs
        """Handle an input. Call `run` afterwards."""
        state = self._state
        match event:
            case msg.RegisterWorker():
                state.answer(event.ticket, self.sessions.register(event, now))
            case msg.RequestOrder():
                self._request_order(event, now)
            case msg.Heartbeat():
                self._heartbeat(event, now)
            case msg.AskSum():
                self._ask_sum(event, now)
            case msg.SignOfLife():
                self._note_sign_of_life(event, now)
            case msg.OfferUpload():
                self._offer_upload(event, now)
            case msg.RejectUpload():
                self._reject_upload(event, now)
            case msg.SubmitUpdate():
                self._submit(event, now)
            case msg.LeaveJob():
                self._leave(event, now)
            case msg.ReportSite():
                self.sessions.note_site(event, now)
            case msg.ModelCommitted():
                self._on_model_committed(event)
            case msg.SumIsDurable():
                if state.exchange is not None:
                    state.exchange.on_durable()
            case msg.CommitFailed():
                self._end(EndRequest(event.reason, event.message), now)
            case msg.GiveUpWorker():
                state.given_up[event.index] = event
            case msg.ReviveWorker():
                state.given_up.pop(event.index, None)
            case msg.RefuseEarlierAttempts():
                self._refuse_earlier_attempts(event, now)
            case msg.Tick():
                pass
            case _:
                assert_never(event)

    def run(self, advance: Callable[[float], None], now: float) -> list[msg.Effect]:
        """Apply all consequences of the last input and of the passed time, and return the effects.

        ``advance`` is the engine's transition function. It makes at most one transition per call,
        and is called until the state settles.
        """
        state = self._state
        self._now = now

        # Apply the consequences of the input first, so that a deadline that passed while the input
        # was queued does not make its worker late.
        self._propagate_change(now)
        self.sessions.mark_silent_workers_lost(now)
        self._answer_expired_polls(now)

        while state.stage is not Stage.ENDED:
            advance(now)
            if not state.changed:
                break
            self._propagate_change(now)
        self._shut_down_if_due(now)

        # Hand the collected effects to the caller, and start a new list for the next input.
        effects = state.effects
        state.effects = []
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

    def next_deadline(self, job_limits: Sequence[float | None]) -> float | None:
        """Return when the next `Tick` is needed, or None.

        ``job_limits`` are the times at which the engine would end the job.
        """
        times = [self.sessions.polls.next_expiry(), self.sessions.next_timeout()]
        if self._state.stage is Stage.ENDED:
            times.append(self._shutdown_deadline)
        # A pending end waits only for the global model that is being written.
        elif self._state.pending_end is None:
            times += job_limits
            times += self._stage_deadlines()
        return min((time for time in times if time is not None), default=None)

    def _stage_deadlines(self) -> list[float | None]:
        """Return the times at which the current stage may move on without any input."""
        state = self._state
        if state.stage is Stage.STARTING:
            deadlines = [self.startup.deadline, self.startup.begins_at]
        else:
            deadlines = [state.deadline]

        waits = [state.rejoin.until, self.evaluators.awaited_until]
        waits += self.final.return_deadlines()
        waits += awaited_absentees(state, self._now).values()
        if state.open_round is not None and state.open_round.grace_ends_at is not None:
            waits.append(state.open_round.grace_ends_at)
        # The times in `waits` stay set after they have passed, so only future ones may cause a
        # tick.
        return deadlines + [until for until in waits if until > self._now]

    def _propagate_change(self, now: float) -> None:
        """If the state has changed, apply a pending end, and answer the affected long polls."""
        state = self._state
        polls = self.sessions.polls
        if not state.changed:
            return
        # While a global model is being written, the end waits, so that its round is not lost.
        if state.pending_end is not None and state.stage is not Stage.CLOSING:
            self._end(state.pending_end, now)
        state.changed = False

        # Stop the workers whose orders are no longer needed, and tell the others of a time limit.
        for session, call in polls.waiting(PollKind.HEARTBEAT):
            worker = state.members.find(session)
            if isinstance(worker, msg.Fault) or not self._keep_or_supersede(worker, call.round):
                polls.take(session, PollKind.HEARTBEAT)  # removes the poll
                state.answer(call.ticket, SUPERSEDED)
            elif self.training.has_new_limit(worker):
                polls.take(session, PollKind.HEARTBEAT)
                state.answer(call.ticket, self._continue_reply(worker, now))

        # Send orders to the workers that are waiting for one.
        for worker in state.members.live():
            self._answer_order_poll(worker, now)

    def _answer_expired_polls(self, now: float) -> None:
        for session, kind, call in self.sessions.polls.take_expired(now):
            worker = self._state.members.find(session)
            if kind is PollKind.ORDER:
                self._state.answer(call.ticket, WAIT)
            elif isinstance(worker, msg.Fault):
                self._state.answer(call.ticket, SUPERSEDED)
            else:
                self._state.answer(call.ticket, self._continue_reply(worker, now))

    def _on_model_committed(self, committed: msg.ModelCommitted) -> None:
        """Make a model that is on disk the current global model."""
        state = self._state
        if state.stage is Stage.ENDED:
            return
        # Offer a delta (the difference from the previous model) only if this process has closed the
        # round itself: a crash may have damaged the deltas of earlier processes.
        has_closed_round = state.closed is not None
        state.model = GlobalModel(
            committed.version,
            committed.base,
            committed.size_bytes,
            committed.sha256,
            has_delta=state.spec.compresses_downloads and has_closed_round,
        )
        self.training.record_closed()
        state.record(
            CheckpointWritten(
                version=committed.version,
                duration_s=rounded(committed.checkpoint_s),
                aggregation_s=rounded(committed.aggregation_s),
                fsync_s=rounded(committed.fsync_s),
                bytes=committed.size_bytes,
                base=committed.base,
            )
        )
        state.enter(Stage.BETWEEN)
        for feature in self.features:
            feature.on_committed(committed.saved)

    # -- orders and heartbeats ---------------------------------------------------------------------

    def _request_order(self, request: msg.RequestOrder, now: float) -> None:
        """Hold a worker's request for an order as a long poll, and answer it if there is one."""
        state = self._state
        if state.members.retired(request.session) is not None:
            state.answer(request.ticket, RETIRE)
            return
        worker = self.sessions.hear_from(request.session, now, request.ticket)
        if worker is None:
            return
        self._record_abandoned_order(worker, now)

        until = _poll_end(worker, request.wait_seconds, now)
        call = HeldCall(request.ticket, until, with_answer=request.with_answer)
        replaced = self.sessions.polls.hold(request.session, PollKind.ORDER, call)
        if replaced is not None:
            state.answer(replaced.ticket, WAIT)
        self._answer_order_poll(worker, now)

    def _record_abandoned_order(self, worker: Worker, now: float) -> None:
        """Record the round trip of an order that the worker was told to abandon, if any."""
        trips = self._state.trips
        round_number = trips.take_superseded(worker.session)
        if round_number is None:
            return
        trip_seconds = trips.complete(worker, round_number, now)
        if trip_seconds is None:
            return
        self._state.record(
            TaskSuperseded(
                round=round_number,
                worker=worker.name,
                attempt=worker.attempt,
                round_trip_s=rounded(trip_seconds),
            )
        )

    def _answer_order_poll(self, worker: Worker, now: float) -> None:
        """Answer a worker's pending request for an order, if there is one to give."""
        state = self._state
        call = self.sessions.polls.get(worker.session, PollKind.ORDER)
        if call is None:
            return
        # `with_answer` means that the worker has asked for an order in the same request as its
        # report. Do not attach a `finish` order to that response: if the response were lost, the
        # worker would resend its evaluation, which would pass for the answer to `finish`.
        if call.with_answer and self._has_yet_to_finish(worker):
            order = WAIT
        else:
            next_order = self._issue_order(worker, now)
            if next_order is None:
                return
            order = self._extend_order(worker, next_order)
        self.sessions.polls.take(worker.session, PollKind.ORDER)  # removes the poll
        state.answer(call.ticket, order)

    def _has_yet_to_finish(self, worker: Worker) -> bool:
        return self._state.stage is Stage.FINISHING and worker.index in self.final.owing

    def _issue_order(self, worker: Worker, now: float) -> Order | None:
        """Return the current stage's order for a worker, which then counts as sent, or None."""
        state = self._state
        if state.end is not None:
            self._stopped_sessions.add(worker.session)
            return Order(kind=OrderKind.STOP, reason=str(state.end.reason))
        if worker.preparing:  # it is still loading its data
            return None
        match state.stage:
            case Stage.INIT:
                return self.initialization.order_for(worker, now)
            case Stage.OPEN if worker.trains:
                return self.training.send_order(worker, now)
            case Stage.OPEN:
                return self.evaluators.order_for(worker, now)
            case Stage.SUMMING if state.exchange is not None:
                return state.exchange.order_for(worker.index)
            case Stage.EVALUATING | Stage.FINISHING:
                return self.final.send_order(worker, now)
            case _:
                return None

    def _extend_order(self, worker: Worker, order: Order) -> Order:
        """Add the job's settings for stalls and checkpoints, and what the features have to say."""
        task = self._state.spec.task
        if order.work is not None and task.stall_seconds is not None:
            order = order.model_copy(update={"stall_seconds": task.stall_seconds})
        if order.kind is OrderKind.TRAIN and task.checkpoint_seconds is not None:
            order = order.model_copy(update={"checkpoint_seconds": task.checkpoint_seconds})
        for feature in features_for(self.features, self._state, worker.index):
            order = feature.on_order(worker, order)
        return order

    def _heartbeat(self, heartbeat: msg.Heartbeat, now: float) -> None:
        """Note a worker's progress, and tell it at once if its order is no longer needed."""
        state = self._state
        is_removed_by_scaling = state.members.retired(heartbeat.session) is not None
        if is_removed_by_scaling:
            state.answer(heartbeat.ticket, SUPERSEDED)
            return
        worker = self.sessions.hear_from(heartbeat.session, now, heartbeat.ticket)
        if worker is None:  # `hear_from` has answered the call with a fault
            return
        if not self._keep_or_supersede(worker, heartbeat.round):
            state.answer(heartbeat.ticket, SUPERSEDED)
            return
        self.training.note_progress(worker, heartbeat.done, heartbeat.saved, now)
        self._extend_stage(worker, now, is_transfer=False)
        if self.training.has_new_limit(worker):
            state.answer(heartbeat.ticket, self._continue_reply(worker, now))
            return

        # Hold the reply, so that the worker learns at once if its order is no longer needed.
        until = _poll_end(worker, heartbeat.wait_seconds, now)
        call = HeldCall(heartbeat.ticket, until, heartbeat.round)
        replaced = self.sessions.polls.hold(heartbeat.session, PollKind.HEARTBEAT, call)
        if replaced is not None:
            state.answer(replaced.ticket, self._continue_reply(worker, now))

    def _keep_or_supersede(self, worker: Worker, round_number: int) -> bool:
        """Return whether a worker's order is still needed; if not, the caller has it abandoned.

        While training goes on, an order that is not needed is also marked as superseded.
        """
        if self.initialization.expects(worker, round_number):
            return True
        if worker.trains and self.training.expects(worker, round_number):
            return True
        if not worker.trains and self.evaluators.expects(worker, round_number):
            return True
        # No training round needs the order. Mark it as superseded, so that its round trip is
        # recorded when the worker asks for its next order.
        if self._state.stage in {Stage.CLOSING, Stage.BETWEEN, Stage.OPEN}:
            self._state.trips.supersede(worker, round_number)
        return self.final.is_for(round_number) and self.final.expects(worker)

    def _continue_reply(self, worker: Worker, now: float) -> HeartbeatReply:
        return HeartbeatReply(
            superseded=False,
            deadline_seconds=self._state.remaining_seconds(now),
            train_limit_seconds=self.training.send_limit(worker),
        )

    def _ask_sum(self, call: msg.AskSum, now: float) -> None:
        worker = self.sessions.hear_from(call.session, now, call.ticket)
        if worker is not None:
            replies = (feature.on_sum(worker, call.request) for feature in self.features)
            self._state.answer(call.ticket, next(filter(None, replies)))

    def _note_sign_of_life(self, sign: msg.SignOfLife, now: float) -> None:
        worker = self.sessions.hear_from(sign.session, now)
        if worker is None:
            return
        # A new process that is queued has no order yet, so it sends no heartbeats.
        if sign.is_transfer or self._state.queues.is_awaited(worker.index, now):
            self.training.extend_deadline(worker, now)
            self._extend_stage(worker, now, is_transfer=sign.is_transfer)

    def _extend_stage(self, worker: Worker, now: float, *, is_transfer: bool) -> None:
        """Restart the default time limit of a stage outside the rounds, for a busy worker."""
        state = self._state
        has_own_limit = state.spec.quorum.round_timeout_seconds or state.time_limit
        is_near = state.remaining_seconds(now) <= state.timeout_seconds / 2
        if has_own_limit or not is_near or state.entered_at is None:
            return
        owes_final_answer = state.stage in FINAL_STAGES and self.final.expects(worker)
        if not owes_final_answer and not self.initialization.expects(worker, 0):
            return
        # A transfer makes progress. The task's own code may have hung.
        longest_seconds = MAX_SECONDS
        if not is_transfer:
            longest_seconds = max(_BUSY_SECONDS, state.patience.usual_round_seconds(state.spec))
        if now < state.queues.limit_of(worker.index, state.entered_at, longest_seconds):
            state.timer_started_at = now

    # -- uploads and reports -----------------------------------------------------------------------

    def _offer_upload(self, offer: msg.OfferUpload, now: float) -> None:
        worker = self.sessions.hear_from(offer.session, now, offer.ticket)
        if worker is not None:
            reply = self._submissions.offer_upload(worker, offer, now)
            self._state.answer(offer.ticket, reply)

    def _reject_upload(self, rejected: msg.RejectUpload, now: float) -> None:
        worker = self.sessions.hear_from(rejected.session, now)
        if worker is not None:
            self._submissions.reject_upload(worker, rejected, now)

    def _refuse_earlier_attempts(self, event: msg.RefuseEarlierAttempts, now: float) -> None:
        members = self._state.members
        earlier = members.first_attempts.get(event.index, 0)
        members.first_attempts[event.index] = max(earlier, event.first_attempt)
        worker = members.at(event.index)
        if worker is not None and worker.attempt < event.first_attempt:
            self.sessions.remove(worker, Departure("its pod has been replaced"), now)

    def _submit(self, submission: msg.SubmitUpdate, now: float) -> None:
        worker = self.sessions.hear_from(submission.session, now, submission.ticket)
        if worker is None:
            self._submissions.discard_upload(submission)
            return
        reply = self._submissions.submit(worker, submission, now)
        self._state.answer(submission.ticket, reply)

    # -- failures, and the end ---------------------------------------------------------------------

    def _leave(self, leave: msg.LeaveJob, now: float) -> None:
        worker = self.sessions.hear_from(leave.session, now, leave.ticket)
        if worker is None:
            return
        self.sessions.remove(worker, leave.departure, now)
        self._state.answer(leave.ticket, msg.Empty())
        note_departure(self._state, worker, leave.departure)

    def check_limits(self, now: float) -> EndRequest | None:
        """Return an end request if the job did not start in time, or has lost workers for good."""
        state = self._state
        if state.pending_end is not None or state.stage in FINAL_STAGES:
            return None
        if state.stage is Stage.STARTING:
            too_late = self.startup.check_deadline(now)
            if too_late is not None:
                return too_late
        return self.evaluators.check_limits() or check_given_up(state, self.protocol)

    def _end(self, ending: EndRequest, now: float) -> None:
        """End the job. The server stays up until the workers have been told."""
        state = self._state
        state.pending_end = None
        if state.stage is Stage.ENDED:
            return
        if state.round_open:
            self.training.record_aborted(now)

        ending = with_root_cause(state, ending)
        phase = Phase.SUCCEEDED if ending.reason in SUCCESSES else Phase.FAILED
        end = msg.JobEnd(phase, ending.reason, ending.message, EXIT_CODE[ending.reason])
        finished = RunFinished(
            phase=end.phase, reason=str(end.reason), message=end.message, exit_code=end.exit_code
        )
        if state.undelivered:
            finished = finished.model_copy(update={"undelivered": state.undelivered})
        state.record(finished)

        state.enter(Stage.ENDED)
        state.end = end
        state.emit(end)
        # Wait for the workers at most as long as it takes for a silent one to count as lost.
        self._shutdown_deadline = now + silence_seconds(state.spec.workers.replicas)

    def _shut_down_if_due(self, now: float) -> None:
        """After the end, close the server once all live workers know it, or have had time to."""
        if self._shutdown_deadline is None:
            return
        live = self._state.members.live()
        have_all_stopped = all(worker.session in self._stopped_sessions for worker in live)
        if have_all_stopped or now >= self._shutdown_deadline:
            self._shutdown_deadline = None
            self._state.emit(msg.Shutdown())


def _poll_end(worker: Worker, wait_seconds: float, now: float) -> float:
    """Return the deadline of a long poll.

    It is capped at one heartbeat interval, so that a waiting worker never counts as lost.
    """
    return now + min(max(wait_seconds, 0.0), worker.interval)
