"""The stages OPEN, SUMMING and CLOSING: open a round, collect its updates, and close it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine import messages as msg
from fedcore.engine import workload as wl
from fedcore.engine.evaluation import evaluation_of, summarize_evaluation
from fedcore.engine.quorum import closing_outcome, grace_seconds
from fedcore.engine.round import Answered, Participant, Round
from fedcore.engine.state import Stage, rounded
from fedcore.metrics.pooling import ClientMetrics
from fedcore.protocol.events import (
    QuorumReached,
    RoundClosed,
    RoundOpened,
    TaskSent,
    UpdateDeclined,
)
from fedcore.protocol.messages import TaskKind, TaskOrder, WorkOrder
from fedcore.protocol.reasons import SUCCESSES, Outcome, Result
from fedcore.protocol.seeds import task_seed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from fedcore.engine.evaluators import Evaluators
    from fedcore.engine.feature import Feature
    from fedcore.engine.membership import Worker
    from fedcore.engine.round_protocol import Aggregate, RoundProtocol
    from fedcore.engine.state import SharedState
    from fedcore.protocol.events import Event
    from fedcore.protocol.messages import UpdateReport

_RECENT_ROUNDS = 5
"""Number of closed rounds that the progress lists."""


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
        self._state = state
        self._protocol = protocol
        self._features = features
        self._evaluators = evaluators
        self._checkpoint = checkpoint
        self._closing_events: list[Event] = []
        self._unresponsive: set[int] = set()
        """Indexes of the workers that have missed a round's deadline and not asked for a task
        since. They may be hung."""
        self.paces: dict[int, wl.Pace] = {}

    @property
    def _round(self) -> Round:
        assert self._state.round is not None
        return self._state.round

    # -- opening, and the orders of the participants -----------------------------------------------

    def open(self, now: float, *, evaluate: bool) -> None:
        """Open the next round.

        With ``evaluate``, participants evaluate its base before they train.
        """
        state, model = self._state, self._state.model
        assert model is not None
        state.failures.clear()
        state.enter(Stage.OPEN, now)
        current = state.round = Round(model.version + 1, model.base, now, evaluate_base=evaluate)
        if evaluate:
            self._evaluators.begin()
        sampled = self._protocol.sample(current, now)
        cohort = self._cohort(worker.index for worker in sampled)
        for worker in sampled:
            self._join(worker, cohort, waited_for=True)
        for feature in self._features:
            feature.on_open(current, sampled)
        state.record(
            RoundOpened(
                round=current.number,
                version=model.version,
                participants=len(sampled),
                required=state.required,
                deadline_s=state.timeout_seconds,
            )
        )

    def _cohort(self, indexes: Iterable[int]) -> wl.Cohort:
        if self._state.spec.workload.policy != "deadline":
            return wl.Cohort(None)
        return wl.cohort(
            self._state.spec.workload,
            [self.paces[index] for index in indexes if index in self.paces],
        )

    def _join(self, worker: Worker, cohort: wl.Cohort, *, waited_for: bool) -> Participant:
        epochs = wl.assign(
            self._state.spec.workload,
            self.paces.get(worker.index, wl.Pace()),
            cohort,
            whole=worker.whole_epochs,
        )
        participant = self._round.participants[worker.index] = Participant(epochs, waited_for)
        self._set_grace(worker, participant)
        return participant

    def _set_grace(self, worker: Worker, participant: Participant) -> None:
        has_least_work = wl.is_least(
            self._state.spec.workload, participant.epochs, whole=worker.whole_epochs
        )
        participant.has_long_grace = has_least_work and worker.index not in self._unresponsive

    def _participant(self, worker: Worker, now: float) -> Participant:
        """Return a worker's `Participant`, adding the worker to the round if necessary.

        The round does not wait for a worker that joins late, except right after a restart, when all
        workers do.
        """
        participants = self._round.participants
        return participants.get(worker.index) or self._join(
            worker, self._cohort(participants), waited_for=now < self._state.rejoin_until
        )

    def send_order(self, worker: Worker, now: float) -> TaskOrder | None:
        """Return the training order for a worker that asks for a task, and record it as sent.

        Return None if it has nothing to do.
        """
        state, current = self._state, self._round
        if TaskKind.TRAIN not in worker.kinds or (
            state.samples_workers and worker.index not in current.participants
        ):
            return None
        participant = self._participant(worker, now)
        if participant.answered is not None:
            return None
        assert state.model is not None
        evaluate = current.evaluate_base and TaskKind.EVALUATE in worker.kinds
        participant.sent_at, participant.done = now, 0.0
        self._unresponsive.discard(worker.index)
        self._set_grace(worker, participant)
        state.trips.start(worker, current.number, now)
        state.record(
            TaskSent(
                round=current.number,
                worker=worker.name,
                attempt=worker.attempt,
                epochs=participant.epochs,
                evaluate=evaluate,
            )
        )
        return TaskOrder(
            kind=TaskKind.TRAIN,
            round=current.number,
            base=state.model.to_wire(),
            work=WorkOrder(
                epochs=participant.epochs, deadline_seconds=state.remaining_seconds(now)
            ),
            seed=task_seed(self._state.spec.seed, worker.index, current.number),
            evaluate=evaluate,
            counted=state.counted.get(worker.index, state.model.version),
        )

    def expects(self, worker: Worker, round_number: int) -> bool:
        """Return whether a worker's result for this round can still be used."""
        state = self._state
        if state.round_open and round_number == state.current_round:
            return state.stage is Stage.OPEN or worker.index in (self._protocol.members or ())
        return False

    def note_progress(self, worker: Worker, done: float, now: float) -> None:
        """Store the fraction of its task that a worker has done."""
        if self._state.stage is Stage.OPEN and worker.index in self._round.participants:
            self._round.participants[worker.index].done = min(max(done, 0.0), 1.0)
            for feature in self._features:
                feature.on_progress(self._round, now)

    # -- updates -----------------------------------------------------------------------------------

    def judge(
        self,
        worker: Worker,
        round_number: int,
        base: str,
        report: UpdateReport | None,
        *,
        upload: bool,
    ) -> Result:
        """Return whether an answer for this round and base is accepted, stale or a duplicate.

        Its content is checked separately.

        ``report`` is None if the worker is only starting its upload.
        """
        state, closed, current = self._state, self._state.closed, self._state.round
        if (
            closed is not None
            and (round_number, base) == (closed.number, closed.base)
            and worker.index in closed.counted
        ):
            return Result.DUPLICATE
        if (
            not state.round_open
            or current is None
            or (round_number, base) != (current.number, current.base)
        ):
            return Result.STALE
        if (verdict := self._protocol.judge(worker, report, upload=upload)) is not None:
            return verdict
        participant = current.participants.get(worker.index)
        if state.stage is Stage.SUMMING or (participant is None and state.samples_workers):
            return Result.STALE
        return (
            Result.DUPLICATE
            if participant is not None and participant.answered is Answered.ACCEPTED
            else Result.ACCEPTED
        )

    def explain(self, worker: Worker, verdict: Result) -> str:
        """Return why an update is stale or a duplicate."""
        state = self._state
        if verdict is Result.DUPLICATE:
            return "this update was already accepted"
        if (
            state.samples_workers
            and state.round is not None
            and worker.index not in state.round.participants
        ):
            return f"round {state.current_round} has not asked this worker"
        base = "" if state.model is None else state.model.base
        return (
            f"round {state.current_round} is {'open' if state.round_open else 'closed'}, from "
            f"base {base[:12]}"
        )

    def accept(self, worker: Worker, event: msg.SubmitUpdate, now: float) -> None:
        """Add a valid update to its round. `judge` must have accepted it."""
        report = event.report
        arrived = now if event.received_at is None else event.received_at
        # In an exchange, the round has already counted the worker.
        if self._state.stage is Stage.OPEN:
            current, participant = self._round, self._participant(worker, now)
            current.accept(worker.index, ClientMetrics.of_training(report), now)
            if (
                current.evaluate_base
                and (evaluation := evaluation_of(self._features, report, worker, self._state.spec))
                is not None
            ):
                current.evaluations[worker.index] = evaluation
            if participant.sent_at is not None and report.seconds > 0:
                pace, trip = (
                    self.paces.get(worker.index, wl.Pace()),
                    max(arrived - participant.sent_at, 0.0),
                )
                self.paces[worker.index] = wl.measured(
                    pace, trip_seconds=trip, train_seconds=report.seconds, epochs=participant.epochs
                )
            for feature in self._features:
                feature.on_accept(report)
        self._protocol.accept(worker, event, arrived)

    def decline(self, worker: Worker, reason: str) -> None:
        """Let a worker skip the open round."""
        participant = self._round.participants.get(worker.index) or self._join(
            worker, wl.Cohort(None), waited_for=False
        )
        participant.answered, participant.reason = Answered.DECLINED, reason
        self._state.record(
            UpdateDeclined(
                round=self._round.number, worker=worker.name, attempt=worker.attempt, reason=reason
            )
        )

    def reject(self, worker: Worker, round_number: int) -> bool:
        """Count a rejected update, and return whether the round no longer waits for this worker
        because of it.
        """
        state = self._state
        if not state.round_open or round_number != state.current_round:
            return False
        if state.stage is Stage.SUMMING:
            return self._protocol.reject_upload(worker.index)
        participant = self._round.participants.get(worker.index)
        if participant is not None and participant.answered is None:
            participant.reject()
        return participant is not None and participant.answered is Answered.EXHAUSTED

    # -- closing -----------------------------------------------------------------------------------

    def advance(self, now: float) -> None:
        """Replace dropouts, apply the deadline, and close the round when it is complete."""
        state, current = self._state, self._round
        if state.stage is Stage.SUMMING:
            aggregate = self._protocol.advance(current, now)
        elif (
            ending := next(
                filter(None, (feature.check_open(current) for feature in self._features)), None
            )
        ) is None:
            outcome = self._collect(current, now)
            aggregate = None if outcome is None else self._protocol.conclude(current, outcome, now)
        elif ending.reason in SUCCESSES:
            state.early_success = ending
            self._abort(now)
            return
        else:
            state.stop(*ending)
            return
        if aggregate is not None:
            self._close(current, aggregate, now)

    def _abort(self, now: float) -> None:
        """Discard the open round, because the global model that it started from is the
        final one.
        """
        self._state.record(self._summarize(Outcome.ABORTED, 0, now))
        self._state.enter(Stage.BETWEEN)

    def _collect(self, current: Round, now: float) -> Outcome | None:
        """Return the round's outcome, or None while it needs more updates."""
        state = self._state
        if state.samples_workers and current.quorum_at is None:
            for worker in self._protocol.sample(current, now):
                self._join(worker, self._cohort(current.participants), waited_for=True)
                state.changed = True
        usable = self._protocol.count_usable(current.counted)
        # Nothing to average, but others may still deliver.
        if current.accepted < state.spec.workers.trainers and not current.samples:
            usable = 0
        if usable < state.required:
            current.quorum_at = current.grace_at = None  # the required number may have been raised
        elif current.quorum_at is None:
            current.quorum_at = now
            state.record(
                QuorumReached(
                    round=current.number, wait_s=rounded(now - (current.first_accepted_at or now))
                )
            )
        if current.quorum_at is not None:
            grace = grace_seconds(state.spec.quorum, current.quorum_at - current.opened_at)
            current.grace_at = min(current.quorum_at + grace, state.deadline or now)
            outcome = closing_outcome(current, state, now)
            if outcome is not None and now >= self._evaluators.awaited_until:
                if state.is_overdue(now):
                    self._unresponsive.update(
                        index
                        for index, participant in self._live_participants()
                        if participant.answered is None
                    )
                return outcome
        if state.is_overdue(now):
            current.deadlines_missed += 1
            state.miss_deadline(current.number, usable, now)
            for participant in current.participants.values():
                participant.ask_again()
            state.changed = True
        return None

    def _close(self, current: Round, aggregate: Aggregate, now: float) -> None:
        state, evaluated = self._state, []
        if current.evaluations or current.tests or state.server_metrics:
            evaluated.append(
                summarize_evaluation(
                    state, self._features, current.number - 1, current.evaluations, current.tests
                )
            )
        if state.early_success is not None:
            state.effects += evaluated
            self._abort(now)
            return
        if (
            ending := next(
                filter(None, (feature.check_close(current) for feature in self._features)), None
            )
        ) is not None:
            state.stop(*ending)
            return
        # Without an entry, a worker that took no part would assume that its update had counted.
        for index in range(state.spec.workers.replicas):
            state.counted.setdefault(index, current.number - 1)
        state.counted |= dict.fromkeys(current.counted, current.number)
        state.enter(Stage.CLOSING)
        state.set_quorum(state.quorum.with_round_closed(now), now)
        self._adjust_workload(now)
        self._closing_events = [*evaluated]
        stragglers = sum(
            participant.answered is not Answered.ACCEPTED
            for _, participant in self._live_participants()
        )
        self._closing_events.append(self._summarize(aggregate.outcome, stragglers, now))
        state.closed = current
        closing = [[event.event, event.fields()] for event in self._closing_events]
        state.emit(
            msg.AggregateRound(
                current.number,
                {**self._checkpoint(current.number), "closed": closing},
                aggregate.opening,
            )
        )
        self._protocol.reset()

    def record_closed(self) -> None:
        """Record the events of the closed round, now that its global model is on disk."""
        state, events, self._closing_events = self._state, self._closing_events, []
        state.effects += events
        state.recent = [
            *state.recent,
            *(event.fields() for event in events if isinstance(event, RoundClosed)),
        ][-_RECENT_ROUNDS:]

    def record_aborted(self, now: float) -> None:
        """Record that the job ends while a round is open."""
        missing = sum(index not in self._round.counted for index, _ in self._live_participants())
        self._state.record(self._summarize(Outcome.ABORTED, missing, now))

    def _live_participants(self) -> list[tuple[int, Participant]]:
        participants = self._round.participants
        return [
            (worker.index, participants[worker.index])
            for worker in self._state.members.live()
            if worker.index in participants
        ]

    def _adjust_workload(self, now: float) -> None:
        workload = self._state.spec.workload
        for index, participant in self._live_participants():
            pace = self.paces.get(index, wl.Pace())
            # With more work, a late one would miss a round.
            if participant.answered is Answered.ACCEPTED and not participant.is_late:
                self.paces[index] = wl.after_timely_round(workload, pace, participant.epochs)
            elif participant.answered is None and participant.waited_for:
                # A worker that joined later had less time.
                elapsed = None if participant.sent_at is None else now - participant.sent_at
                self.paces[index] = wl.after_late_round(
                    workload, pace, participant.epochs, elapsed=elapsed, done=participant.done
                )

    def _summarize(self, outcome: Outcome, stragglers: int, now: float) -> RoundClosed:
        current = self._round
        training = current.training.training_fields()
        waited = (
            None
            if current.quorum_at is None
            else current.quorum_at - (current.first_accepted_at or current.quorum_at)
        )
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
            quorum_wait_s=None if waited is None else rounded(waited),
            samples=current.samples,
            train_loss=training["train_loss"],
            train_metrics=training["train_metrics"] or None,
            **{
                name: value
                for feature in self._features
                for name, value in feature.summary().items()
            },
        )
