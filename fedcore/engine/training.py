"""The stages OPEN, SUMMING and CLOSING: open a round, collect its updates, and close it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.absentees import awaited_absentees, patience_for_round
from fedcore.engine.evaluation import evaluation_of, summarize_evaluation
from fedcore.engine.exchange import WorkerExchange
from fedcore.engine.late_starts import LateStarts
from fedcore.engine.patience import Mark
from fedcore.engine.quorum import closing_outcome, grace_seconds
from fedcore.engine.round import Answered, Participant, Round
from fedcore.engine.sampling import available, expects_return
from fedcore.engine.state import Stage, rounded, rounded_or_none
from fedcore.metrics.pooling import ClientMetrics
from fedcore.protocol.events import (
    QuorumReached,
    RoundClosed,
    RoundOpened,
    TaskSent,
    UpdateDeclined,
)
from fedcore.protocol.messages import Order, OrderKind, WorkOrder
from fedcore.protocol.reasons import SUCCESSES, Outcome, Result
from fedcore.protocol.seeds import task_seed

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from fedcore.engine.evaluators import Evaluators
    from fedcore.engine.exchange import Conclusion
    from fedcore.engine.feature import Feature
    from fedcore.engine.membership import Worker
    from fedcore.engine.report_kinds import ReportKind
    from fedcore.engine.round_protocol import RoundProtocol
    from fedcore.engine.state import EndRequest, SharedState
    from fedcore.protocol.causes import Decline
    from fedcore.protocol.events import Event

_RECENT_ROUNDS = 5
"""Number of closed rounds that the progress lists."""
_MAX_EXTENSION_SECONDS = 86_400
"""Limit to the extensions of a deadline without progress: a worker may only claim to train."""
_MIN_PROGRESS = 0.01
"""The least fraction of an order that counts as progress for that limit."""
_SHOWN_DIGITS = 12
"""How much of a model's checksum a message shows."""


