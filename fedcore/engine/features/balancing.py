"""``workload.policy: balanced``: measure the workers' paces, and give slow ones less work.

The rules are in `fedcore.engine.workload`. A job that could use this policy learns what it would
save.
"""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from fedcore.engine.feature import Feature
from fedcore.engine.state import rounded
from fedcore.engine.workload import Flexibility, Pace, median_training, plan_round
from fedcore.protocol.messages import OrderKind
from fedcore.protocol.reasons import FullWork

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.membership import Worker
    from fedcore.engine.round import Participant, Round
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import Order, ReportContent
    from fedcore.spec import Spec

_CLEARLY_LESS = 0.6
"""Rounding to whole batches turns less than this into the full work only if that is one batch."""
_SLOW_FRACTION = 0.7
"""A worker that keeps more of its work cannot account for the 30% from which savings are shown."""
_MIN_SECONDS = 1e-6


class _Obstacles:
    """Why workers cannot be given less work, and in which round that was first seen."""

    def __init__(self) -> None:
        self._by_name: dict[str, tuple[FullWork, int]] = {}

    def note(self, worker: Worker, obstacle: FullWork | None, round_number: int) -> None:
        if obstacle is not None:
            self._by_name.setdefault(worker.name, (obstacle, round_number))

    def found_in(self, round_number: int) -> dict[str, FullWork] | None:
        entries = sorted(self._by_name.items())
        found = {name: obstacle for name, (obstacle, since) in entries if since == round_number}
        return found or None


