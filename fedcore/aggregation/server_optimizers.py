"""Server optimizers: they use the mean delta of the updates as a pseudo-gradient.

Their state, one or two numbers for each trained value, is stored with each checkpoint, so restarts
do not affect the result. Tensors that are not trained, such as the statistics of a BatchNorm, get
the mean itself.

References
----------
Hsu, Qi and Brown, Measuring the Effects of Non-Identical Data Distribution for Federated Visual
Classification, arXiv:1909.06335: FedAvgM.
Douillard et al., DiLoCo: Distributed Low-Communication Training of Language Models, 2023,
arXiv:2311.08105: Nesterov momentum, and its defaults.
Reddi, Charles, Zaheer, Garrett, Rush, Konecny, Kumar and McMahan, Adaptive Federated Optimization,
ICLR 2021, arXiv:2003.00295, Algorithm 2: FedAdagrad, FedAdam and FedYogi.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from fedcore.aggregation.tensors.dtypes import dtype_of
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

_DECAY_RATES = ("momentum", "beta1", "beta2")
"""Decay parameters, in [0, 1). All other parameters are positive."""


def step_with_momentum(
    gradient: NDArray[Any], state: NDArray[Any], settings: Mapping[str, float]
) -> NDArray[Any]:
    """FedAvgM: ``m = momentum * m + gradient``, and a step of ``learningRate * m``.

    ``gradient`` and the result are float64, of shape (n,). ``state`` has shape (1, n) and is
    updated in place.
    """
    state[0] = settings["momentum"] * state[0] + gradient
    change: NDArray[Any] = settings["learningRate"] * state[0]
    return change


def step_with_nesterov_momentum(
    gradient: NDArray[Any], state: NDArray[Any], settings: Mapping[str, float]
) -> NDArray[Any]:
    """Update ``m`` as FedAvgM does, and step by ``learningRate * (gradient + momentum * m)``.

    ``gradient`` and the result are float64, of shape (n,). ``state`` has shape (1, n) and is
    updated in place.
    """
    state[0] = settings["momentum"] * state[0] + gradient
    change: NDArray[Any] = settings["learningRate"] * (gradient + settings["momentum"] * state[0])
    return change


def step_of_adagrad(
    gradient: NDArray[Any], state: NDArray[Any], settings: Mapping[str, float]
) -> NDArray[Any]:
    """FedAdagrad: ``v = v + gradient**2``.

    ``gradient`` and the result are float64, of shape (n,). ``state`` has shape (2, n) and is
    updated in place.
    """
    state[1] += gradient**2
    return _adaptive_step(gradient, state, settings)


def step_of_adam(
    gradient: NDArray[Any], state: NDArray[Any], settings: Mapping[str, float]
) -> NDArray[Any]:
    """FedAdam: ``v = beta2 * v + (1 - beta2) * gradient**2``.

    ``gradient`` and the result are float64, of shape (n,). ``state`` has shape (2, n) and is
    updated in place.
    """
    state[1] = settings["beta2"] * state[1] + (1 - settings["beta2"]) * gradient**2
    return _adaptive_step(gradient, state, settings)


def step_of_yogi(
    gradient: NDArray[Any], state: NDArray[Any], settings: Mapping[str, float]
) -> NDArray[Any]:
    """FedYogi: ``v = v - (1 - beta2) * gradient**2 * sign(v - gradient**2)``.

    ``gradient`` and the result are float64, of shape (n,). ``state`` has shape (2, n) and is
    updated in place.
    """
    state[1] -= (1 - settings["beta2"]) * gradient**2 * np.sign(state[1] - gradient**2)
    return _adaptive_step(gradient, state, settings)


def _adaptive_step(
    gradient: NDArray[Any], state: NDArray[Any], settings: Mapping[str, float]
) -> NDArray[Any]:
    """Update the first moment m, and return a step of ``learningRate * m / (sqrt(v) + tau)``."""
    m, v = state  # views of its rows
    m[:] = settings["beta1"] * m + (1 - settings["beta1"]) * gradient
    change: NDArray[Any] = settings["learningRate"] * m / (np.sqrt(v) + settings["tau"])
    return change


class ServerOptimizer:
    """Takes an optimizer step towards an algorithm's result, instead of adopting that result.

    Parameters
    ----------
    name : str
        Name in the job file.
    step : callable
        See `Step`.
    defaults : mapping
        Its parameters with their default values.
    """

    def __init__(self, name: str, step: Step, defaults: Mapping[str, float]) -> None:
        self.name = name
        self._step = step
        self.defaults = defaults

    def check_parameters(self, parameters: Mapping[str, str]) -> list[str]:
        """Return the problems with the values of its own parameters. Others are ignored."""
        problems = []
        for name, text in parameters.items():
            if name in self.defaults and not _is_allowed(name, text):
                is_decay = name in _DECAY_RATES
                allowed = "a number from 0 to below 1" if is_decay else "a number above 0"
                problems.append(f'{name}: invalid value "{text}"; allowed: {allowed}')
        return problems

    def state_bytes(self, layout: Layout) -> int:
        """Return the size of the optimizer's state for a model."""
        return _state_layout(layout, _count_moments(self.defaults)).file_bytes

    def begin(
        self, base: BaseVersion, parameters: Mapping[str, str], state: StoredFile | None, mean: Mean
    ) -> _OptimizerRound:
        """Start the aggregation of a round; see `AggregationRule.begin`."""
        settings = {
            name: float(parameters.get(name, default)) for name, default in self.defaults.items()
        }
        return _OptimizerRound(base, self._step, settings, state, mean)


