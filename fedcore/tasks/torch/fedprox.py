"""The proximal term of FedProx, which keeps local training close to the global model.

References
----------
Li, Sahu, Zaheer, Sanjabi, Talwalkar and Smith, Federated Optimization in Heterogeneous Networks,
MLSys 2020, arXiv:1812.06127, section 3.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.torch.state import named_tensors

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.tasks.task import Weights
    from fedcore.tasks.torch.precision import MasterWeights


def proximal_anchors(
    module: nn.Module, masters: MasterWeights, weights: Weights
) -> list[tuple[nn.Parameter, Tensor]]:
    """Return each trainable parameter of the global model, with a copy of its current value.

    ``weights`` only names the shared tensors, which may have any shape and dtype.
    """
    # Compare by identity, because a tied parameter may be sent under another of its names.
    shared_ids = {id(tensor) for name, tensor in named_tensors(module).items() if name in weights}
    anchors = []
    for parameter in module.parameters():
        if parameter.requires_grad and id(parameter) in shared_ids:
            optimized = masters.of(parameter)
            anchors.append((optimized, optimized.detach().clone()))
    return anchors


def add_proximal_gradient(anchors: Iterable[tuple[Tensor, Tensor]], mu: float) -> None:
    """Add the gradient of FedProx's term mu/2 * |w - w_global|^2."""
    with torch.no_grad():
        for parameter, global_value in anchors:
            if parameter.grad is None:
                continue
            if parameter.grad.is_sparse:
                raise TaskRefusedError(
                    "workload.proximalMu needs dense gradients; set sparse=False"
                )
            parameter.grad.add_(parameter - global_value, alpha=mu)
