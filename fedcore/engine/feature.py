"""The interface through which an optional feature plugs into the engine."""

# ruff: noqa: ARG002 - the arguments are for subclasses

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine.messages import Fault
from fedcore.protocol.messages import MAX_SAMPLES, FaultCode

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from fedcore.engine.membership import Worker
    from fedcore.engine.messages import SubmitUpdate
    from fedcore.engine.round import Round
    from fedcore.engine.state import EndRequest, SharedState
    from fedcore.protocol.events import VersionEvaluated
    from fedcore.protocol.messages import Hello, TaskKind, TaskOrder, UpdateReport, Welcome
    from fedcore.spec import Spec


class Feature:
    """Hooks into the life of a job. Each does nothing by default, so a feature overrides only those that it needs.

    `fedcore.coordinator.assembly.build_engine` selects the features of a job. Like the engine, they have no I/O and no clock.
    """

    def __init__(self, state: SharedState) -> None:
        self.state = state

    # -- workers ---------------------------------------------------------------------------------------------------------------------------

    def check_worker(self, hello: Hello) -> Fault | None:
        """Return a fault to turn away a worker that registers, or None to admit it.

        The fault from `refuse` is final. With ``FaultCode.BUSY`` the worker tries again later, unless another feature refuses it.
        """
        return None

    def evictions(self) -> Iterable[tuple[Worker, str]]:
        """Return the workers that have to register again because of another's registration, each with the reason."""
        return ()

    def on_register(self, hello: Hello, welcome: Welcome) -> Welcome:
        """Return the reply to an accepted registration."""
        return welcome

    def on_order(self, worker: Worker, order: TaskOrder) -> TaskOrder:
        """Return the order that is sent to a worker."""
        return order

    def on_report(self, worker: Worker, round_number: int, report: UpdateReport) -> None:
        """Observe the answer to a task, whether or not it is accepted."""

    def sample_range(self, report: UpdateReport, allowed: range) -> range:
        """Return the sample counts that a report may claim."""
        return allowed

    # -- rounds ----------------------------------------------------------------------------------------------------------------------------

    def on_open(self, current: Round, sampled: Sequence[Worker]) -> None:
        """Prepare a round that has just opened."""

    def on_progress(self, current: Round, now: float) -> None:
        """Observe the heartbeat of a participant."""

    def on_accept(self, report: UpdateReport, weight: int) -> int:
        """Return the aggregation weight of an update that the open round has accepted."""
        return weight

    def check_open(self, current: Round) -> EndRequest | None:
        """Return why the open round has to be the last, if so. With a successful reason, the current global model becomes the final one."""
        return None

    def check_close(self, current: Round) -> EndRequest | None:
        """Return why the job fails instead of closing this round, if it does."""
        return None

    def describe_shortage(self) -> str:
        """Return why the current round lacks usable answers, if this feature knows."""
        return ""

    def summary(self) -> dict[str, Any]:
        """Return additional fields for the ``round_closed`` event."""
        return {}

    def on_written(self, saved: Mapping[str, Any]) -> None:
        """Observe the state that was stored with a new global model."""

    def awaits(self, worker: Worker, round_number: int) -> bool:
        """Return whether this feature takes the worker's update for a round that has closed."""
        return False

    def take(self, worker: Worker, event: SubmitUpdate, arrived: float) -> None:
        """Take a valid update for which `awaits` is true."""

    # -- evaluations and the end -----------------------------------------------------------------------------------------------------------

    def on_evaluated(self, event: VersionEvaluated) -> VersionEvaluated:
        """Return the event for an evaluated global model. Setting ``state.early_success`` makes that model the final one."""
        return event

    def on_final(self, kind: TaskKind) -> None:
        """Prepare a stage after the last round."""

    def on_finished(self, worker: Worker, report: UpdateReport) -> None:
        """Observe the answer to a ``finish`` task."""

    def retained(self) -> Sequence[int]:
        """Return the earlier global models that must stay on disk. One can be added only while it is the newest."""
        return ()

    # -- changes and restarts --------------------------------------------------------------------------------------------------------------

    def pin(self, changed: Spec) -> Spec:
        """Return a changed spec with those fields reset that must not change while this feature is in use."""
        return changed

    def save(self) -> dict[str, Any]:
        """Return entries for the checkpoint, as JSON."""
        return {}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Read the entries of a checkpoint. An older checkpoint may lack them."""

    def can_reopen(self) -> bool:
        """Return whether a round can open after a restart before workers have registered again."""
        return True


def refuse(reason: str) -> Fault:
    """Return the fault for a worker that the job cannot use. The worker does not try again."""
    return Fault(FaultCode.BAD_REQUEST, reason)


def features_for(features: Sequence[Feature], state: SharedState, index: int | None) -> Sequence[Feature]:
    """Return the features that apply to the worker in a slot: none if it only evaluates."""
    return () if state.is_evaluator(index) else features


def allowed_samples(features: Iterable[Feature], report: UpdateReport, registered: int) -> range:
    """Return the sample counts that a report may claim: by default from 1 to the number that the worker registered with."""
    allowed = range(1, min(registered, MAX_SAMPLES) + 1)
    for feature in features:
        allowed = feature.sample_range(report, allowed)
    return allowed


def sample_bound(spec: Spec, worker: Worker, *, evaluation: bool = False) -> int:
    """Return the training or validation samples that a worker has registered with, or the job's limit if it did not know them."""
    if worker.eval_samples_unknown if evaluation else worker.samples_unknown:
        return spec.workers.sample_limit(worker.index) or MAX_SAMPLES
    return worker.eval_samples if evaluation else worker.samples