class _OptimizerRound:
    """A `RoundAggregation` that writes the result of an optimizer step, and the new state.

    The state file has one tensor of shape (values, moments) for each trained tensor. The moments of
    a value lie side by side, so that model and state can be written in one pass.
    """

    def __init__(
        self,
        base: BaseVersion,
        step: Step,
        settings: Mapping[str, float],
        state: StoredFile | None,
        mean: Mean,
    ) -> None:
        self._base = base
        self._step = step
        self._settings = settings
        self._state = state
        self._mean = mean
        self._moments = _count_moments(settings)

    def add(self, *updates: UpdateFile) -> None:
        self._mean.add(*updates)

    def finish(
        self, write: Write, write_state: Write | None = None, *, last: Sequence[UpdateFile] = ()
    ) -> CheckedLayout:
        """Add the last updates, and write the new model and the new state piece by piece."""
        assert write_state is not None, "the algorithm keeps a state"
        # This raises if there are no updates, so it must come before the headers are written.
        pieces = self._mean.pieces(*last)
        layout = self._base.layout
        state_layout = _state_layout(layout, self._moments)
        model_writer = SafetensorsWriter(layout, write)
        state_writer = SafetensorsWriter(state_layout, write_state)
        for piece in pieces:
            # A tensor that is not trained has no state, and keeps the mean.
            state_index = state_layout.indices.get(layout.tensors[piece.index].name)
            if state_index is not None:
                state_bits = self._step_in_place(piece, state_layout.tensors[state_index])
                state_writer.append(state_bits)
                del state_bits  # frees it before the next piece's is allocated
            model_writer.append(piece.raw)
        state_writer.finish()
        return model_writer.finish()

    def _step_in_place(self, piece: MeanPiece, state_tensor: Tensor) -> NDArray[Any]:
        """Take the optimizer's step for one piece, and return the bits of its new state.

        On entry, ``piece.raw`` holds the mean of the updates. It is overwritten with the new
        weights.
        """
        tensor = self._base.layout.tensors[piece.index]
        dtype = dtype_of(tensor)
        state_dtype = dtype_of(state_tensor)

        # 1. Read the old weights, the mean and the state as float64. `doubles` returns a list,
        # which has one array for a float dtype.
        base = dtype.doubles(self._base.copy_values(tensor, piece.start, piece.raw.size))[0]
        mean = dtype.doubles(piece.raw)[0]
        mean_is_finite = not dtype.not_finite(piece.raw).any()
        state = self._read_state(piece, state_tensor)  # shape (moments, values)

        with np.errstate(all="ignore"):  # step 4 detects an overflow
            # 2. Take the step. Where the global model has an infinity or NaN, the mean is kept.
            gradient = np.where(np.isfinite(mean) & np.isfinite(base), mean - base, 0.0)
            change = self._step(gradient, state, self._settings)  # also updates `state` in place
            weights = np.where(np.isfinite(base), base + change, mean)
            del change  # frees it before the state is converted
            # 3. Round the weights and the state to the dtypes in which they are stored. The state
            # is transposed, because its file has the moments of each value side by side.
            dtype.store(weights, piece.raw)
            state_bits = np.empty(state.size, state_dtype.unsigned)
            state_dtype.store(state.T.ravel(), state_bits)

        # 4. The step must not have created an infinity or NaN.
        weights_overflowed = mean_is_finite and dtype.not_finite(piece.raw).any()
        if weights_overflowed or state_dtype.not_finite(state_bits).any():
            raise InvalidResultError(
                f"the server optimizer's step is too large for tensor {tensor.name!r}; lower "
                "learningRate"
            )
        return state_bits

    def _read_state(self, piece: MeanPiece, state_tensor: Tensor) -> NDArray[np.float64]:
        """Return the state of a piece, of shape (moments, values)."""
        if self._state is None:
            # In the first round, m is 0 and v is tau**2, as in Reddi et al.
            state = np.zeros((self._moments, piece.raw.size))
            state[1:] = self._settings.get("tau", 0.0) ** 2
            return state
        dtype = dtype_of(state_tensor)
        index = self._state.checked.layout.indices[state_tensor.name]
        buffer = np.empty(piece.raw.size * self._moments, dtype.unsigned)
        bits = self._state.values(index, piece.start * self._moments * dtype.size, buffer)
        return dtype.doubles(bits)[0].reshape(-1, self._moments).T.copy()