class TrainingRounds:
    """Runs one round at a time.

    Parameters
    ----------
    state : SharedState
    protocol : RoundProtocol
    features : sequence of Feature
    evaluators : Evaluators
    checkpoint : callable
        Takes a version, and returns the engine state to store with it.
    """

    def __init__(
        self,
        state: SharedState,
        protocol: RoundProtocol,
        features: Sequence[Feature],
        evaluators: Evaluators,
        checkpoint: Callable[[int], dict[str, Any]],
    ) -> None:
        """Start without a round."""
        self._state = state
        self._protocol = protocol
        self._features = features
        self._evaluators = evaluators
        self._checkpoint = checkpoint
        self._late_starts = LateStarts()
        self._closing_events: list[Event] = []
        """The events of the closed round. They are recorded once its global model is on disk."""
        self._unresponsive: set[int] = set()
        """Indexes of the workers that have missed a round's deadline and not asked for an order
        since. They may be hung."""

    @property
    def _round(self) -> Round:
        assert self._state.round is not None
        return self._state.round

    # -- opening, and the orders of the participants -----------------------------------------------

    def open(self, now: float, *, evaluate: bool) -> None:
        """Open the next round.

        With ``evaluate``, participants evaluate its base before they train.
        """
        state = self._state
        model = state.model
        assert model is not None
        state.failures.clear()
        state.enter(Stage.OPEN, now)
        current = Round(model.version + 1, model.base, now, evaluate_base=evaluate)
        state.round = current
        if evaluate:
            self._evaluators.request_evaluations()

        sampled = self._protocol.sample(current, now)
        for worker in sampled:
            self._join(worker, waited_for=True)
        for feature in self._features:
            feature.on_open(current)
        state.record(
            RoundOpened(
                round=current.number,
                version=model.version,
                participants=len(sampled),
                sampled=state.samples_workers or None,
                required=state.required,
                deadline_s=state.timeout_seconds,
            )
        )

    def _join(self, worker: Worker, *, waited_for: bool) -> Participant:
        """Add a worker to the round."""
        may_be_hung = worker.index in self._unresponsive
        participant = Participant(waited_for, has_long_grace=not may_be_hung)
        participant.is_order_repeated = worker.index in self._state.rejoin.expected
        self._round.participants[worker.index] = participant
        self._state.rejoin.expected.discard(worker.index)
        return participant

    def _participant(self, worker: Worker, now: float | None = None) -> Participant:
        """Return a worker's `Participant`, adding the worker to the round if necessary.

        The round waits for a worker that joins this way only if it was lost, and is back in time.
        """
        participants = self._round.participants
        if worker.index in participants:
            return participants[worker.index]
        state = self._state
        is_in_time = now is not None and state.patience.is_in_time(state.spec, worker.index, now)
        return self._join(worker, waited_for=is_in_time)

    def send_order(self, worker: Worker, now: float) -> Order | None:
        """Return the training order for a worker that asks for one, and record it as sent.

        Return None if it has nothing to do.
        """
        state = self._state
        current = self._round
        if OrderKind.TRAIN not in worker.kinds:
            return None
        # A round that samples its workers is closed to the others. In any other round,
        # `_participant` adds a worker that is not a participant yet.
        if state.samples_workers and worker.index not in current.participants:
            return None
        participant = self._participant(worker, now)
        if participant.answered is not None:
            return None
        participant.sits_out = self._late_starts.should_sit_out(state, current, worker.index, now)
        if participant.sits_out:
            return None

        assert state.model is not None
        evaluate = current.evaluate_base and OrderKind.EVALUATE in worker.kinds
        participant.is_order_repeated |= participant.sent_at is not None
        participant.sent_at = now
        participant.note_progress(0.0, now)
        self._unresponsive.discard(worker.index)
        participant.has_long_grace = True
        participant.knows_limit = False
        epochs = state.spec.workload.epochs
        state.trips.start(worker, current.number, now)
        state.record(
            TaskSent(
                round=current.number,
                worker=worker.name,
                attempt=worker.attempt,
                **state.spec.workload.amount(participant.plan.fraction),
                evaluate=evaluate,
            )
        )
        return Order(
            kind=OrderKind.TRAIN,
            round=current.number,
            base=state.model.to_wire(),
            work=WorkOrder(epochs=epochs, deadline_seconds=state.remaining_seconds(now)),
            seed=task_seed(state.spec.seed, worker.index, current.number),
            evaluate=evaluate,
            # The last round that included this worker's update. Without an entry, the worker is to
            # assume that all its earlier updates were included.
            counted=state.counted.get(worker.index, state.model.version),
            may_sit_out=True if state.required < state.sample_size else None,
        )

    def expects(self, worker: Worker, round_number: int) -> bool:
        """Return whether a worker's result for this round can still be used."""
        state = self._state
        if not state.round_open or round_number != state.current_round:
            return False
        return state.exchange is None or worker.index in state.exchange.members

    def note_progress(self, worker: Worker, done: float, saved: float, now: float) -> None:
        """Store the fractions of its order that a worker has done and saved, and give it time."""
        state = self._state
        if state.stage is not Stage.OPEN:
            return
        current = self._round
        # A worker that has trained on while it was lost asks for no order, so it joins here.
        if worker.trains and state.patience.is_in_time(state.spec, worker.index, now):
            self._participant(worker, now)
        participant = current.participants.get(worker.index)
        if participant is not None:
            participant.note_progress(done, now)
            self._tell_patience(worker, participant, saved, now)
            if participant.done >= current.furthest.get(worker.index, 0.0) + _MIN_PROGRESS:
                current.furthest[worker.index] = participant.done
                current.idle_extension_seconds = 0.0
            for feature in self._features:
                feature.on_progress(current, now)
        self.extend_deadline(worker, now)

    def _tell_patience(
        self, worker: Worker, participant: Participant, saved: float, now: float
    ) -> None:
        """Pass on a heartbeat, which may renew the patience and shows how long a round takes."""
        patience = self._state.patience
        number = self._round.number
        checkpoint = Mark(number, min(max(0.0, saved), participant.done))
        patience.note_progress(worker.index, Mark(number, participant.done), checkpoint)
        if participant.was_queued or self._state.queues.is_queued(worker.index):
            return  # its time so far says nothing about a round
        began_at = self._round.opened_at if participant.sent_at is None else participant.sent_at
        expected_seconds = participant.rate.seconds_for_all
        patience.round_length.note_progress(worker.index, now - began_at, expected_seconds)

    def has_new_limit(self, worker: Worker) -> bool:
        """Return whether there is a limit to a worker's training time that it has not been told."""
        current = self._state.open_round
        if current is None or not worker.partial_work or current.train_limit(worker.index) is None:
            return False
        return not current.participants[worker.index].knows_limit

    def send_limit(self, worker: Worker) -> float | None:
        """Return the limit to a worker's training time, if any, and record it as sent."""
        current = self._state.open_round
        if current is None or not worker.partial_work:
            return None
        limit = current.train_limit(worker.index)
        if limit is not None:
            current.participants[worker.index].knows_limit = True
        return limit

    def extend_deadline(self, worker: Worker, now: float) -> None:
        """Restart the round's time limit, if it is about to cut off this busy worker."""
        state = self._state
        if state.round_open and self._may_extend(now) and self._needs_extension(worker, now):
            self._restart_timer(now)

    def _may_extend(self, now: float) -> bool:
        """Return whether the round's time limit is near, and is only the default."""
        state = self._state
        # A limit that the job has set is kept.
        if state.spec.quorum.round_timeout_seconds is not None:
            return False
        # Half of the limit is left for what follows without a report, such as adding the masks.
        return state.remaining_seconds(now) <= state.timeout_seconds / 2

    def _restart_timer(self, now: float) -> None:
        state = self._state
        added_seconds = state.timeout_seconds - state.remaining_seconds(now)
        self._round.extension_seconds += added_seconds
        self._round.idle_extension_seconds += added_seconds
        state.timer_started_at = now

    def _needs_extension(self, worker: Worker, now: float) -> bool:
        """Return whether the round's time limit starts again for a worker that is busy.

        No default suits every epoch. If the training hangs, the worker's watchdog restarts it.
        """
        state = self._state
        current = self._round
        # A task that has hung may well hang again.
        if worker.index in current.stalled:
            return False
        if state.queues.is_queued(worker.index):
            if not state.queues.is_awaited(worker.index, now):
                return False
        elif current.idle_extension_seconds > _MAX_EXTENSION_SECONDS:
            return False
        # Without a quorum, the round needs every worker that trains.
        if current.quorum_at is None:
            return worker.trains
        # With one, it waits only for a worker that would otherwise miss every round.
        participant = current.participants.get(worker.index)
        if participant is None or state.spec.quorum.grace_seconds is not None:
            return False
        return participant.waited_for and participant.has_long_grace

    # -- updates -----------------------------------------------------------------------------------

    def judge(
        self, worker: Worker, round_number: int, base: str, kind: ReportKind | None
    ) -> Result:
        """Return whether a report for this round and base is accepted, stale or a duplicate.

        Its content is checked separately. ``kind`` is None if the worker is only starting its
        upload.
        """
        state = self._state

        # A worker resends its update if the reply was lost, which may be after the round closed.
        closed = state.closed
        if closed is not None and closed.is_for(round_number, base):
            was_counted = worker.index in closed.counted
            if was_counted:
                return Result.DUPLICATE

        current = state.open_round
        if current is None or not current.is_for(round_number, base):
            return Result.STALE

        # The round protocol may decide by its own rules. None leaves it to the rules below.
        verdict = self._protocol.judge(worker, kind)
        if verdict is not None:
            return verdict

        # Once an exchange has begun, nobody else can join it.
        if state.stage is Stage.SUMMING:
            return Result.STALE
        participant = current.participants.get(worker.index)
        if participant is None:
            return Result.STALE if state.samples_workers else Result.ACCEPTED
        if participant.answered is Answered.ACCEPTED:
            return Result.DUPLICATE
        return Result.ACCEPTED

    def explain(self, worker: Worker, verdict: Result) -> str:
        """Return why an update is stale or a duplicate."""
        state = self._state
        if verdict is Result.DUPLICATE:
            return "this update was already accepted"
        is_left_out = state.round is not None and worker.index not in state.round.participants
        if state.samples_workers and is_left_out:
            return f"round {state.current_round} has not asked this worker"
        status = "open" if state.round_open else "closed"
        base = "" if state.model is None else state.model.base
        return f"round {state.current_round} is {status}, from base {base[:_SHOWN_DIGITS]}"

    def accept(self, worker: Worker, submission: msg.SubmitUpdate, now: float) -> None:
        """Add a valid update to its round. `judge` must have accepted it."""
        state = self._state
        content = submission.content
        arrived = now if submission.received_at is None else submission.received_at
        # During an exchange, the round has already counted the worker, so the upload goes only to
        # the exchange.
        if state.exchange is not None:
            state.exchange.accept(worker, submission, arrived)
            return

        current = self._round
        participant = self._participant(worker)
        current.accept(worker.index, ClientMetrics.of_training(content), now)
        if current.evaluate_base:
            evaluation = evaluation_of(state.spec, worker, content)
            if evaluation is not None:
                current.evaluations[worker.index] = evaluation
        participant.fraction = state.spec.weighting.fraction(content)
        if participant.sent_at is not None:  # else the order was sent before a restart
            participant.trip_seconds = max(arrived - participant.sent_at, 0.0)
        state.patience.note_update(worker.index, content.seconds)
        for feature in self._features:
            feature.on_accept(worker, OrderKind.TRAIN, content)
        self._protocol.accept(worker, submission, arrived)

    def decline(self, worker: Worker, decline: Decline) -> None:
        """Let a worker skip the open round."""
        current = self._round
        participant = self._participant(worker)
        participant.answered = Answered.DECLINED
        participant.decline = decline
        self._state.record(
            UpdateDeclined(
                round=current.number,
                worker=worker.name,
                attempt=worker.attempt,
                reason=decline.text,
            )
        )

    def reject(self, worker: Worker, round_number: int) -> bool:
        """Count a rejected update, and return whether the round has stopped waiting for another."""
        state = self._state
        if not state.round_open or round_number != state.current_round:
            return False
        if state.exchange is not None:
            return state.exchange.reject_upload(worker.index)
        participant = self._round.participants.get(worker.index)
        if participant is None:
            return False
        if participant.answered is None:
            participant.reject()
        return participant.answered is Answered.EXHAUSTED

    # -- closing -----------------------------------------------------------------------------------

    def advance(self, now: float) -> None:
        """Continue the open round, and close it when it is complete."""
        if self._may_extend(now) and patience_for_round(self._state, now):
            self._restart_timer(now)
        exchange = self._state.exchange
        if exchange is None:
            conclusion = self._advance_collection(now)
        else:
            conclusion = exchange.advance(self._round, now)
        if conclusion is not None:
            self._close(conclusion, now)

    def _advance_collection(self, now: float) -> Conclusion | None:
        """Continue the stage OPEN, and return the conclusion if the round can close at once."""
        state = self._state
        for feature in self._features:
            ending = feature.check_open(self._round)
            if ending is not None:
                self._abandon(ending, now)
                return None

        outcome = self._decide_outcome(now)
        if outcome is None:
            return None
        next_step = self._protocol.conclude(self._round, outcome)
        if isinstance(next_step, WorkerExchange):
            self._round.note_exchange(now)
            state.exchange = next_step
            state.enter(Stage.SUMMING, now)
            return None
        return next_step

    def _abandon(self, ending: EndRequest, now: float) -> None:
        """Give up the open round, and either finish with its base or fail the job."""
        if ending.reason in SUCCESSES:
            self._state.early_success = ending
            self._abort(now)
        else:
            self._state.stop(ending)

    def _abort(self, now: float) -> None:
        """Discard the open round, because its base is the final model."""
        self._state.record(self._summarize(Outcome.ABORTED, stragglers=0, now=now))
        self._state.enter(Stage.BETWEEN)

    def _decide_outcome(self, now: float) -> Outcome | None:
        """Return the round's outcome, or None while it needs more updates."""
        state = self._state
        current = self._round
        for worker in self._find_newcomers(now):
            self._join(worker, waited_for=True)
            state.changed = True

        usable = self._count_usable()
        if usable >= state.required:
            outcome = self._wait_for_stragglers(now)
            if outcome is not None:
                return outcome
        else:
            # Cancel any grace period: the round may have had a quorum before the required number
            # was raised.
            current.quorum_at = None
            current.grace_ends_at = None

        # A missed deadline does not end the round: `miss_deadline` sets the next one. Participants
        # that have failed in the round may try again.
        if state.is_overdue(now):
            current.deadlines_missed += 1
            state.miss_deadline(current.number, usable, now)
            for participant in current.participants.values():
                participant.ask_again()
            state.changed = True
        return None

    def _find_newcomers(self, now: float) -> list[Worker]:
        """Return the workers that become participants after the round has opened."""
        state = self._state
        # After a restart, the round has opened without workers. They join as they register,
        # because one that is still training asks for no order until it is done.
        if now < state.rejoin.until:
            return self._protocol.sample(self._round, now)
        # A sample is refilled until the round has its quorum.
        if state.samples_workers:
            has_quorum = self._round.quorum_at is not None
            return [] if has_quorum else self._protocol.sample(self._round, now)
        # A process that has outlived the last coordinator has trained on, however late it returns.
        # Any other worker that was lost has to be back in time.
        in_time = state.patience_deadlines(now).keys()
        returned = available(state, self._round, sorted(state.rejoin.expected | in_time))
        return [
            worker
            for worker in returned
            if worker.registration_kind == "reconnect" or worker.index in in_time
        ]

    def _count_usable(self) -> int:
        """Return how many of the accepted updates count towards the quorum."""
        current = self._round
        if any(feature.needs_more_updates(current) for feature in self._features):
            return 0
        return self._protocol.count_usable(current.counted)

    def _wait_for_stragglers(self, now: float) -> Outcome | None:
        """Run the grace period of a round that has its quorum, and return the outcome after it."""
        state = self._state
        current = self._round
        if current.quorum_at is None:
            current.quorum_at = now
            waited = now - (current.first_accepted_at or now)
            state.record(QuorumReached(round=current.number, wait_s=rounded(waited)))
        grace = grace_seconds(state.spec.quorum, current.quorum_at - current.opened_at)
        # `grace_ends_at` is when the grace period ends, at the latest at the round's deadline.
        current.grace_ends_at = min(current.quorum_at + grace, state.deadline or now)

        # Workers that are only slow get a long grace, which lasts until the round's deadline.
        # A job that sets graceSeconds allows no long grace.
        is_overdue = state.is_overdue(now)
        allows_long_grace = state.spec.quorum.grace_seconds is None and not is_overdue
        outcome = closing_outcome(
            current, state.members.live(), now, allows_long_grace=allows_long_grace
        )
        if outcome is None:
            return None
        has_grace_left = allows_long_grace or now < current.grace_ends_at
        if has_grace_left and expects_return(state, current, now):
            return None
        if not is_overdue and awaited_absentees(state, now):
            state.patience.round_length.is_disturbed = True
            return None
        is_waiting_for_evaluators = now < self._evaluators.awaited_until
        if is_waiting_for_evaluators:
            return None

        # Mark the workers that have not answered by the deadline as unresponsive, so that a hung
        # worker does not make every round last until its deadline.
        if is_overdue:
            for index, participant in self._live_participants().items():
                if participant.answered is None:
                    self._unresponsive.add(index)
        return outcome

    def _close(self, conclusion: Conclusion, now: float) -> None:
        """Close a complete round and have its updates aggregated, unless the job ends instead."""
        state = self._state
        current = self._round

        # 1. Pool the evaluations of the model from which the round started. That sets
        #    `early_success` if training should have stopped at that model. The round is then
        #    not needed.
        evaluation_events = self._evaluate_base()
        if state.early_success is not None:
            state.effects += evaluation_events
            self._abort(now)
            return

        # 2. A feature may find that the aggregate must not become a global model.
        for feature in self._features:
            ending = feature.check_close(current)
            if ending is not None:
                state.stop(ending)
                return

        # 3. Update the state that is saved with the new model.
        self._update_last_counted_rounds()
        self._late_starts.note_closed(current)
        state.patience.round_length.close_round(now - current.opened_at)
        state.enter(Stage.CLOSING)
        state.rejoin.expected.clear()
        state.set_quorum(state.quorum.with_round_closed(now), now)
        stragglers = [
            participant
            for participant in self._live_participants().values()
            if participant.answered is not Answered.ACCEPTED
        ]
        round_closed = self._summarize(conclusion.outcome, len(stragglers), now)
        self._closing_events = [*evaluation_events, round_closed]
        state.closed = current

        # 4. Save the events with the model, so that a crash cannot keep one without the other.
        checkpoint = self._checkpoint(current.number)
        checkpoint["closed"] = [[event.event, event.fields()] for event in self._closing_events]
        # If the protocol hides the updates, `opening` lets the aggregator decode their sum.
        state.emit(msg.AggregateRound(current.number, checkpoint, conclusion.opening))
        state.exchange = None

    def _evaluate_base(self) -> list[Event]:
        """Pool the evaluations of the round's base, and return their event, if there are any."""
        current = self._round
        if not (current.evaluations or current.tests or self._state.server_metrics):
            return []
        event = summarize_evaluation(
            self._state, self._features, current.number - 1, current.evaluations, current.tests
        )
        return [event]

    def _update_last_counted_rounds(self) -> None:
        state = self._state
        current = self._round
        # Without an entry, a worker that took no part would assume that its update had counted.
        for index in range(state.spec.workers.replicas):
            state.counted.setdefault(index, current.number - 1)
        for index in current.counted:
            state.counted[index] = current.number

    def record_closed(self) -> None:
        """Record the events of the closed round, now that its global model is on disk."""
        state = self._state
        for event in self._closing_events:
            state.emit(event)
            if isinstance(event, RoundClosed):
                state.recent = [*state.recent, event.fields()][-_RECENT_ROUNDS:]
        self._closing_events = []

    def record_aborted(self, now: float) -> None:
        """Record that the job ends while a round is open."""
        stragglers = self._live_participants().keys() - self._round.counted
        self._state.record(self._summarize(Outcome.ABORTED, len(stragglers), now))

    def _live_participants(self) -> dict[int, Participant]:
        participants = self._round.participants
        return {
            worker.index: participants[worker.index]
            for worker in self._state.members.live()
            if worker.index in participants
        }

    def _summarize(self, outcome: Outcome, stragglers: int, now: float) -> RoundClosed:
        """Return the ``round_closed`` event of the current round."""
        current = self._round
        training = current.training.training_fields()
        quorum_wait = None
        if current.quorum_at is not None:
            quorum_wait = current.quorum_at - (current.first_accepted_at or current.quorum_at)
        feature_fields: dict[str, Any] = {}
        for feature in self._features:
            feature_fields |= feature.summary()
        return RoundClosed(
            round=current.number,
            outcome=outcome,
            duration_s=rounded(now - current.opened_at),
            participants=len(current.participants),
            required=self._state.required,
            accepted=current.accepted,
            stragglers=stragglers,
            lost=current.lost,
            deadlines_missed=current.deadlines_missed,
            quorum_wait_s=rounded_or_none(quorum_wait),
            samples=current.samples,
            train_loss=training["train_loss"],
            train_metrics=training["train_metrics"] or None,
            **feature_fields,
        )
