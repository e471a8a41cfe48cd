"""Model selection: keep the global model with the best value of the main metric, and stop early
(``spec.evaluation``).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from pydantic import BaseModel

from fedcore._util.text import count, first_names
from fedcore.engine.feature import Feature
from fedcore.engine.state import EndRequest
from fedcore.protocol.messages import TaskKind
from fedcore.protocol.reasons import EndReason
from fedcore.spec.main_metric import MODES, TEST_PREFIX, Mode, default_metric
from fedcore.spec.quorum import sample_size

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState
    from fedcore.protocol.events import VersionEvaluated
    from fedcore.spec import Spec

_COMPARABLE = 0.7
"""Two evaluations are comparable if each has at least this fraction of the other's coverage. The
default quorum is just above it."""


class Coverage(NamedTuple):
    """The samples behind a value of the main metric, and those of all workers that have taken part
    in its evaluation.
    """

    samples: int = 0
    evaluated: int = 0


class SelectionState(BaseModel):
    """The history of the main metric, as far as selection and early stopping need it.

    It is saved with each global model.
    """

    metric: str | None = None
    mode: Mode | None = None
    last_version: int = -1
    best_version: int | None = None
    best_value: float | None = None
    best_coverage: Coverage = Coverage()
    widest_coverage: Coverage = Coverage()
    reference: float | None = None
    """The value of the last improvement that was larger than ``minDelta``."""
    stalled: int = 0
    """Number of evaluations since that improvement."""


class ModelSelection(Feature):
    """Tracks the main metric, retains the best model, and stops training at the target or when
    patience runs out.

    A global model is evaluated during the next round. If training stops early, that round is
    aborted, so the final model is the one that caused the stop. A restarted coordinator decides
    again from the checkpoint of that model and its evaluation in the event log.

    A model whose main metric has failed is no improvement. An evaluation that covers much less data
    than an earlier one is ignored, since the missing sites may be the hard ones. One that covers
    much more than the best so far replaces it.
    """

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        settings = state.spec.evaluation
        self.selection = SelectionState(
            metric=settings.metric, mode=settings.mode or MODES.get(settings.metric or "")
        )

    def on_evaluated(self, event: VersionEvaluated) -> VersionEvaluated:
        """Compare the main metric with its best value, and add the result to the event."""
        own, target = self.selection, self.state.spec.evaluation.target
        if (
            own.metric is None
            and (name := default_metric([*event.metrics, *(event.failed or ())])) is not None
        ):
            own.metric, own.mode = name, MODES[name]
        value, coverage = event.metrics.get(own.metric or ""), self._coverage(event)
        is_ignored = value is not None and self._is_narrower(coverage, own.widest_coverage)
        value = None if is_ignored else value
        reached = value is not None and target is not None and self._gain(value, target) >= 0
        # It may be evaluated twice.
        if (
            value is not None or own.metric in (event.failed or ())
        ) and event.version > own.last_version:
            own.last_version, own.stalled = event.version, own.stalled + 1
            if value is not None:
                self._compare(event.version, value, coverage)
            if not event.final:
                self.state.early_success = self._find_stop(
                    event.version, value if reached else None
                )
        fields = {"main_metric": own.metric, "mode": own.mode, "best_version": own.best_version}
        return event.model_copy(
            update=fields | {"reached_target": reached or None, "not_compared": is_ignored or None}
        )

    @property
    def _is_test_metric(self) -> bool:
        return bool(self.state.spec.workers.evaluators) and (
            self.selection.metric or ""
        ).startswith(TEST_PREFIX)

    def _coverage(self, event: VersionEvaluated) -> Coverage:
        metric = self.selection.metric or ""
        if metric in (event.server or ()):  # the strategy does not say how much data it has
            return Coverage(1, 1)
        evaluated = (event.test_samples or 0) if self._is_test_metric else event.samples
        return Coverage((event.metric_samples or {}).get(metric, evaluated), evaluated)

    def _size(self, coverage: Coverage) -> float:
        """Return the samples behind a value.

        If rounds sample their clients, that number varies by design, so return its share.
        """
        spec = self.state.spec
        if spec.simulation is None:
            is_sampled = sample_size(spec.quorum, spec.workers.trainers) < spec.workers.trainers
        else:
            is_sampled = spec.simulation.sample_size < spec.simulation.clients
        return (
            coverage.samples / max(coverage.evaluated, 1)
            if is_sampled and not self._is_test_metric
            else coverage.samples
        )

    def _is_narrower(self, coverage: Coverage, other: Coverage) -> bool:
        return self._size(coverage) < _COMPARABLE * self._size(other)

    def _gain(self, value: float, other: float) -> float:
        return value - other if self.selection.mode == "max" else other - value

    def _compare(self, version: int, value: float, coverage: Coverage) -> None:
        own = self.selection
        own.widest_coverage = max(own.widest_coverage, coverage, key=self._size)
        if self._is_narrower(own.best_coverage, coverage):
            own.best_value = own.reference = None
        if own.best_value is None or self._gain(value, own.best_value) > 0:
            own.best_version, own.best_value, own.best_coverage = version, value, coverage
        if own.reference is None or self._gain(value, own.reference) > (
            self.state.spec.evaluation.min_delta or 0.0
        ):
            own.reference, own.stalled = value, 0

    def _find_stop(self, version: int, reached: float | None) -> EndRequest | None:
        """Return why training stops after this version, if it does.

        ``reached`` is its value if that has reached the target.
        """
        own, settings = self.selection, self.state.spec.evaluation
        if reached is not None:
            message = (
                f"{own.metric} was {reached:.4g} after {count(version, 'round')}; the target is "
                f"{settings.target:g}"
            )
            return EndRequest(EndReason.TARGET_REACHED, message)
        if settings.patience is None or own.best_value is None or own.stalled < settings.patience:
            return None
        best = (
            f"its best value was {own.best_value:.4g} after {count(own.best_version or 0, 'round')}"
        )
        return EndRequest(
            EndReason.NO_IMPROVEMENT,
            f"{own.metric} did not improve in {count(own.stalled, 'evaluation')}; {best}",
        )

    def check_open(self, current: Round) -> EndRequest | None:  # noqa: ARG002 - the signature of the hook
        """Fail a job with a target or patience as soon as all workers have registered, if none of
        them can evaluate.
        """
        state = self.state
        if (
            state.spec.strategy is not None
            or state.members.live_count < state.spec.workers.replicas
        ):
            return None
        if any(TaskKind.EVALUATE in worker.kinds for worker in state.members.live()):
            return None
        return self._refuse_stopping(
            "no worker evaluates; a task needs evaluate() and validation samples, a private job "
            "privacy.metrics"
        )

    def check_end(self) -> EndRequest | None:
        """Fail a job with a target or patience if no evaluation had a value of the main metric."""
        reported = first_names(sorted(self.state.metrics) or ["none"], 8)
        return self._refuse_stopping(
            f"no evaluation had a finite value for it; the last metrics were: {reported}"
        )

    def _refuse_stopping(self, why: str) -> EndRequest | None:
        settings = self.state.spec.evaluation
        if self.selection.best_version is not None or (
            settings.target is None and settings.patience is None
        ):
            return None
        field = "patience" if settings.target is None else "target"
        return EndRequest(
            EndReason.TASK_FAILED,
            f"evaluation.{field} needs the metric {settings.metric}, but {why}",
        )

    def retained(self) -> list[int]:
        """Return the best version."""
        return [] if self.selection.best_version is None else [self.selection.best_version]

    def pin(self, changed: Spec) -> Spec:
        """Keep the main metric and its direction. Target and patience may change."""
        old = self.state.spec.evaluation
        evaluation = (
            changed.evaluation
            if (changed.evaluation.metric, changed.evaluation.mode) == (old.metric, old.mode)
            else old
        )
        return changed.model_copy(update={"evaluation": evaluation})

    def save(self) -> dict[str, Any]:
        """Save the best value, and the evaluations since the last improvement."""
        return {"selection": self.selection.model_dump(mode="json")}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the history of the main metric."""
        if "selection" in saved:
            self.selection = SelectionState.model_validate(saved["selection"])
