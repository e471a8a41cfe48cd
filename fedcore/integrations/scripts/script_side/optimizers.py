"""The state of a PyTorch training that is in no ``state_dict``: accumulated gradients, and
parameter groups that were added later.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer

_VERSION_AT_STEP = "_fedcore_version_at_step"


class PendingGradients:
    """The gradients of a module that have been written since the last step of an optimizer.

    A loop that steps after every few batches carries those of an epoch's last batches into the next
    epoch. Gradients that a step has used are not kept: the loop clears them before it needs new
    ones, and they are as large as the model.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module

    def after_step(self, optimizer: Optimizer) -> None:
        """Note that a step has used the gradients of an optimizer's parameters."""
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                gradient = parameter.grad
                if gradient is not None:
                    setattr(gradient, _VERSION_AT_STEP, _version(gradient))

    def state_dict(self) -> list[Tensor | None]:
        """Return a gradient or None for each parameter."""
        return [_pending(parameter.grad) for parameter in self._module.parameters()]

    def load_state_dict(self, state: list[Tensor | None]) -> None:
        """Restore what `state_dict` has returned."""
        for parameter, gradient in zip(self._module.parameters(), state, strict=True):
            # The state may come from a machine with other devices.
            parameter.grad = None if gradient is None else gradient.to(parameter.device)


class AddedGroups:
    """The parameters that an optimizer gets from ``add_param_group`` during the loop.

    Restore them before the optimizer's own state.
    """

    def __init__(self, module: nn.Module, optimizer: Optimizer) -> None:
        self._module = module
        self._optimizer = optimizer
        self._initial_count = len(optimizer.param_groups)

    def state_dict(self) -> list[list[int]]:
        """Return, for each added group, the positions of its parameters in the module.

        Raises
        ------
        TaskRefusedError
            A group has a parameter that is not the module's.
        """
        positions = {
            id(parameter): position for position, parameter in enumerate(self._module.parameters())
        }
        state = []
        for group in self._optimizer.param_groups[self._initial_count :]:
            if any(id(parameter) not in positions for parameter in group["params"]):
                raise TaskRefusedError(
                    "the loop has given its optimizer a parameter that is not the model's; add "
                    "that group before the loop"
                )
            state.append([positions[id(parameter)] for parameter in group["params"]])
        return state

    def load_state_dict(self, state: list[list[int]]) -> None:
        """Restore what `state_dict` has returned."""
        parameters = list(self._module.parameters())
        self._optimizer.param_groups[self._initial_count :] = [
            {"params": [parameters[position] for position in group]} for group in state
        ]


def _pending(gradient: Tensor | None) -> Tensor | None:
    """Return a gradient, unless a step has used it and nothing has been added since."""
    if gradient is None or getattr(gradient, _VERSION_AT_STEP, None) == _version(gradient):
        return None
    return gradient.detach()


def _version(tensor: Tensor) -> int:
    """Return autograd's count of the writes to a tensor, which has no public name."""
    writes = tensor._version  # noqa: SLF001
    # FSDP adds gradients straight to the shard, which has a counter of its own.
    shard = getattr(tensor, "_local_tensor", None)
    return writes if shard is None else writes + _version(shard)
