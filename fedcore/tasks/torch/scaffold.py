"""The clients' side of `fedcore.strategy.Scaffold`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from fedcore.protocol.strategy import CONTROL_PREFIX, GENERATION
from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.torch.state import to_array

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.tasks.task import Weights, Work

_OWN_GENERATION = "scaffold.generation"
"""Key of the client state: the generation to which its control variates belong."""


def has_control_variates(work: Work) -> bool:
    """Return whether a request comes from SCAFFOLD."""
    return any(name.startswith(CONTROL_PREFIX) for name in work.extra)


@dataclass(slots=True)
class _Corrected:
    """A parameter whose gradients are corrected."""

    parameter: Tensor
    group: dict[str, Any]
    global_value: Tensor
    correction: Tensor
    """The server's control variate minus the client's."""
    rate_sum: float = 0.0
    """The sum of the learning rates of the round's steps so far."""


class ControlVariates:
    """Corrects the steps of one round. Create it before the first one.

    Parameters
    ----------
    tensors : mapping of str to Tensor
        The model's tensors as the optimizer sees them, of any shape.
    optimizer : Optimizer
    work : Work
        Its ``extra`` has the server's control variates, and its ``config`` their generation.
    state : dict of str to ndarray
        The client state, with this client's control variates. They have their tensors' shapes.

    Raises
    ------
    TaskRefusedError
        The optimizer is not plain SGD, or the training is private.
    """

    def __init__(
        self,
        tensors: Mapping[str, Tensor],
        optimizer: torch.optim.Optimizer,
        work: Work,
        state: Weights,
    ) -> None:
        _check_plain_sgd(optimizer)
        if work.private is not None:
            raise TaskRefusedError("SCAFFOLD cannot be used with spec.privacy")
        _enter_generation(state, work.config.get(GENERATION, 0))
        self._state = state
        self._server_controls = {
            name: array for name, array in work.extra.items() if name.startswith(CONTROL_PREFIX)
        }
        groups: dict[int, dict[str, Any]] = {}
        for group in optimizer.param_groups:
            groups |= dict.fromkeys(map(id, group["params"]), group)

        self._corrected: dict[str, _Corrected] = {}
        for name, server_control in sorted(self._server_controls.items()):
            parameter = tensors[name.removeprefix(CONTROL_PREFIX)]
            if id(parameter) not in groups:
                continue
            # A tied parameter has several names, and is corrected only under the first.
            group = groups.pop(id(parameter))
            difference = server_control - state.get(name, 0)
            correction = torch.tensor(difference).to(parameter)
            global_value = parameter.detach().clone()
            self._corrected[name] = _Corrected(parameter, group, global_value, correction)

    def correct_gradients(self) -> None:
        """Add the corrections to the gradients. Call it once before each step."""
        for entry in self._corrected.values():
            gradient = entry.parameter.grad
            # Not in place, because the gradient may be sparse.
            entry.parameter.grad = entry.correction + (0 if gradient is None else gradient)
            entry.rate_sum += float(entry.group["lr"])

    def finish(self) -> Weights:
        """Store the new control variates. Return their changes, with the same shapes and dtypes."""
        changes = {name: np.zeros_like(array) for name, array in self._server_controls.items()}
        for name, entry in self._corrected.items():
            if not entry.rate_sum:
                continue
            mean_gradient = (entry.global_value - entry.parameter.detach()) / entry.rate_sum
            changes[name][...] = to_array(mean_gradient) - self._server_controls[name]
            self._state[name] = np.asarray(self._state.get(name, 0) + changes[name])
        return changes


def _enter_generation(state: Weights, generation: int) -> None:
    """Drop the client's control variates if the server has reset its own since they were made."""
    if state.get(_OWN_GENERATION, 0) == generation:
        return
    outdated = [name for name in state if name.startswith(CONTROL_PREFIX)]
    for name in outdated:
        del state[name]
    state[_OWN_GENERATION] = np.array(generation)


def _check_plain_sgd(optimizer: torch.optim.Optimizer) -> None:
    is_sgd = type(optimizer) is torch.optim.SGD
    if is_sgd and not any(
        group["momentum"] or group["maximize"] for group in optimizer.param_groups
    ):
        return
    raise TaskRefusedError(
        "SCAFFOLD derives gradients from the change of the weights, so it needs torch.optim.SGD "
        "without momentum"
    )
