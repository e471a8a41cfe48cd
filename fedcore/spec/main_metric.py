"""The main metric of a job, which selects the best model, and which direction is better."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Collection

Mode: TypeAlias = Literal["max", "min"]

TEST_PREFIX = "test_"
"""Prefix of the metrics from workers that only evaluate (``workers.evaluators``)."""
TRAIN_PREFIX = "train_"
"""Prefix of the metrics from training, in tables and plots."""
_HIGHER_IS_BETTER = (
    "accuracy",
    "roc_auc",
    "auc",
    "average_precision",
    "f1",
    "dice",
    "map",
    "r2",
    "precision",
    "recall",
)
_LOWER_IS_BETTER = ("perplexity", "rmse", "loss", "brier_score", "calibration", "hd95")
_MODES: dict[str, Mode] = {
    **dict.fromkeys(_HIGHER_IS_BETTER, "max"),
    **dict.fromkeys(_LOWER_IS_BETTER, "min"),
}
MODES = _MODES | {TEST_PREFIX + name: mode for name, mode in _MODES.items()}
"""The metrics whose direction is known, in the order in which they become the default main
metric."""
GOOD_WITHOUT_TRAINING = frozenset({"precision", "recall", "calibration"})
"""A useless model can be perfect by these metrics."""
_FAR_DROP = 0.25
_FAR_DROP_SHARE = 1 / 3


def has_fallen_far(before: float, after: float) -> bool:
    """Return whether a score has lost more than 0.25, and more than a third of its value."""
    return before - after > max(_FAR_DROP, _FAR_DROP_SHARE * abs(before))


def default_metric(names: Collection[str]) -> str | None:
    """Return the main metric for a job that names none: the first of `MODES` that is reported."""
    return next((name for name in MODES if name in names), None)


def main_first(names: Collection[str], main: str | None) -> list[str]:
    """Return metric names in the order for display.

    The main metric comes first, then accuracy, loss, and the others alphabetically. Those of the
    test set come last.
    """
    # False sorts before True, so `name != main` puts the main metric first, and so on.
    return sorted(
        names,
        key=lambda name: (
            name != main,
            name.startswith(TEST_PREFIX),
            name != "accuracy",
            name != "loss",
            name,
        ),
    )


def leading_metric(names: Collection[str], main: str | None) -> str | None:
    """Return the metric to show where there is room for only one, or None if there are none."""
    if main in names:
        return main
    return default_metric(names) or min(names, default=None)
