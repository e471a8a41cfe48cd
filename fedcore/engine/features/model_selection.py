"""``spec.evaluation``: keep the global model with the best main metric, and stop early."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from pydantic import BaseModel

from fedcore._util.text import count, first_names
from fedcore.engine.feature import RETAINED, Feature
from fedcore.engine.state import EndRequest
from fedcore.protocol.messages import OrderKind
from fedcore.protocol.reasons import EndReason
from fedcore.spec.indexes import parse_indexes
from fedcore.spec.main_metric import MODES, TEST_PREFIX, Mode, default_metric
from fedcore.spec.quorum import sample_size

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState
    from fedcore.protocol.events import VersionEvaluated
    from fedcore.spec import Spec

_COMPARABLE_SHARE = 0.7
"""The least ratio of two values of `Coverage.share` that are comparable."""
_MAX_IGNORED = 5
"""After this many ignored evaluations in a row, the missing workers count as gone for good."""
_MAX_NAMES = 8


class Coverage(NamedTuple):
    """The data behind a value of the main metric."""

    indexes: str = ""
    """Of the workers that have reported it; empty if each round samples others."""
    share: float = 1.0
    """If the clients are sampled or simulated, so that indexes do not tell: the share of the
    evaluated samples that have the metric."""

    @property
    def workers(self) -> frozenset[int]:
        """``indexes`` as a set."""
        return parse_indexes(self.indexes) if self.indexes else frozenset()

    def includes(self, other: Coverage) -> bool:
        """Return whether none of the other value's data is missing from this one."""
        return self.workers >= other.workers and self.share >= _COMPARABLE_SHARE * other.share

    def matches(self, other: Coverage) -> bool:
        """Return whether both values are from the same data."""
        return self.includes(other) and other.includes(self)


class EarlierBest(NamedTuple):
    """The fields of `SelectionState` from before some workers counted as gone."""

    coverage: Coverage
    version: int | None
    value: float | None
    since_version: int | None


class SelectionState(BaseModel):
    """The history of the main metric, as far as selection and early stopping need it.

    It is saved with each global model.
    """

    metric: str | None = None
    mode: Mode | None = None
    last_version: int = -1
    best_version: int | None = None
    best_value: float | None = None
    coverage: Coverage | None = None
    """That of the values which are being compared."""
    since_version: int | None = None
    """See `fedcore.protocol.events.VersionEvaluated.best_since_version`."""
    earlier: EarlierBest | None = None
    """It competes again if those workers return."""
    ignored: int = 0
    """Number of the latest evaluations that lack some of it."""
    is_improving: bool = True
    """Whether the last value that was compared is the best one."""
    reference: float | None = None
    """The value of the last improvement that was larger than ``minDelta``."""
    stalled: int = 0
    """Number of evaluations since that improvement."""


