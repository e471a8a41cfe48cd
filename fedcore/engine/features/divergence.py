"""Fail a job whose training has destroyed its model, so that nothing goes on to use that model.

The last evaluation is compared with the first. Overfitting raises a loss too, but leaves the score
and the training loss intact, so a higher loss alone is not enough.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, NamedTuple

from pydantic import BaseModel

from fedcore.engine.feature import Feature
from fedcore.engine.state import EndRequest
from fedcore.protocol.reasons import EndReason
from fedcore.spec.main_metric import (
    GOOD_WITHOUT_TRAINING,
    MODES,
    TEST_PREFIX,
    TRAIN_PREFIX,
    has_fallen_far,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState
    from fedcore.protocol.events import VersionEvaluated

_FACTOR = 10
_WIDE_FACTOR = 100
"""For weaker evidence: a loss on other samples, a training loss, or a loss without a score."""
_EXPLOSION_FACTOR = 1000
"""A training loss so far above the initial model's loss is not just in another unit."""
_FACTOR_AFTER_EXPLOSION = 2
"""The loss sinks again as a network's units die, but the model stays useless."""
_SMALL_LOSS = 1.0
"""A loss below this grows manyfold by chance, so it counts as this unless the score has fallen."""
_CHANCE = 0.6
"""A score above this is better than guessing one of two classes."""
_CLEAR_GAIN = 0.1
_TRAIN_LOSS = TRAIN_PREFIX + "loss"
_KEY = "divergence"


class Measurement(BaseModel):
    """The metrics without noise of one evaluation."""

    version: int
    samples: int
    metrics: dict[str, float]
    failed: list[str] = []
    """The metrics that were NaN or infinite at every worker."""


_NOTHING = Measurement(version=0, samples=0, metrics={})


class LossHistory(BaseModel):
    """The first and the latest signs of a model's quality. It is saved with each global model."""

    first: Measurement | None = None
    last: Measurement | None = None
    first_train_loss: float | None = None
    last_train_loss: float | None = None
    highest_train_loss: float = 0.0


class LossGrowth(NamedTuple):
    """A loss at the start and at the end of a run. ``last`` is infinite if it was not finite."""

    name: str
    first: float | None
    """None if it has exploded before it was first measured; ``last`` is then its highest value."""
    last: float

    def exceeds(self, factor: float, floor: float = 0.0) -> bool:
        """Return whether it has grown by this factor, from its first value or ``floor``."""
        # A loss that can be negative, such as a log-density, has no meaningful ratio.
        first = self.first or 0.0
        has_grown = first > 0 and self.last > factor * max(first, floor)
        return has_grown or math.isinf(self.last)


