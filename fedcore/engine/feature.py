"""The interface through which an optional feature plugs into the engine."""

# ruff: noqa: ARG002 - the arguments are for subclasses

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine.inputs_and_effects import Fault
from fedcore.protocol.messages import FaultCode

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.engine.membership import Worker
    from fedcore.engine.round import Round
    from fedcore.engine.state import EndRequest, SharedState
    from fedcore.metrics.pooling import ClientMetrics
    from fedcore.protocol.events import VersionEvaluated
    from fedcore.protocol.messages import Hello, Order, OrderKind, ReportContent, Welcome
    from fedcore.protocol.sums import TotalReply, TotalRequest
    from fedcore.spec import Spec

RETAINED = "retained"
"""The entry in the result of `Feature.save` that lists versions to keep on disk."""


class Feature:
    """An optional part of a job, such as privacy or model selection.

    Subclasses override the hooks that they need. `fedcore.coordinator.assembly.build_engine`
    selects the features of a job. The engine calls each hook on all of them in order, and on the
    `RoundProtocol` last. A hook that returns a changed copy of its argument receives the result of
    the previous feature.

    Like the engine, a feature has no I/O and no clock. It reads and changes the job through
    ``state``.
    """

    def __init__(self, state: SharedState) -> None:
        self.state = state

    # -- workers -----------------------------------------------------------------------------------

    def admit(self, hello: Hello) -> Fault | None:
        """Return a fault to turn a worker away, or None to let it register.

        The fault from `refuse` is final. With ``FaultCode.BUSY`` the worker tries again later,
        unless another feature refuses it.
        """
        return None

    def redact_hello(self, hello: Hello) -> Hello:
        """Return an admitted registration without what the job must not publish."""
        return hello

    def on_register(self, hello: Hello, welcome: Welcome) -> Welcome:
        """Handle an accepted registration, and return the reply, which a feature may extend.

        To remove a worker in consequence, add it to ``state.evictions``.
        """
        return welcome

    def on_evaluator_register(self, hello: Hello) -> None:
        """Note an accepted registration of a worker that only evaluates."""

    def on_sum(self, worker: Worker, request: TotalRequest) -> TotalReply | None:
        """Return the reply to a request for a sum across sites, or None to leave it to another."""
        return None

    def on_order(self, worker: Worker, order: Order) -> Order:
        """Return the order to send to a worker. A feature may extend or replace it."""
        return order

    def on_report(self, worker: Worker, round_number: int, content: ReportContent) -> None:
        """Observe a worker's report, before the engine decides whether to accept it."""

    def on_evaluator_report(self, worker: Worker, content: ReportContent) -> None:
        """Note any report of a worker that only evaluates. No round protocol screens it."""

    def on_accept(self, worker: Worker, kind: OrderKind, content: ReportContent) -> None:
        """Observe a report that counts: a valid one for ``train``, or any for ``finish``."""

    # -- rounds ------------------------------------------------------------------------------------

    def on_open(self, current: Round) -> None:
        """Prepare a round that has just opened."""

    def on_progress(self, current: Round, now: float) -> None:
        """Observe the open round after a participant has reported its progress in a heartbeat."""

    def check_open(self, current: Round) -> EndRequest | None:
        """Return an end request if the open round should be abandoned, else None.

        If the reason is a success, the round's base becomes the final model. Otherwise the job
        fails.
        """
        return None

    def needs_more_updates(self, current: Round) -> bool:
        """Return whether the open round must stay open, even if a quorum has answered."""
        return False

    def check_close(self, current: Round) -> EndRequest | None:
        """Return an end request if the job should fail rather than aggregate a complete round."""
        return None

    def describe_shortage(self) -> str:
        """Return what to add to the message of a job that has lost its quorum, or ""."""
        return ""

    def summary(self) -> dict[str, Any]:
        """Return additional fields for the ``round_closed`` event."""
        return {}

    def on_committed(self, saved: Mapping[str, Any]) -> None:
        """Observe the checkpoint entries of a new global model, once it is on disk."""

    # -- evaluations and the end -------------------------------------------------------------------

    def screen_evaluations(
        self, evaluations: Mapping[int, ClientMetrics]
    ) -> Mapping[int, ClientMetrics]:
        """Return the workers' evaluations, by index, without the values that must not be pooled.

        It is called for the workers that train, and then for those that only evaluate.
        """
        return evaluations

    def on_evaluated(self, event: VersionEvaluated) -> VersionEvaluated:
        """Handle the evaluation of a global model, and return the event, extended if need be.

        Set ``state.early_success`` to stop training and make that model the final one.
        """
        return event

    def on_final(self, kind: OrderKind) -> None:
        """Prepare a stage after the last round. ``kind`` is its order: evaluate or finish."""

    def check_end(self) -> EndRequest | None:
        """Return an end request if the job should fail although it has done all of its work."""
        return None

    # -- changes and restarts ----------------------------------------------------------------------

    def pin(self, changed: Spec) -> Spec:
        """Return an edited spec, with the old values of the fields that must not change."""
        return changed

    def save(self) -> dict[str, Any]:
        """Return this feature's entries for the checkpoint.

        The values must be serializable as JSON. The versions under `RETAINED` are not pruned from
        disk; one can be added only while it is the newest.
        """
        return {}

    def save_reported(self) -> dict[str, Any]:
        """Return those entries of `save` that the reports of an open round change.

        They are stored with a masked sum, whose workers do not report again after a restart.
        """
        return {}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore this feature from the entries that `save` returned."""


def refuse(reason: str) -> Fault:
    """Return the fault for a worker that the job cannot use. The worker does not try again."""
    return Fault(FaultCode.BAD_REQUEST, reason)


def features_for(
    features: Sequence[Feature], state: SharedState, index: int | None
) -> Sequence[Feature]:
    """Return the features that apply to the worker with this index.

    None apply to a worker that only evaluates.
    """
    return () if state.is_evaluator(index) else features
