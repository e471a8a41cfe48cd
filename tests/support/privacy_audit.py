"""Check an epsilon with Opacus' accountant, and with an attack on planted records."""

from __future__ import annotations

import math
import warnings
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from scipy.stats import beta

from fedcore.privacy.accounting import GaussianSteps, calibrate_noise, compute_epsilon
from fedcore.privacy.noise import add_noise, secure_bytes
from fedcore.protocol.messages import DEFAULT_DELTA
from fedcore.tasks import PrivateSteps, PrivateTorchTask, Work

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from numpy.typing import NDArray

_RATE = 0.75
_STEPS = 4
"""The audited training. With few steps and large batches an attack comes closest to the bound."""
_CANARIES = 25
"""Number of records or patients that are planted in one training, and of those that are left
out."""
AUDITS = {
    "float16": (torch.float16, 1),
    "float32": (torch.float32, 1),
    "float64": (torch.float64, 1),
    "patient": (torch.float32, 300),
}
"""The dtype of the model, and the number of rows of a canary."""


def opacus_epsilon(history: Iterable[GaussianSteps], delta: float) -> float:
    """Return the upper bound of Opacus' default accountant, which is about 0.01 above
    its estimate.
    """
    from opacus.accountants import PRVAccountant  # importing it makes the seeds of tasks secret

    accountant = PRVAccountant()
    for one in history:
        for _ in range(one.steps):
            accountant.step(noise_multiplier=one.noise_multiplier, sample_rate=one.sampling_rate)
    # About the orders with which it chooses the size of its grid.
    with warnings.catch_warnings(action="ignore"):
        return float(accountant.get_epsilon(delta))


def measure_audit(
    epsilon: float,
    trials: int,
    *,
    risk: float = 0.05,
    audits: Sequence[str] = tuple(AUDITS),
    source: Callable[[int], bytes] = secure_bytes,
) -> dict[str, Any]:
    """Train with and without a planted record, guess from each update which it was, and return the
    least epsilon that explains the guesses.

    Each bound is too high with probability ``risk``. The control has no noise. For the patient, a
    second control has the noise of the unit ``record``. See Jagielski, Ullman and Oprea, Auditing
    Differentially Private Machine Learning, NeurIPS 2020, arXiv:2006.07709, algorithm 2.
    """
    noise = calibrate_noise(_RATE, _STEPS, epsilon, DEFAULT_DELTA)
    shown = compute_epsilon(
        [GaussianSteps(sampling_rate=_RATE, noise_multiplier=noise, steps=_STEPS)], DEFAULT_DELTA
    )
    bounds = {}
    for audit in audits:
        dtype, rows = AUDITS[audit]
        plans = {"lower_bound": (noise, rows > 1), "control_lower_bound": (0.0, rows > 1)}
        if rows > 1:
            plans["record_unit_lower_bound"] = (noise, False)
        for name, plan in plans.items():
            scores = [
                _scores(dtype, rows, *plan, source) for _ in range(math.ceil(trials / _CANARIES))
            ]
            planted, without = np.concatenate(scores, axis=1)
            half = len(without) // 2  # one half chooses the threshold, the other one judges it
            thresholds = np.unique(without[:half])
            best = thresholds[
                np.argmax(
                    [
                        _lower_bound(without[:half], planted[:half], threshold, risk)
                        for threshold in thresholds
                    ]
                )
            ]
            bounds[f"{audit}_{name}"] = round(
                _lower_bound(without[half:], planted[half:], best, risk), 3
            )
    return {
        "trials": trials,
        "risk": risk,
        "epsilon": round(shown, 3),
        **bounds,
    }


def _scores(
    dtype: torch.dtype,
    rows: int,
    noise: float,
    by_patient: bool,  # noqa: FBT001
    source: Callable[[int], bytes],
) -> NDArray[np.float64]:
    """Train once, and return the weights of the planted canaries and of the absent ones, as an
    array of shape (2, canaries).

    Each canary has a weight of its own, and a gradient far above the clipping norm. Sampling and
    noise are independent between canaries, so each weight is one trial.
    """
    canaries = np.repeat(np.arange(_CANARIES), rows)
    task = PrivateTorchTask(
        module=lambda: torch.nn.Linear(2 * _CANARIES, 1, bias=False, dtype=dtype),
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1),
        loss=lambda output, _target: -100 * output.mean(),
        train_data=(torch.eye(2 * _CANARIES, dtype=dtype)[canaries],),
    )
    patients = canaries if by_patient else None
    steps = PrivateSteps(
        len(canaries),
        _CANARIES,
        _RATE,
        _STEPS,
        1.0,
        noise,
        partial(add_noise, source=source),
        patients,
        source,
    )
    base = {"weight": torch.zeros(1, 2 * _CANARIES, dtype=dtype).numpy()}
    return (
        task.train(base, Work(1.0, 0, 1, private=steps))
        .weights["weight"]
        .astype(np.float64)
        .reshape(2, _CANARIES)
    )


def _lower_bound(
    without: NDArray[np.float64], planted: NDArray[np.float64], threshold: float, risk: float
) -> float:
    """Return the epsilon that follows from Clopper-Pearson intervals of the rates of right and
    wrong alarms.
    """
    right = int((planted > threshold).sum())
    wrong = int((without > threshold).sum())
    least_right = beta.ppf(risk / 2, right, len(planted) - right + 1) if right else 0.0
    most_wrong = (
        beta.ppf(1 - risk / 2, wrong + 1, len(without) - wrong) if wrong < len(without) else 1.0
    )
    return math.log(max((least_right - DEFAULT_DELTA) / most_wrong, 1.0))