class ModelSelection(Feature):
    """Retains the best model, and stops training at the target or when patience runs out.

    A global model is evaluated during the next round. If training stops early, that round is
    aborted, so the final model is the one that caused the stop. A restarted coordinator decides
    again from the checkpoint of that model and its evaluation in the event log.

    A model whose main metric has failed is no improvement. An inexact value counts as missing.

    Only values from the same workers are compared, since a missing site may be the hard one. A
    value that lacks a worker is ignored. The comparison starts again if a worker is added, or gone
    for good. If rounds sample their workers, each value counts as an estimate for all of them.
    """

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        settings = state.spec.evaluation
        mode = settings.mode or MODES.get(settings.metric or "")
        self.selection = SelectionState(metric=settings.metric, mode=mode)

    def on_evaluated(self, event: VersionEvaluated) -> VersionEvaluated:
        """Compare the main metric with its best value, and add the result to the event."""
        selection = self.selection
        failed_metrics = event.failed or ()
        if selection.metric is None:
            self._choose_metric([*event.metrics, *failed_metrics])

        value = event.metrics.get(selection.metric or "")
        if selection.metric in (event.inexact or ()):
            value = None
        coverage = self._coverage(event)
        is_new = event.version > selection.last_version
        lacks_data = selection.coverage is not None and not coverage.includes(selection.coverage)
        is_gone_for_good = is_new and selection.ignored >= _MAX_IGNORED
        is_ignored = value is not None and lacks_data and not is_gone_for_good
        if is_ignored:
            value = None
            if is_new:
                selection.last_version = event.version
                selection.ignored += 1

        if value is not None and is_new:
            selection.ignored = 0
            self._adopt(coverage, event.version)

        # A failed metric counts as an evaluation without improvement, but a missing one does not
        # count at all. Nor does the second evaluation of a version.
        has_result = value is not None or selection.metric in failed_metrics
        if has_result and is_new:
            selection.last_version = event.version
            # Count the evaluation as one without improvement (`stalled`). `_compare` resets that
            # count if the metric has improved enough.
            selection.stalled += 1
            if value is not None:
                self._compare(event.version, value)
            if not event.final:
                self.state.early_success = self._find_stop(event.version, value)

        return event.model_copy(
            update={
                "main_metric": selection.metric,
                "mode": selection.mode,
                "best_version": selection.best_version,
                "reached_target": self._reaches_target(value) or None,
                "not_compared": is_ignored or None,
                "best_since_version": selection.since_version,
            }
        )

    def _choose_metric(self, reported: list[str]) -> None:
        """Choose the main metric of a job that names none, if a well-known one is reported."""
        name = default_metric(reported)
        if name is not None:
            self.selection.metric = name
            self.selection.mode = MODES[name]

    def _reaches_target(self, value: float | None) -> bool:
        target = self.state.spec.evaluation.target
        return value is not None and target is not None and self._gain(value, target) >= 0

    @property
    def _is_test_metric(self) -> bool:
        metric = self.selection.metric or ""
        return self.state.spec.workers.evaluators > 0 and metric.startswith(TEST_PREFIX)

    def _coverage(self, event: VersionEvaluated) -> Coverage:
        metric = self.selection.metric or ""
        if metric in (event.server or ()):  # the strategy does not say how much data it has
            return Coverage()
        indexes = (event.metric_indexes or {}).get(metric, event.indexes or "")
        spec = self.state.spec
        if spec.simulation is None:
            is_sampled = sample_size(spec.quorum, spec.workers.trainers) < spec.workers.trainers
        else:
            is_sampled = spec.simulation.sample_size < spec.simulation.clients
        if self._is_test_metric or (spec.simulation is None and not is_sampled):
            return Coverage(indexes)
        samples = (event.metric_samples or {}).get(metric, event.samples)
        return Coverage("" if is_sampled else indexes, samples / max(event.samples, 1))

    def _adopt(self, coverage: Coverage, version: int) -> None:
        """Compare values of this coverage from now on."""
        selection = self.selection
        before = selection.coverage
        if before is not None and before.matches(coverage):
            return
        selection.coverage = coverage
        selection.reference = None  # so patience starts again

        # If the missing workers have returned, so does the best model that they have evaluated.
        earlier = selection.earlier
        if earlier is not None and coverage.includes(earlier.coverage):
            selection.earlier = None
            if coverage.matches(earlier.coverage):
                selection.best_version = earlier.version
                selection.best_value = earlier.value
                selection.since_version = earlier.since_version
                return

        # Otherwise start again. If workers have gone, put the best model aside for their return.
        if before is not None and not coverage.includes(before):
            selection.earlier = selection.earlier or EarlierBest(
                before, selection.best_version, selection.best_value, selection.since_version
            )
            selection.since_version = version
        elif not selection.is_improving:
            selection.since_version = version
        selection.best_value = None

    def _gain(self, value: float, other: float) -> float:
        """Return by how much ``value`` is better than ``other``."""
        return value - other if self.selection.mode == "max" else other - value

    def _compare(self, version: int, value: float) -> None:
        """Update the best model and the count for patience with a new value of the main metric."""
        selection = self.selection
        if selection.best_value is None or self._gain(value, selection.best_value) > 0:
            selection.best_version = version
            selection.best_value = value
        selection.is_improving = selection.best_version == version

        # Any improvement makes a best model, but only one of more than `min_delta` resets the count
        # for patience. `reference` is the value at the last such reset.
        min_delta = self.state.spec.evaluation.min_delta or 0.0
        if selection.reference is None or self._gain(value, selection.reference) > min_delta:
            selection.reference = value
            selection.stalled = 0

    def _find_stop(self, version: int, value: float | None) -> EndRequest | None:
        """Return why training stops after the version that has this value, if it does."""
        selection = self.selection
        settings = self.state.spec.evaluation
        if self._reaches_target(value):
            reached = f"{selection.metric} was {value:.4g} after {count(version, 'round')}"
            message = f"{reached}; the target is {settings.target:g}"
            return EndRequest(EndReason.TARGET_REACHED, message)

        is_out_of_patience = (
            settings.patience is not None and selection.stalled >= settings.patience
        )
        if not is_out_of_patience or selection.best_value is None:
            return None
        message = (
            f"{selection.metric} did not improve in {count(selection.stalled, 'evaluation')}; "
            f"its best value was {selection.best_value:.4g} after "
            f"{count(selection.best_version or 0, 'round')}"
        )
        return EndRequest(EndReason.NO_IMPROVEMENT, message)

    def check_open(self, current: Round) -> EndRequest | None:  # noqa: ARG002 - the signature of the hook
        """Fail a job with a target or patience as soon as it is clear that nobody evaluates."""
        state = self.state
        if not self._awaits_metric:
            return None
        # A strategy may compute the metric itself.
        if state.spec.strategy is not None:
            return None
        # A worker that has yet to register may be able to evaluate.
        if state.members.live_count < state.spec.workers.replicas:
            return None
        if any(OrderKind.EVALUATE in worker.kinds for worker in state.members.live()):
            return None
        return self._fail_without_metric(
            "no worker evaluates; a task needs evaluate() and validation samples, a private job "
            "privacy.metrics"
        )

    def check_end(self) -> EndRequest | None:
        """Fail a job with a target or patience if no evaluation had a value of the main metric."""
        if not self._awaits_metric:
            return None
        last = self.state.evaluation
        if last is not None and self.selection.metric in (last.inexact or ()):
            return self._fail_without_metric(
                "no value was exact enough to compare: it has wide bounds, or leaves out "
                "infinite values"
            )
        reported = first_names(sorted(self.state.metrics) or ["none"], _MAX_NAMES)
        return self._fail_without_metric(
            f"no evaluation had a finite value for it; the last metrics were: {reported}"
        )

    @property
    def _awaits_metric(self) -> bool:
        """Whether the job needs its main metric and has never had a value for it."""
        settings = self.state.spec.evaluation
        needs_metric = settings.target is not None or settings.patience is not None
        return needs_metric and self.selection.best_version is None

    def _fail_without_metric(self, why: str) -> EndRequest:
        settings = self.state.spec.evaluation
        field = "patience" if settings.target is None else "target"
        message = f"evaluation.{field} needs the metric {settings.metric}, but {why}"
        return EndRequest(EndReason.TASK_FAILED, message)

    def pin(self, changed: Spec) -> Spec:
        """Keep the main metric and its direction. Target and patience may change."""
        old = self.state.spec.evaluation
        if changed.evaluation.metric == old.metric and changed.evaluation.mode == old.mode:
            return changed
        # The new target and patience are meant for the new metric, so ignore them too.
        return changed.model_copy(update={"evaluation": old})

    def save(self) -> dict[str, Any]:
        """Save the history of the main metric, and retain the best version."""
        entries: dict[str, Any] = {"selection": self.selection.model_dump(mode="json")}
        if self.selection.best_version is not None:
            entries[RETAINED] = [self.selection.best_version]
        if self.selection.earlier is not None:
            entries[RETAINED].append(self.selection.earlier.version)
        return entries

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the history of the main metric."""
        if "selection" in saved:
            self.selection = SelectionState.model_validate(saved["selection"])
