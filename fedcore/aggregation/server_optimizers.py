"""Server optimizers, which use the delta between the mean of the updates and the global model as a
pseudo-gradient.

Their state, one or two numbers for each trained value, is stored with each checkpoint, so restarts
do not affect the result. Tensors that are not trained, such as the statistics of a BatchNorm, get
the mean as with `WeightedMean`.

References
----------
Hsu, Qi and Brown, Measuring the Effects of Non-Identical Data Distribution for Federated Visual
Classification, arXiv:1909.06335: FedAvgM.
Reddi, Charles, Zaheer, Garrett, Rush, Konecny, Kumar and McMahan, Adaptive Federated Optimization,
ICLR 2021, arXiv:2003.00295, Algorithm 2: FedAdagrad, FedAdam and FedYogi.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from fedcore.aggregation.exact_mean import Workspace
from fedcore.aggregation.fedavg import WeightedMean
from fedcore.aggregation.tensors.dtypes import DTYPES, dtype_of
from fedcore.aggregation.tensors.errors import InvalidResultError
from fedcore.aggregation.tensors.model_file import SafetensorsWriter
from fedcore.aggregation.tensors.safetensors_header import Layout, Tensor
from fedcore.aggregation.tensors.update import is_trained

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from numpy.typing import NDArray

    from fedcore.aggregation.exact_mean import Mean, MeanPiece
    from fedcore.aggregation.tensors.model_file import (
        BaseVersion,
        CheckedLayout,
        StoredFile,
        UpdateFile,
        Write,
    )


Step: TypeAlias = "Callable[[NDArray[Any], NDArray[Any], Mapping[str, float]], NDArray[Any]]"
"""Returns the weight change, given the pseudo-gradient, the state (one row per moment) and the
parameters. Updates the state in place."""

_SHARES = ("momentum", "beta1", "beta2")
"""Decay parameters, in [0, 1). All other parameters are positive."""


def step_with_momentum(
    gradient: NDArray[Any], state: NDArray[Any], values: Mapping[str, float]
) -> NDArray[Any]:
    """FedAvgM: ``m = momentum * m + gradient``, and a step of ``learningRate * m``.

    ``gradient`` and the result are float64, of shape (n,). ``state`` has shape (1, n) and is
    updated in place.
    """
    state[0] = values["momentum"] * state[0] + gradient
    change: NDArray[Any] = values["learningRate"] * state[0]
    return change


def step_of_adagrad(
    gradient: NDArray[Any], state: NDArray[Any], values: Mapping[str, float]
) -> NDArray[Any]:
    """FedAdagrad: ``v = v + gradient**2``.

    ``gradient`` and the result are float64, of shape (n,). ``state`` has shape (2, n) and is
    updated in place.
    """
    state[1] += gradient**2
    return _adaptive_step(gradient, state, values)


def step_of_adam(
    gradient: NDArray[Any], state: NDArray[Any], values: Mapping[str, float]
) -> NDArray[Any]:
    """FedAdam: ``v = beta2 * v + (1 - beta2) * gradient**2``.

    ``gradient`` and the result are float64, of shape (n,). ``state`` has shape (2, n) and is
    updated in place.
    """
    state[1] = values["beta2"] * state[1] + (1 - values["beta2"]) * gradient**2
    return _adaptive_step(gradient, state, values)


def step_of_yogi(
    gradient: NDArray[Any], state: NDArray[Any], values: Mapping[str, float]
) -> NDArray[Any]:
    """FedYogi: ``v = v - (1 - beta2) * gradient**2 * sign(v - gradient**2)``.

    ``gradient`` and the result are float64, of shape (n,). ``state`` has shape (2, n) and is
    updated in place.
    """
    state[1] -= (1 - values["beta2"]) * gradient**2 * np.sign(state[1] - gradient**2)
    return _adaptive_step(gradient, state, values)


def _adaptive_step(
    gradient: NDArray[Any], state: NDArray[Any], values: Mapping[str, float]
) -> NDArray[Any]:
    """Update ``m = beta1 * m + (1 - beta1) * gradient``, and take a step of
    ``learningRate * m / (sqrt(v) + tau)``.
    """
    state[0] = values["beta1"] * state[0] + (1 - values["beta1"]) * gradient
    change: NDArray[Any] = values["learningRate"] * state[0] / (np.sqrt(state[1]) + values["tau"])
    return change


class ServerOptimizer(WeightedMean):
    """An algorithm that moves the global model towards the mean with an optimizer step, instead of
    replacing it with the mean.

    Parameters
    ----------
    name : str
        Name in the job file.
    step : callable
        See `Step`.
    defaults : mapping
        Its parameters with their default values.
    rule : WeightedMean, optional
        Combines the updates into the point to step towards. By default, their weighted mean.
    """

    keeps_state = True

    def __init__(
        self, name: str, step: Step, defaults: Mapping[str, float], rule: WeightedMean | None = None
    ) -> None:
        self.name = name
        self._step = step
        self._defaults = defaults
        self._rule = rule or WeightedMean()
        self.keeps_updates = self._rule.keeps_updates

    def after(self, rule: WeightedMean) -> ServerOptimizer:
        """Return this optimizer, stepping towards the result of another rule."""
        return ServerOptimizer(self.name, self._step, self._defaults, rule)

    def _of_rule(self, parameters: Mapping[str, str]) -> dict[str, str]:
        return {
            name: text for name, text in parameters.items() if name in self._rule.parameter_names
        }

    def check_parameters(self, parameters: Mapping[str, str]) -> list[str]:
        """Return the problems with the parameters of the optimizer and of its rule."""
        problems = self._rule.check_parameters(self._of_rule(parameters))
        known = (*self._rule.parameter_names, *self._defaults)
        for name, text in parameters.items():
            if name not in known:
                problems.append(f"{name}: {self.name} has {', '.join(known)}")
            elif name in self._defaults and not _is_allowed(name, text):
                allowed = "a number from 0 to below 1" if name in _SHARES else "a number above 0"
                problems.append(f'{name}: invalid value "{text}"; allowed: {allowed}')
        return problems

    def min_updates(self, parameters: Mapping[str, str]) -> int:
        """Return the minimum number of updates of the underlying rule."""
        return self._rule.min_updates(self._of_rule(parameters))

    def begin(
        self,
        base: BaseVersion,
        parameters: Mapping[str, str],
        state: StoredFile | None = None,
        workspace: Workspace | None = None,
        seed: str = "",
    ) -> _OptimizerRound:
        """Start the aggregation of a round."""
        values = {
            name: float(parameters.get(name, default)) for name, default in self._defaults.items()
        }
        mean = self._rule.begin_mean(
            base, self._of_rule(parameters), workspace or Workspace(), seed
        )
        return _OptimizerRound(base, self._step, values, state, mean)


class _OptimizerRound:
    def __init__(
        self,
        base: BaseVersion,
        step: Step,
        values: Mapping[str, float],
        state: StoredFile | None,
        mean: Mean,
    ) -> None:
        self._base = base
        self._step = step
        self._values = values
        self._state = state
        self._mean = mean
        self._rows = 2 if "tau" in values else 1
        """Number of state values per model value."""

    def add(self, *updates: UpdateFile) -> None:
        self._mean.add(*updates)

    def finish(
        self, write: Write, write_state: Write | None = None, *, last: Sequence[UpdateFile] = ()
    ) -> CheckedLayout:
        assert write_state is not None, "the algorithm keeps a state"
        pieces = self._mean.pieces(*last)
        trained = [
            index
            for index, tensor in enumerate(self._base.layout.tensors)
            if self._is_trained(tensor)
        ]
        # Each row of the state holds the moments of one model value, so that model and state can be
        # written in one pass.
        layout = Layout((), 0, 0).replaced(
            Tensor(
                tensor.name,
                "F64" if tensor.dtype == "F64" else "F32",
                (tensor.values, self._rows),
                0,
                0,
            )
            for tensor in (self._base.layout.tensors[index] for index in trained)
        )
        positions = {index: position for position, index in enumerate(trained)}
        version, state = (
            SafetensorsWriter(self._base.layout, write),
            SafetensorsWriter(layout, write_state),
        )
        for piece in pieces:
            if piece.index in positions:
                state.append(
                    positions[piece.index],
                    self._take_step(piece, layout.tensors[positions[piece.index]]),
                )
            version.append(piece.index, piece.raw)
        state.finish()
        return version.finish()

    def _is_trained(self, tensor: Tensor) -> bool:
        return is_trained(self._base.layout, tensor) and tensor.values > 0

    def _take_step(self, piece: MeanPiece, stored: Tensor) -> NDArray[Any]:
        """Replace the mean in a piece by the new weights, and return the bits of their state."""
        dtype, kept = dtype_of(self._base.layout.tensors[piece.index]), DTYPES[stored.dtype]
        raw = np.empty_like(piece.raw)
        self._base.read(piece.index, piece.start * dtype.size, raw.view(np.uint8).data)
        base, mean = dtype.doubles(raw)[0], dtype.doubles(piece.raw)[0]
        bits = np.empty(piece.raw.size * self._rows, kept.unsigned)
        if self._state is None:
            state = np.zeros((self._rows, piece.raw.size))
            state[1:] = self._values.get("tau", 0.0) ** 2
        else:
            before = self._state.values(
                self._state.checked.layout.indices[stored.name],
                piece.start * self._rows * kept.size,
                bits,
            )
            state = kept.doubles(before)[0].reshape(-1, self._rows).T.copy()
        with np.errstate(all="ignore"):  # checked below
            gradient = np.where(np.isfinite(mean) & np.isfinite(base), mean - base, 0.0)
            weights = np.where(
                np.isfinite(base), base + self._step(gradient, state, self._values), mean
            )
            finite = not dtype.not_finite(piece.raw).any()
            dtype.store(weights, piece.raw)
            kept.store(state.T.ravel(), bits)
        if (finite and dtype.not_finite(piece.raw).any()) or kept.not_finite(bits).any():
            raise InvalidResultError(
                f"the server optimizer's step is too large for tensor {stored.name!r}; lower "
                "learningRate"
            )
        return bits


def _is_allowed(name: str, text: str) -> bool:
    try:
        value = float(text)
    except ValueError:
        return False
    return 0 <= value < 1 if name in _SHARES else 0 < value < math.inf


FEDAVGM = ServerOptimizer("fedavgm", step_with_momentum, {"learningRate": 1.0, "momentum": 0.9})
FEDADAGRAD = ServerOptimizer(
    "fedadagrad", step_of_adagrad, {"learningRate": 0.01, "beta1": 0.0, "tau": 0.001}
)
FEDADAM = ServerOptimizer(
    "fedadam", step_of_adam, {"learningRate": 0.01, "beta1": 0.9, "beta2": 0.99, "tau": 0.001}
)
FEDYOGI = ServerOptimizer(
    "fedyogi", step_of_yogi, {"learningRate": 0.01, "beta1": 0.9, "beta2": 0.99, "tau": 0.001}
)
