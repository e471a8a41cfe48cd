"""The proximal term of FedProx, which keeps local training close to the global model.

References
----------
Li, Sahu, Zaheer, Sanjabi, Talwalkar and Smith, Federated Optimization in Heterogeneous Networks,
MLSys 2020, arXiv:1812.06127, section 3.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import Tensor

from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.local_round import GradientRule

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from torch.optim import Optimizer

    from fedcore.tasks.task import Weights


class ProximalTerm(GradientRule):
    """Adds the gradient of mu/2 * |w - w_global|^2 for some parameters."""

    def __init__(self, parameters: Iterable[Tensor], mu: float) -> None:
        self._mu = mu
        self._global_values = {parameter: parameter.detach().clone() for parameter in parameters}
        self._has_applied = False

    @torch.no_grad()
    def correct(self, optimizer: Optimizer) -> None:
        """Pull the optimizer's parameters towards the global model."""
        # With a GradScaler, a fused optimizer still has to divide the gradients by this scale, so
        # what is added to them must be multiplied by it.
        scale = getattr(optimizer, "grad_scale", None)
        for parameter, distance in self._distances(optimizer):
            self._has_applied = True
            if parameter.grad is None:
                continue
            if parameter.grad.is_sparse:
                raise TaskRefusedError(
                    "workload.proximalMu needs dense gradients; set sparse=False"
                )
            if scale is not None:
                distance.mul_(scale.to(distance.device))
            parameter.grad.add_(distance, alpha=self._mu)

    def penalty(self, optimizer: Optimizer) -> Tensor | float:
        """Return the term for the optimizer's parameters, as a scalar of their dtype."""
        squares = sum(distance.square().sum() for _, distance in self._distances(optimizer))
        return self._mu / 2 * squares

    def save(self) -> bool:
        """Return whether the term has been applied."""
        return self._has_applied

    def restore(self, saved: bool) -> None:  # noqa: FBT001 - a saved value
        """Go on from a result of `save`."""
        self._has_applied = saved

    def finish(self) -> Weights:
        """Return no arrays. Refuse a round that went without the term."""
        # A round may end without a step, as when the loop accumulates gradients.
        if self._has_applied or all(map(self._is_unchanged, self._global_values)):
            return {}
        raise TaskRefusedError(
            "workload.proximalMu needs an optimizer of torch.optim, but the script has changed the "
            "model without one; remove the field, and add the term to your loss"
        )

    def _is_unchanged(self, parameter: Tensor) -> bool:
        return parameter.equal(self._global_values[parameter].to(parameter))

    def _distances(self, optimizer: Optimizer) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield each of the optimizer's federated parameters w, together with w - w_global."""
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                global_value = self._global_values.get(parameter)
                if global_value is not None:
                    yield parameter, parameter.detach() - global_value.to(parameter.device)