def _count_moments(settings: Mapping[str, float]) -> int:
    is_adaptive = "tau" in settings
    return 2 if is_adaptive else 1


def _state_layout(model: Layout, moments: int) -> Layout:
    tensors = []
    for tensor in model.tensors:
        if is_trained(model, tensor) and tensor.values > 0:
            dtype = "F64" if tensor.dtype == "F64" else "F32"
            tensors.append(Tensor(tensor.name, dtype, (tensor.values, moments), 0, 0))
    return Layout((), 0, 0).replaced(tensors)  # this computes the offsets and sizes


def _is_allowed(name: str, text: str) -> bool:
    try:
        value = float(text)
    except ValueError:
        return False
    if name in _DECAY_RATES:
        return 0 <= value < 1
    return 0 < value < math.inf


FEDAVGM = ServerOptimizer("fedavgm", step_with_momentum, {"learningRate": 1.0, "momentum": 0.9})
NESTEROV = ServerOptimizer(
    "nesterov", step_with_nesterov_momentum, {"learningRate": 0.7, "momentum": 0.9}
)
FEDADAGRAD = ServerOptimizer(
    "fedadagrad", step_of_adagrad, {"learningRate": 0.01, "beta1": 0.0, "tau": 0.001}
)
FEDADAM = ServerOptimizer(
    "fedadam", step_of_adam, {"learningRate": 0.01, "beta1": 0.9, "beta2": 0.99, "tau": 0.001}
)
FEDYOGI = ServerOptimizer(
    "fedyogi", step_of_yogi, {"learningRate": 0.01, "beta1": 0.9, "beta2": 0.99, "tau": 0.001}
)
