"""Train parameters that are stored in bfloat16 or float16.

These types have 8 and 11 significant bits, so an optimizer's step that is small relative to the
weight is rounded away: with a learning rate of 2e-5, most bfloat16 weights never move.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

import torch
from torch import Tensor, nn

if TYPE_CHECKING:
    from fedcore.tasks.task import Weights

_T = TypeVar("_T", bound=Tensor)


def half_precision_parameters(module: nn.Module) -> dict[str, nn.Parameter]:
    """Return a module's trainable parameters in bfloat16 or float16, by name."""
    half = (torch.bfloat16, torch.float16)
    return {
        name: parameter
        for name, parameter in module.named_parameters()
        if parameter.requires_grad and parameter.dtype in half
    }


class MasterWeights:
    """Float32 copies of a module's half-precision parameters, for the optimizer to update.

    Parameters
    ----------
    module : nn.Module
    weights : dict of ndarray
        The arrays that were loaded into the module, each of the shape of its tensor. The copies
        start from these float values, which may be more precise than the module's.

    References
    ----------
    Micikevicius et al., Mixed Precision Training, ICLR 2018, arXiv:1710.03740, section 3.1.
    """

    def __init__(self, module: nn.Module, weights: Weights) -> None:
        self._pairs: dict[int, tuple[nn.Parameter, nn.Parameter]] = {}
        """Each parameter with its copy, by the id of the parameter."""
        for name, parameter in half_precision_parameters(module).items():
            start = torch.tensor(weights[name]) if name in weights else parameter.detach()
            master = nn.Parameter(start.to(parameter.device, torch.float32))
            self._pairs[id(parameter)] = (parameter, master)
            parameter.grad = None

    def of(self, tensor: _T) -> _T | nn.Parameter:
        """Return a tensor's float32 copy, of the same shape, or else the tensor itself."""
        if id(tensor) not in self._pairs:
            return tensor
        _parameter, master = self._pairs[id(tensor)]
        return master

    def take_gradients(self) -> None:
        """Move the module's gradients to the copies."""
        for parameter, master in self._pairs.values():
            master.grad = None if parameter.grad is None else parameter.grad.float()
            parameter.grad = None

    def update_module(self) -> None:
        """Round the copies into the module's parameters."""
        for parameter, master in self._pairs.values():
            parameter.detach().copy_(master.detach())
