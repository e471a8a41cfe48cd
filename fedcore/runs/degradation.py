"""Notice a model that has ended far worse than it began.

Its job may still succeed: `fedcore.engine.features.divergence` fails only a model that is beyond
doubt.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore.spec.main_metric import (
    GOOD_WITHOUT_TRAINING,
    TEST_PREFIX,
    TRAIN_PREFIX,
    has_fallen_far,
)

if TYPE_CHECKING:
    from fedcore.protocol.events import VersionEvaluated
    from fedcore.runs.state import RunState

_LOSSES = ("loss", TEST_PREFIX + "loss")
_LOSS_FACTOR = 10
_LOSS_FACTOR_ON_OTHER_DATA = 100
_MAIN_FACTOR = 3
"""By how much a main metric may grow if lower is better."""


@dataclass(frozen=True, slots=True)
class Degradation:
    """A metric whose last value is far worse than its first."""

    metric: str
    first: float
    last: float | None
    """None for NaN or infinity."""


def find_degradation(state: RunState) -> Degradation | None:
    """Compare a run's last evaluation with its first, or else its training losses."""
    if not state.evaluations:
        return _compare_training(state)
    first = state.evaluations[0]
    last = state.evaluations[-1]
    if first.version == last.version:
        return _compare_training(state)

    # The noise of differential privacy can exceed any limit.
    exact_metrics = first.metrics.keys() - set(last.noisy or ())
    for name in (last.main_metric, *_LOSSES):
        if name is not None and name in exact_metrics and _is_far_worse(name, first, last):
            return Degradation(name, first.metrics[name], last.metrics.get(name))
    if exact_metrics.isdisjoint(_LOSSES):
        return _compare_training(state)
    return None


def _is_far_worse(name: str, first: VersionEvaluated, last: VersionEvaluated) -> bool:
    if name not in last.metrics:
        return name in _LOSSES and name in (last.failed or ())
    before = first.metrics[name]
    after = last.metrics[name]
    is_same_data = _count_samples(first, name) == _count_samples(last, name)

    # Only the main metric on the same data is held to the narrower limits.
    if name != last.main_metric or not is_same_data:
        return name in _LOSSES and _has_grown_far(before, after, is_same_data=is_same_data)
    if name.removeprefix(TEST_PREFIX) in GOOD_WITHOUT_TRAINING:
        return False
    if last.mode == "max":
        return has_fallen_far(before, after)
    return before > 0 and after > _MAIN_FACTOR * before


def _count_samples(evaluation: VersionEvaluated, name: str) -> int:
    if evaluation.test_samples and name.startswith(TEST_PREFIX):
        return evaluation.test_samples
    return evaluation.samples_with_copies


def _compare_training(state: RunState) -> Degradation | None:
    # A rollback may have undone some rounds.
    rounds = state.train_losses.keys() & state.with_quorum.keys()
    if not rounds:
        return None
    before, first_samples = state.train_losses[min(rounds)]
    after, last_samples = state.train_losses[max(rounds)]
    if _has_grown_far(before, after, is_same_data=first_samples == last_samples):
        return Degradation(TRAIN_PREFIX + "loss", before, after)
    return None


def _has_grown_far(before: float, after: float, *, is_same_data: bool) -> bool:
    factor = _LOSS_FACTOR if is_same_data else _LOSS_FACTOR_ON_OTHER_DATA
    # A loss that can be negative, such as a log-density, has no meaningful ratio.
    return before > 0 and after > factor * before
