"""A script's model that is a PyTorch module."""

from __future__ import annotations

import warnings
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from fedcore.integrations.scripts.state import ScriptModel
from fedcore.tasks.torch.precision import half_precision_parameters
from fedcore.tasks.torch.state import from_state, hash_tensors, to_state

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from fedcore.tasks.task import Weights


class TorchModel(ScriptModel):
    """Sends the whole ``state_dict`` of a module, or the trained parameters of a PEFT model."""

    def __init__(self, module: nn.Module) -> None:
        module = self._module = _unwrap(module)
        tensors = module.state_dict(keep_vars=True)
        self._is_partial = hasattr(module, "peft_config")
        self._sent = [name for name, tensor in tensors.items() if not self._is_partial or tensor.requires_grad]
        unsent = {name: tensors[name] for name in sorted(tensors.keys() - set(self._sent))}
        frozen = {name: tensor for name, tensor in unsent.items() if isinstance(tensor, nn.Parameter)}
        self._buffers = [name for name in unsent if name not in frozen]
        self.fingerprint = hash_tensors(frozen) if frozen else ""
        self.roles = dict(from_state(module, self._sent).roles)  # type: ignore[attr-defined]  # see `from_state`
        if half := half_precision_parameters(module):
            warnings.warn(
                f"{len(half)} trained parameters, such as {next(iter(half))}, are stored in half precision, which rounds small steps "
                "away; keep them in float32 and use mixed precision",
                stacklevel=1,
            )

    def weights(self) -> Weights:
        """Return copies of the tensors that are sent, with their shapes and dtypes; bfloat16 becomes float32."""
        return dict(from_state(self._module, self._sent))

    def load(self, weights: Weights) -> None:
        """Copy arrays with the names, shapes and dtypes of `weights` into the module, and drop its gradients."""
        to_state(self._module, weights, partial=self._is_partial)
        self._module.zero_grad(set_to_none=True)

    def evaluating(self) -> AbstractContextManager[object]:
        """Switch to evaluation mode, until the state is loaded again, and return a context without gradients."""
        self._module.eval()
        return torch.no_grad()

    def state_dict(self) -> object:
        """Return the mode of each submodule, and the buffers that are not sent."""
        return [part.training for part in self._module.modules()], dict(from_state(self._module, self._buffers))

    def load_state_dict(self, state: Any) -> None:
        """Restore what `state_dict` has returned."""
        modes, buffers = state
        for part, training in zip(self._module.modules(), modes, strict=True):
            part.training = training
        to_state(self._module, buffers, partial=True)


def _unwrap(module: nn.Module) -> nn.Module:
    """Remove the wrappers for several devices and of ``torch.compile``, whose prefixes would change the names of the tensors."""
    if isinstance(module, nn.DataParallel | nn.parallel.DistributedDataParallel):
        return _unwrap(module.module)
    compiled = dict(module.named_children()).get("_orig_mod")
    return module if compiled is None else _unwrap(compiled)