class Balancing(Feature):
    """Plans the work of each round, and limits the training time once half have answered."""

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        self._paces: dict[int, Pace] = {}
        self._finished_seconds: dict[int, float] = {}
        """The training times of the open round, by index."""
        self._obstacles = _Obstacles()

    def on_open(self, current: Round) -> None:
        """Plan the work of the participants. One that joins later has only the time limit."""
        self._finished_seconds = {}
        paces = {}
        flexibility = {}
        for worker in self.state.members.live():
            if worker.index in current.participants and worker.index in self._paces:
                pace = paces[worker.index] = self._paces[worker.index]
                flexibility[worker.index] = _flexibility(worker, pace, self.state.spec)
        for index, plan in plan_round(paces, flexibility).items():
            current.participants[index].plan = plan

    def on_order(self, worker: Worker, order: Order) -> Order:
        """Tell a worker that can stop early when to do so."""
        current = self.state.round
        if order.kind is not OrderKind.TRAIN or not worker.partial_work:
            return order
        assert current is not None
        assert order.work is not None
        stopping = {
            "fraction": current.participants[worker.index].plan.fraction,
            "min_fraction": self.state.spec.min_fraction,
        }
        return order.model_copy(update={"work": order.work.model_copy(update=stopping)})

    def on_accept(self, worker: Worker, kind: OrderKind, content: ReportContent) -> None:
        """Measure the worker's pace."""
        if kind is not OrderKind.TRAIN:
            return
        assert self.state.round is not None
        participant = self.state.round.participants[worker.index]
        has_ignored_plan = participant.fraction == 1 and participant.plan.fraction < _CLEARLY_LESS
        obstacle = _find_obstacle(worker, content, self.state.spec)
        if has_ignored_plan:
            obstacle = FullWork.IGNORED
        self._obstacles.note(worker, obstacle, self.state.current_round)

        # A masked round may collect the same updates twice.
        if worker.index in self._finished_seconds:
            return
        self._finished_seconds[worker.index] = content.seconds or participant.trip_seconds or 0.0
        newest = _measure(participant, content)
        if newest is not None:
            self._paces[worker.index] = self._paces.get(worker.index, newest).followed_by(newest)

    def check_open(self, current: Round) -> None:
        """Set the round's median training time as soon as it is known. This never ends the job."""
        if current.median_train_seconds is not None:
            return
        # After a restart, the participants return one by one.
        participants = max(len(current.participants), self.state.required)
        median_seconds = median_training(self._finished_seconds.values(), participants)
        if median_seconds is not None:
            current.median_train_seconds = median_seconds
            self.state.changed = True

    def summary(self) -> dict[str, Any]:
        """Name the workers for which the policy has no effect, once each."""
        return {"full_work": self._obstacles.found_in(self.state.current_round)}

    def save(self) -> dict[str, Any]:
        """Save the paces."""
        return {"paces": {str(index): asdict(pace) for index, pace in self._paces.items()}}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the paces."""
        self._paces = {int(index): Pace(**pace) for index, pace in saved.get("paces", {}).items()}


class BalancingAdvice(Feature):
    """Estimates how much shorter the policy ``balanced`` would have made each round.

    It counts only on workers whose code is known to stop early.
    """

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        workload = state.spec.workload.model_copy(update={"policy": "balanced"})
        self._balanced = state.spec.model_copy(update={"workload": workload})
        self._paces: dict[int, Pace] = {}
        self._workers: dict[int, Worker] = {}

    def on_open(self, current: Round) -> None:  # noqa: ARG002 - the signature of the hook
        """Forget the previous round."""
        self._paces = {}

    def on_accept(self, worker: Worker, kind: OrderKind, content: ReportContent) -> None:
        """Measure the worker's pace."""
        if kind is not OrderKind.TRAIN:
            return
        assert self.state.round is not None
        pace = _measure(self.state.round.participants[worker.index], content)
        if pace is not None:
            self._paces[worker.index] = pace
            self._workers[worker.index] = worker

    def summary(self) -> dict[str, Any]:
        """Compare the longest round trip with the longest one of a balanced round."""
        if not self._paces:
            return {}
        flexibility = {
            index: _flexibility(self._workers[index], pace, self._balanced)
            for index, pace in self._paces.items()
        }
        plans = plan_round(self._paces, flexibility)

        # If the slow workers have most of the data, shorter rounds only call for more of them.
        assert self.state.round is not None
        samples = {index: self.state.round.results[index].samples for index in plans}
        slow_workers = [index for index, plan in plans.items() if plan.fraction <= _SLOW_FRACTION]
        slow_samples = sum(samples[index] for index in slow_workers)
        if slow_samples > sum(samples.values()) / 2:
            return {}

        actual = max(pace.trip_seconds() for pace in self._paces.values())
        balanced = max(
            self._paces[index].trip_seconds(plan.fraction) for index, plan in plans.items()
        )
        return {"balancing_saves_s": rounded(actual - balanced) or None}


def _find_obstacle(worker: Worker, content: ReportContent, spec: Spec) -> FullWork | None:
    if not worker.partial_work:
        return FullWork.UNABLE
    if spec.min_fraction == 1:
        return FullWork.MIN_EPOCHS
    between_epochs = Flexibility(spec.min_fraction, step=1 / spec.workload.epochs)
    if content.whole_epochs and between_epochs.fit(0) == 1:
        return FullWork.WHOLE_EPOCHS
    return None


def _flexibility(worker: Worker, pace: Pace, spec: Spec) -> Flexibility:
    if not worker.partial_work:
        return Flexibility()
    step = 1 / spec.workload.epochs if pace.whole_epochs else None
    return Flexibility(spec.min_fraction, step)


def _measure(participant: Participant, content: ReportContent) -> Pace | None:
    """Return the pace that an accepted update shows, if it shows one."""
    trip_seconds = participant.trip_seconds
    if trip_seconds is None or participant.has_resent(content.seconds):
        return None
    # A worker need not report its time.
    train_seconds = max(content.seconds or trip_seconds, _MIN_SECONDS)
    other_seconds = 0.0 if participant.was_queued else max(trip_seconds - train_seconds, 0.0)
    return Pace(train_seconds / participant.fraction, other_seconds, content.whole_epochs)
