"""Model selection: keep the global model with the best value of the main metric, and stop early (``spec.evaluation``)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pydantic import BaseModel

from fedcore._util.text import count
from fedcore.engine.feature import Feature
from fedcore.engine.state import EndRequest
from fedcore.protocol.reasons import EndReason
from fedcore.spec.main_metric import MODES, Mode, default_metric

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.state import SharedState
    from fedcore.protocol.events import VersionEvaluated
    from fedcore.spec import Spec


class SelectionState(BaseModel):
    """The history of the main metric, as far as selection and early stopping need it. It is saved with each global model."""

    metric: str | None = None
    mode: Mode | None = None
    last_version: int = -1
    best_version: int | None = None
    best_value: float | None = None
    reference: float | None = None
    """The value of the last improvement that was larger than ``minDelta``."""
    stalled: int = 0
    """Number of evaluations since that improvement."""


class ModelSelection(Feature):
    """Tracks the main metric, retains the best model, and stops training at the target or when patience runs out.

    A global model is evaluated during the next round. If training stops early, that round is aborted, so the final model is the one that
    caused the stop. A restarted coordinator decides again from the checkpoint of that model and its evaluation in the event log.
    """

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        settings = state.spec.evaluation
        self.selection = SelectionState(metric=settings.metric, mode=settings.mode or MODES.get(settings.metric or ""))

    def on_evaluated(self, event: VersionEvaluated) -> VersionEvaluated:
        """Compare the main metric with its best value, and add the result to the event."""
        own, target = self.selection, self.state.spec.evaluation.target
        if own.metric is None and (name := default_metric(event.metrics)) is not None:
            own.metric, own.mode = name, MODES[name]
        value = event.metrics.get(own.metric or "")
        reached = value is not None and target is not None and self._gain(value, target) >= 0
        if value is not None and event.version > own.last_version:  # a version may be evaluated twice
            self._count(event.version, value)
            if not event.final:
                self.state.early_success = self._find_stop(event.version, value, reached=reached)
        fields = {"main_metric": own.metric, "mode": own.mode, "best_version": own.best_version, "reached_target": reached or None}
        return event.model_copy(update=fields)

    def _gain(self, value: float, other: float) -> float:
        return value - other if self.selection.mode == "max" else other - value

    def _count(self, version: int, value: float) -> None:
        own = self.selection
        own.last_version, own.stalled = version, own.stalled + 1
        if own.best_value is None or self._gain(value, own.best_value) > 0:
            own.best_version, own.best_value = version, value
        if own.reference is None or self._gain(value, own.reference) > (self.state.spec.evaluation.min_delta or 0.0):
            own.reference, own.stalled = value, 0

    def _find_stop(self, version: int, value: float, *, reached: bool) -> EndRequest | None:
        own, settings = self.selection, self.state.spec.evaluation
        if reached:
            message = f"{own.metric} was {value:.4g} after {count(version, 'round')}; the target is {settings.target:g}"
            return EndRequest(EndReason.TARGET_REACHED, message)
        if settings.patience is None or own.stalled < settings.patience:
            return None
        best = f"its best value was {own.best_value:.4g} after {count(own.best_version or 0, 'round')}"
        return EndRequest(EndReason.NO_IMPROVEMENT, f"{own.metric} did not improve in {count(own.stalled, 'evaluation')}; {best}")

    def retained(self) -> list[int]:
        """Return the best version."""
        return [] if self.selection.best_version is None else [self.selection.best_version]

    def pin(self, changed: Spec) -> Spec:
        """Keep the main metric and its direction. Target and patience may change."""
        old = self.state.spec.evaluation
        evaluation = changed.evaluation if (changed.evaluation.metric, changed.evaluation.mode) == (old.metric, old.mode) else old
        return changed.model_copy(update={"evaluation": evaluation})

    def save(self) -> dict[str, Any]:
        """Save the best value, and the evaluations since the last improvement."""
        return {"selection": self.selection.model_dump(mode="json")}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the history of the main metric."""
        if "selection" in saved:
            self.selection = SelectionState.model_validate(saved["selection"])
