"""The clients' side of `fedcore.strategy.Scaffold`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from fedcore.protocol.strategy import CONTROL_PREFIX, GENERATION
from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.local_round import GradientRule
from fedcore.tasks.torch.state import to_array

if TYPE_CHECKING:
    from collections.abc import Mapping

    from torch.optim import Optimizer

    from fedcore.tasks.task import Weights, Work

_OWN_GENERATION = "scaffold.generation"
"""Key of the client state: the generation to which its control variates belong."""


def has_control_variates(work: Work) -> bool:
    """Return whether a request comes from SCAFFOLD."""
    return any(name.startswith(CONTROL_PREFIX) for name in work.extra)


@dataclass(slots=True)
class _Corrected:
    """A parameter whose gradients are corrected."""

    name: str
    """The name of its control variate."""
    global_value: Tensor
    correction: Tensor
    """The server's control variate minus the client's."""
    rate_sum: float = 0.0
    """The sum of the learning rates of the round's steps so far."""


class ControlVariates(GradientRule):
    """Corrects the steps of one round.

    Parameters
    ----------
    tensors : mapping of str to Tensor
        The model's tensors as the optimizer sees them.
    work : Work
        Its ``extra`` has the server's control variates, and its ``config`` their generation.
    state : dict of str to ndarray
        The client state, with this client's control variates. They have their tensors' shapes.

    Raises
    ------
    TaskRefusedError
        The training is private. `correct` raises it for an optimizer other than plain SGD.
    """

    def __init__(self, tensors: Mapping[str, Tensor], work: Work, state: Weights) -> None:
        if work.private is not None:
            raise TaskRefusedError("SCAFFOLD cannot be used with spec.privacy")
        self._state = state
        self._generation = work.config.get(GENERATION, 0)
        self._server_controls = {
            name: array for name, array in work.extra.items() if name.startswith(CONTROL_PREFIX)
        }
        # A control variate that is missing or outdated counts as zero.
        own_controls = {} if self._is_outdated() else state

        self._corrected: dict[Tensor, _Corrected] = {}
        for name, server_control in sorted(self._server_controls.items()):
            parameter = tensors[name.removeprefix(CONTROL_PREFIX)]
            # A tied parameter has several names, and is corrected only under the first.
            if parameter in self._corrected:
                continue
            difference = server_control - own_controls.get(name, 0)
            correction = torch.tensor(difference).to(parameter)
            self._corrected[parameter] = _Corrected(name, parameter.detach().clone(), correction)

    def correct(self, optimizer: Optimizer) -> None:
        """Add the corrections to the gradients of the optimizer's parameters."""
        # After an overflow, a fused optimizer runs its hooks but takes no step.
        if getattr(optimizer, "found_inf", False):
            return
        # With a GradScaler, a fused optimizer still has to divide the gradients by this scale, so
        # what is added to them must be multiplied by it.
        scale = getattr(optimizer, "grad_scale", None)
        for group in optimizer.param_groups:
            parameters = [tensor for tensor in group["params"] if self._is_corrected(tensor)]
            if parameters:
                _check_plain_sgd(optimizer)
            for parameter in parameters:
                entry = self._corrected[parameter]
                correction = entry.correction if scale is None else entry.correction * scale
                # Not in place, because the gradient may be sparse.
                parameter.grad = correction + (0 if parameter.grad is None else parameter.grad)
                entry.rate_sum += float(group["lr"])

    def _is_corrected(self, parameter: Tensor) -> bool:
        """Return whether a parameter has a control variate and is being trained."""
        # A gradient would make the optimizer move a parameter that is frozen for now.
        is_trained = parameter.requires_grad or parameter.grad is not None
        return is_trained and parameter in self._corrected

    def save(self) -> list[float]:
        """Return the sum of the learning rates for each parameter."""
        return [entry.rate_sum for entry in self._corrected.values()]

    def restore(self, saved: list[float]) -> None:
        """Go on from a result of `save`."""
        for entry, rate_sum in zip(self._corrected.values(), saved, strict=True):
            entry.rate_sum = rate_sum

    def finish(self) -> Weights:
        """Store the new control variates, and return their changes."""
        if self._is_outdated():
            self._enter_generation()
        changes = {name: np.zeros_like(array) for name, array in self._server_controls.items()}
        for parameter, entry in self._corrected.items():
            if not entry.rate_sum:
                continue
            name = entry.name
            # With plain SGD, the distance moved per learning rate is the mean corrected gradient,
            # g + c_server - c_client. The client's new control variate is g, so subtracting
            # c_server leaves its change.
            mean_gradient = (entry.global_value - parameter.detach()) / entry.rate_sum
            changes[name][...] = to_array(mean_gradient) - self._server_controls[name]
            self._state[name] = np.asarray(self._state.get(name, 0) + changes[name])
        return changes

    def _is_outdated(self) -> bool:
        """Return whether the server has reset the control variates since the last round here."""
        return bool(self._state.get(_OWN_GENERATION, 0) != self._generation)

    def _enter_generation(self) -> None:
        """Drop this client's outdated control variates, and record the server's generation."""
        outdated = [name for name in self._state if name.startswith(CONTROL_PREFIX)]
        for name in outdated:
            del self._state[name]
        self._state[_OWN_GENERATION] = np.array(self._generation)


def _check_plain_sgd(optimizer: Optimizer) -> None:
    """Raise `TaskRefusedError` unless the optimizer is SGD without momentum or ``maximize``."""
    is_sgd = type(optimizer) is torch.optim.SGD
    if is_sgd and not any(
        group["momentum"] or group["maximize"] for group in optimizer.param_groups
    ):
        return
    raise TaskRefusedError(
        "SCAFFOLD derives gradients from the change of the weights, so it needs torch.optim.SGD "
        "without momentum"
    )
