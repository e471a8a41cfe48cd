"""The engine of a relay (docs/guides/relays.md). Its workers are devices, and it acts only on orders from the job's coordinator.

It waits in the BETWEEN stage. When an order arrives, it carries the order out with its devices, and combines their answers into one report.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.engine import messages as msg
from fedcore.engine.dispatcher import Dispatcher
from fedcore.engine.driver import Driver
from fedcore.engine.features.sample_limits import SampleLimits
from fedcore.engine.features.sample_ratio import SampleRatio, weights_by_samples
from fedcore.engine.round import Answered
from fedcore.engine.round_protocol import PlainRounds
from fedcore.engine.state import FINAL_STAGES, SharedState, Stage
from fedcore.engine.training import RoundPlan
from fedcore.metrics.pooling import combine
from fedcore.protocol.messages import TaskKind, TaskOrder, UpdateReport, WorkOrder
from fedcore.protocol.strategy import DECLINED

if TYPE_CHECKING:
    from fedcore.engine.state import GlobalModel
    from fedcore.relay.counted import CountedUpdates
    from fedcore.spec import Spec


_TIME_SHARE = 0.8
"""Fraction of an order's time that the devices get. The rest is for the relay's own transfers."""


class RelayEngine(Driver):
    """Forwards one order at a time to the devices.

    Parameters
    ----------
    spec : Spec
        The settings of the devices: their number, quorum and limits. Rounds, workload, evaluation and deadlines come from the orders.
    history : CountedUpdates
        Which updates of the devices have counted in this run. The engine keeps it up to date, and the caller saves it.
    now : float
        Monotonic seconds.
    """

    def __init__(self, spec: Spec, history: CountedUpdates, now: float) -> None:
        state = self.state = SharedState(spec, history.run_id, now)
        self.history = history
        features = [SampleLimits(state), *([SampleRatio(state, "the relay's --max-samples")] if weights_by_samples(spec) else [])]
        self.dispatcher = Dispatcher(state, PlainRounds(state), features, lambda _version: {}, now)
        self._order = TaskOrder(kind=TaskKind.WAIT)
        if spec.strategy is not None and spec.strategy.methods != ("train",):  # a sum needs all devices, and their samples must be known
            state.needed = range(spec.workers.replicas)

    def start(self, now: float) -> list[msg.Effect]:
        """Wait for devices. Any start may be a restart, after which they need a moment to return."""
        self.state.expect_rejoin(now)
        return self.dispatcher.run(self._advance, now)

    def handle(self, event: msg.Input, now: float) -> list[msg.Effect]:
        """Handle an input and return its effects."""
        assert not isinstance(event, msg.ChangeSpec), "the settings of a relay do not change"
        if isinstance(event, msg.EndJob):
            self.state.stop(event.reason, event.message)
        else:
            self.dispatcher.handle(event, now)
        if isinstance(event, msg.VersionWritten) and (closed := self.state.closed) is not None:
            self.history.propose(closed.number, closed.counted)
        return self.dispatcher.run(self._advance, now)

    def next_deadline(self) -> float | None:
        """Return when the next `Tick` is needed. The job's coordinator, not the relay, decides when the lack of a quorum is fatal."""
        return self.dispatcher.next_deadline()

    def serves(self, version: int) -> bool:
        """Return whether devices may download this version, which is true only for the base of the current order.

        The relay's own mean is never served: with two devices, it would reveal each one's update to the other.
        """
        return self._order.base is not None and version == self._order.base.version

    @property
    def lacks_devices(self) -> bool:
        """Whether the open round cannot complete: it is out of time and too few devices are live, or too many have declined."""
        overdue = self.stage is Stage.OPEN and self.round is not None and self.round.deadlines_missed > 0
        return (overdue and self.members.live_count < self.required) or (self.stage is Stage.OPEN and self._is_declined)

    @property
    def _is_declined(self) -> bool:
        answers = () if self.round is None or self.round.number != self._order.round else self.round.participants.values()
        declined = sum(one.answered is Answered.DECLINED and one.reason.startswith(DECLINED) for one in answers)
        return declined > self.spec.workers.replicas - self.required

    def follow(self, order: TaskOrder, model: GlobalModel | None, now: float, *, needs_all: bool = False) -> list[msg.Effect]:
        """Start carrying out an order. ``model`` is its global model, which is on disk; None for init."""
        assert self.stage is Stage.BETWEEN
        state, dispatcher, devices = self.state, self.dispatcher, self.spec.workers.replicas
        work = order.work or WorkOrder(epochs=1.0, deadline_seconds=self.spec.quorum.round_timeout_seconds)
        self._order, state.closed, state.time_limit = order, None, max(int(work.deadline_seconds * _TIME_SHARE), 1)
        state.needed = range(devices) if needs_all else None
        state.spec = self.spec.model_copy(update={"task": self.spec.task.model_copy(update={"stall_seconds": order.stall_seconds})})
        if model is None:
            workers = self.spec.workers.model_copy(update={"max_initial_bytes": order.max_bytes})
            state.spec = self.spec.model_copy(update={"workers": workers})
            dispatcher.initialization.begin(now, layout_only=order.layout_only)
            return dispatcher.run(self._advance, now)
        self.history.resolve(model.version if order.counted is None else order.counted, devices)
        state.model, state.counted = model, dict(self.history.counted)
        if order.kind is TaskKind.TRAIN:
            workload = self.spec.workload.model_copy(update={"policy": "fixed", "epochs": work.epochs, "min_epochs": work.epochs})
            # The seed of the order differs between relays, so devices with the same index do not share theirs.
            dispatcher.training.open(now, evaluate=order.evaluate, plan=RoundPlan(order.seed, workload))
        else:
            dispatcher.final.begin(order.kind, range(devices), now)
        return dispatcher.run(self._advance, now)

    def give_up(self, now: float) -> list[msg.Effect]:
        """Abandon an order whose result is no longer needed, unless the result is being written."""
        if self.stage is Stage.OPEN:
            self.state.emit(msg.ForgetUpdates())
        if self.stage not in {Stage.CLOSING, Stage.ENDED}:
            self.state.enter(Stage.BETWEEN)
        return self.dispatcher.run(self._advance, now)

    @property
    def report(self) -> UpdateReport:
        """The result of the last order, for all devices together."""
        kind, closed, final = self._order.kind, self.state.closed, self.dispatcher.final
        report = UpdateReport(base="" if self._order.base is None else self._order.base.id)
        if kind is TaskKind.FINISH and final.unfinished:
            return report.model_copy(update={"declined": "failed on devices; see the relay's log"})
        if kind is TaskKind.TRAIN and closed is None:
            return report.model_copy(
                update={"declined": f"{DECLINED} by devices" if self._is_declined else "too few of its devices are live"}
            )
        if kind not in {TaskKind.TRAIN, TaskKind.EVALUATE}:
            return report
        evaluations = final.evaluations if closed is None else closed.evaluations
        fields = combine(one for _, one in sorted(evaluations.items())).as_one_site().evaluation_fields()
        return report.model_copy(update=fields if closed is None else fields | closed.training.training_fields())

    def _advance(self, now: float) -> None:
        if self.stage in FINAL_STAGES:
            if self.dispatcher.final.advance(now):
                self.state.enter(Stage.BETWEEN)
        elif self.stage is not Stage.BETWEEN:
            self.state.update_quorum(now)
            if (ending := self.dispatcher.check_limits(now)) is not None:
                self.state.stop(*ending)
            else:
                self.dispatcher.advance(now)
