"""Workload policies: how many epochs a worker gets in the next round.

- ``fixed``: always ``workload.epochs``.
- ``aimd``: fewer epochs after a late update, more after a timely one. This is additive increase,
  multiplicative decrease (Chiu and Jain, Computer Networks and ISDN Systems 17, 1989), with
  lateness as the congestion signal.
- ``deadline``: measures each worker's pace, and gives it as many epochs as it can complete by the
  time that most workers finish.

A worker that can train only whole epochs gets the policy's number rounded down, and at least one.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from statistics import median
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from fedcore.spec import Workload


DECREASE = 0.5
SMOOTHING = 0.5
"""Weight of the newest value in moving averages. They follow a change of speed within two
rounds."""
MIN_DONE = 0.01
"""Minimum completed fraction of a task from which the pace is estimated. Less would be too
inaccurate."""

_INCREMENT_EPOCHS = 0.25
"""Epochs that ``aimd`` adds after a timely update."""
_ROUNDING = 1e-9
"""Keeps a whole number of epochs from being rounded down because of a floating-point error."""


@dataclass(frozen=True, slots=True)
class Pace:
    """Measured speed of one worker. It is saved with the job's state."""

    epochs: float | None = None
    """Epochs of the next task with ``aimd``; None for ``workload.epochs``."""
    epoch_seconds: float | None = None
    """Moving average of training seconds per epoch."""
    transfer_seconds: float | None = None
    """Moving average of the rest of a round trip, in seconds: transfers, evaluation, waiting."""


@dataclass(frozen=True, slots=True)
class Cohort:
    """Statistics over a round's participants, for the ``deadline`` policy."""

    target_seconds: float | None
    """The round-trip time that every worker should aim for; None before the first measurement."""
    epoch_seconds: float = 0.0
    """Median training time per epoch. It stands in for workers that have not been measured yet."""
    transfer_seconds: float = 0.0
    """Median of the rest of a round trip, used in the same way."""


def cohort(workload: Workload, paces: Sequence[Pace]) -> Cohort:
    """Return the statistics of a round's participants, given their paces."""
    epoch_seconds = []
    transfer_seconds = []
    trip_seconds = []
    for pace in paces:
        if pace.epoch_seconds is None:
            continue
        transfer = pace.transfer_seconds or 0.0
        epoch_seconds.append(pace.epoch_seconds)
        transfer_seconds.append(transfer)
        trip_seconds.append(transfer + pace.epoch_seconds * workload.epochs)
    if not trip_seconds:
        return Cohort(None)
    return Cohort(median(trip_seconds), median(epoch_seconds), median(transfer_seconds))


def assign(workload: Workload, pace: Pace, others: Cohort, *, whole: bool = False) -> float:
    """Return the epochs of a worker's next task, within ``minEpochs`` and ``maxEpochs``.

    With ``whole``, they are a whole number. But a fraction that the job itself asks for is passed
    on, so that the worker refuses it.
    """
    policy = _POLICIES[workload.policy]
    proposed = policy(workload, pace, others)
    epochs = min(max(proposed, workload.min_epochs), workload.ceiling)
    if whole and workload.epochs % 1 == 0:
        return float(max(math.floor(epochs + _ROUNDING), math.ceil(workload.min_epochs)))
    return epochs


def is_least(workload: Workload, epochs: float, *, whole: bool) -> bool:
    """Return whether a worker with a task of ``epochs`` cannot be given less work.

    For ``whole``, see `assign`.
    """
    if workload.policy == "fixed":
        return True
    if whole:
        return epochs <= math.ceil(workload.min_epochs)
    return epochs <= workload.min_epochs


def _fixed(workload: Workload, _pace: Pace, _others: Cohort) -> float:
    return workload.epochs


def _aimd(workload: Workload, pace: Pace, _others: Cohort) -> float:
    return workload.epochs if pace.epochs is None else pace.epochs


def _deadline(workload: Workload, pace: Pace, others: Cohort) -> float:
    if others.target_seconds is None:
        return workload.epochs
    if pace.epoch_seconds is None:
        # Assume that a worker that has not been measured is like the others.
        epoch_seconds = others.epoch_seconds
        transfer_seconds = others.transfer_seconds
    else:
        epoch_seconds = pace.epoch_seconds
        transfer_seconds = pace.transfer_seconds or 0.0
    if epoch_seconds > 0:
        return (others.target_seconds - transfer_seconds) / epoch_seconds
    return workload.ceiling


_POLICIES: dict[str, Callable[[Workload, Pace, Cohort], float]] = {
    "fixed": _fixed,
    "aimd": _aimd,
    "deadline": _deadline,
}


def after_timely_round(workload: Workload, pace: Pace, epochs: float) -> Pace:
    """Return the pace after an accepted update for a task with ``epochs``."""
    unrounded = max(epochs, pace.epochs or 0.0)  # lets the increments add up to a whole epoch
    return replace(pace, epochs=min(unrounded + _INCREMENT_EPOCHS, workload.ceiling))


def after_late_round(
    workload: Workload, pace: Pace, epochs: float, *, elapsed: float | None, done: float
) -> Pace:
    """Return the pace after a task that was late.

    Parameters
    ----------
    epochs : float
        Epochs of the task.
    elapsed : float or None
        Seconds since the task was sent; None if it was not.
    done : float
        Fraction of the task that is done, 0 to 1, as last reported. With it, the pace is known even
        for a worker that is always late.
    """
    slower = replace(pace, epochs=max(epochs * DECREASE, workload.min_epochs))
    if elapsed is None:
        return slower
    training_seconds = max(elapsed - (pace.transfer_seconds or 0.0), 0.0)
    # Without a usable report of its progress, assume that the worker had almost finished.
    epochs_done = epochs * done if done >= MIN_DONE else epochs
    # The task has not finished, so the estimate is only a lower bound. It may therefore raise the
    # known seconds per epoch, but never lower them.
    epoch_seconds = max(training_seconds / epochs_done, pace.epoch_seconds or 0.0)
    return _with_averages(slower, epoch_seconds=epoch_seconds)


def measured(pace: Pace, *, trip_seconds: float, train_seconds: float, epochs: float) -> Pace:
    """Return the pace after a round trip that included ``train_seconds`` of training."""
    return _with_averages(
        pace,
        epoch_seconds=_smooth(pace.epoch_seconds, train_seconds / epochs),
        transfer_seconds=_smooth(pace.transfer_seconds, max(trip_seconds - train_seconds, 0.0)),
    )


def _with_averages(pace: Pace, **seconds: float) -> Pace:
    """Return the pace with new averages.

    If one is not finite, keep the old pace, because JSON cannot store such a number.
    """
    if all(math.isfinite(value) for value in seconds.values()):
        return replace(pace, **seconds)
    return pace


def _smooth(average: float | None, value: float) -> float:
    return value if average is None else average + SMOOTHING * (value - average)