class Divergence(Feature):
    """Ends a job as ``Diverged`` in place of its success."""

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        self._history = LossHistory()

    def on_evaluated(self, event: VersionEvaluated) -> VersionEvaluated:
        """Note the evaluation."""
        # The noise of differential privacy can exceed any limit.
        exact = event.metrics.keys() - set(event.noisy or ())
        history = self._history
        history.last = Measurement(
            version=event.version,
            samples=event.samples_with_copies + (event.test_samples or 0),
            metrics={name: event.metrics[name] for name in sorted(exact)},
            failed=list(event.failed_everywhere or ()),
        )
        history.first = history.first or history.last
        return event

    def check_close(self, current: Round) -> None:
        """Note the training loss of the round."""
        loss = current.training.training_fields()["train_loss"]
        if loss is None:
            return
        self._history.last_train_loss = loss
        self._history.highest_train_loss = max(self._history.highest_train_loss, loss)
        if self._history.first_train_loss is None:
            self._history.first_train_loss = loss

    def check_end(self) -> EndRequest | None:
        """Fail the job if its model has diverged."""
        settings = self.state.spec.evaluation
        main_metric = {}
        if settings.metric is not None:
            main_metric[settings.metric] = settings.mode or MODES[settings.metric]
        growth = find_divergence(self._history, main_metric)
        if growth is None:
            return None
        # Sites get this message, and the values may be those of one of them.
        if self.state.spec.workers.sites:
            change = "has grown out of bounds"
        elif growth.first is None:
            change = f"has reached {growth.last:.4g}, and the model has learned nothing"
        elif math.isinf(growth.last):
            change = f"went from {growth.first:.4g} to NaN or infinity"
        else:
            change = f"went from {growth.first:.4g} to {growth.last:.4g}"
        message = f"training has diverged: {growth.name} {change}"
        if not self.state.spec.workers.sites and _fails_only_in_evaluation(self._history, growth):
            message += (
                ", although the training loss has fallen; if the model has BatchNorm, its "
                "statistics may only lag behind, so first resume with more rounds"
            )
        return EndRequest(EndReason.DIVERGED, message)

    def save(self) -> dict[str, Any]:
        """Save the history."""
        return {_KEY: self._history.model_dump(mode="json")}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the history."""
        self._history = LossHistory.model_validate(saved.get(_KEY, {}))


def find_divergence(history: LossHistory, main_metric: Mapping[str, str]) -> LossGrowth | None:
    """Return the loss that shows that a model has diverged, if one does.

    ``main_metric`` has the job's ``evaluation.metric`` with its mode, or is empty.
    """
    # 1. Find the loss and the score that both evaluations have.
    first = history.first or _NOTHING
    last = history.last or _NOTHING
    modes = {**main_metric, **MODES, **main_metric}  # the main metric comes first
    compared = [name for name in modes if name in first.metrics and _has_result(last, name)]
    if first.version == last.version:
        compared = []
    loss = next((name for name in compared if _is_loss(name)), None)
    scores = (name for name in compared if modes[name] == "max" and _shows_quality(name))
    score = next(scores, None)

    # 2. A score must have collapsed, or have stayed at the level of guessing.
    floor = _SMALL_LOSS
    has_no_gain = False
    if score is not None:
        before = first.metrics[score]
        after = last.metrics.get(score)
        has_no_gain = after is None or after <= before
        if after is None or has_fallen_far(before, after):
            floor = 0.0
        elif not _has_learned_nothing(before, after):
            return None

    # 3. Without an evaluated loss, only the training loss is left.
    if loss is None:
        explosion = _find_explosion(history) if has_no_gain else None
        return _find_training_growth(history, floor) or explosion

    # 4. Ask for more growth where something else could explain it, and for less after an explosion.
    first_loss = first.metrics[loss]
    growth = LossGrowth(loss, first_loss, last.metrics.get(loss, math.inf))
    peak = history.highest_train_loss / max(first_loss, _SMALL_LOSS)
    fits_its_data = history.last_train_loss is not None and history.last_train_loss < first_loss
    # Without a score, only the training loss can rule out overfitting, or a GAN's ups and downs.
    may_be_sound = score is None and (fits_its_data or peak <= _WIDE_FACTOR)
    factor = _FACTOR
    if may_be_sound or first.samples != last.samples:
        factor = _WIDE_FACTOR
    elif peak > _EXPLOSION_FACTOR:
        factor = _FACTOR_AFTER_EXPLOSION
    return growth if growth.exceeds(factor, floor) else None


def _fails_only_in_evaluation(history: LossHistory, growth: LossGrowth) -> bool:
    """Return whether a model whose evaluated loss has grown still fits its data in training."""
    if history.last_train_loss is None or history.first_train_loss is None or growth.first is None:
        return False
    return history.last_train_loss < min(history.first_train_loss, growth.first)


def _find_training_growth(history: LossHistory, floor: float) -> LossGrowth | None:
    if history.first_train_loss is None or history.last_train_loss is None:
        return None
    growth = LossGrowth(_TRAIN_LOSS, history.first_train_loss, history.last_train_loss)
    return growth if growth.exceeds(_WIDE_FACTOR, floor) else None


def _find_explosion(history: LossHistory) -> LossGrowth | None:
    """Return a training loss that was huge, and has settled without fitting the data."""
    last = history.last_train_loss
    if last is None or last < _SMALL_LOSS or history.highest_train_loss <= _EXPLOSION_FACTOR * last:
        return None
    return LossGrowth(_TRAIN_LOSS, None, history.highest_train_loss)


def _has_result(measurement: Measurement, name: str) -> bool:
    return name in measurement.metrics or name in measurement.failed


def _is_loss(name: str) -> bool:
    return name.endswith(("loss", "rmse"))


def _shows_quality(name: str) -> bool:
    return name.removeprefix(TEST_PREFIX) not in GOOD_WITHOUT_TRAINING


def _has_learned_nothing(before: float, after: float) -> bool:
    """Return whether a score, from 0 to 1 or in percent, is low and has hardly risen."""
    scale = 100 if max(before, after) > 1 else 1
    return after / scale < min(_CHANCE, before / scale + _CLEAR_GAIN)
