"""A script's model that PyTorch's FSDP2 has divided among the processes of a worker.

The processes share a disk, so each reads and writes its own shards in the file of the whole model.
None of them ever holds the model, and they exchange no weights for FedCore. The file has the same
names and bytes as that of the model without sharding.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch.distributed.fsdp import FSDPModule, fully_shard

from fedcore.integrations.scripts.files import Shard
from fedcore.integrations.scripts.opacus import is_from_opacus
from fedcore.integrations.scripts.placement import register_mesh
from fedcore.integrations.scripts.script_side.torch_model import TorchModel, defer
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError
from fedcore.tasks.torch.scaffold import has_control_variates
from fedcore.tasks.torch.shards import is_sharded, locate_shard, own_shard
from fedcore.tasks.torch.state import list_names, loaded_tensors, named_tensors

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor, nn

    from fedcore.tasks.local_round import GradientRule
    from fedcore.tasks.task import Weights, Work
    from fedcore.tasks.torch.sharing import Share

_MIN_MARKER_BYTES = 8


class ShardedModel(TorchModel):
    """A `TorchModel` to which the script has applied ``fully_shard``."""

    is_sharded = True

    def __init__(self, module: nn.Module, share: Share | None, objects: Sequence[Any]) -> None:
        self._sharded_parts = [part for part in module.modules() if isinstance(part, FSDPModule)]
        self.reshard()
        _check_options(module, objects)
        self._regions = _locate_shards(module)
        """For each sharded tensor, by its ID, where this process's shard lies in it."""
        super().__init__(module, share, objects)

    def reshard(self) -> None:
        """Put the sharded parameters back into the module.

        After a forward pass without a backward pass, the module holds gathered copies instead.
        Whatever is written to those is lost.
        """
        for part in self._sharded_parts:
            part.reshard()

    def gradient_rules(self, work: Work, mu: float, state: Weights) -> list[GradientRule]:
        """Return FedProx, if the job has it. It keeps nothing in ``state``."""
        if has_control_variates(work):
            raise TaskRefusedError(
                "SCAFFOLD keeps whole copies of the model, so it cannot be used with FSDP; remove "
                "spec.strategy, and try workload.proximalMu"
            )
        return super().gradient_rules(work, mu, state)

    def weights(self) -> Weights:
        """Return the tensors that are sent, with a `Shard` for each sharded one.

        Tensors in bfloat16 become float32.
        """
        self.reshard()
        return super().weights()

    def _lend(self, tensor: Tensor) -> Any:
        if not is_sharded(tensor):
            return super()._lend(tensor)
        return Shard(tuple(tensor.shape), self._regions[id(tensor)], defer(own_shard(tensor)))

    def memory(self) -> Weights:
        """Return no arrays, because `load` reads only parts of the file."""
        return {}

    def load(self, weights: Weights) -> None:
        """Copy arrays with the names and dtypes of `weights` into the module.

        Each has the shape of its whole tensor, or of this process's shard.
        """
        self._load_tensors(weights)
        self._checks.after_load()

    def _load_tensors(self, arrays: Weights) -> None:
        """Copy this process's part of each array, and check that the module then has it."""
        self.reshard()
        for name, tensor in loaded_tensors(self._module, arrays).items():
            own_shard(tensor).copy_(self._own_values(arrays[name], tensor))

        # Ask the module again, since a wrapper or a hook may have handed out copies.
        differing = self.differing_tensors(arrays)
        if differing:
            raise TaskSetupError(
                f"the sharded model has not taken the global weights of {list_names(differing)}; "
                "use fully_shard without hooks that replace its parameters"
            )

    def differing_tensors(self, loaded: Weights) -> list[str]:
        """Return the names of the tensors whose shards differ from these arrays.

        The arrays have the shapes that `load` takes, and are rounded to the module's dtypes.
        """
        self.reshard()
        return [
            name
            for name, tensor in loaded_tensors(self._module, loaded).items()
            if not _has_bits(tensor, self._own_values(loaded[name], tensor))
        ]

    def _own_values(self, array: Any, tensor: Tensor) -> Tensor:
        """Return this process's part of a tensor's array, on the CPU and in the tensor's dtype."""
        if id(tensor) in self._regions and array.shape == tensor.shape:
            array = array[self._regions[id(tensor)]]
        # PyTorch has no read-only tensors.
        return torch.from_numpy(np.require(array, requirements="W")).to(tensor.dtype)

    def marker(self) -> bytes:
        """Return the bytes by which this process's shard can be recognized in a file."""
        # A short shard would be found in any file by chance.
        marker = super().marker()
        return marker if len(marker) >= _MIN_MARKER_BYTES else b""

    def saving_line(self) -> str:
        """Return a line of Python that would save such a model."""
        return (
            "state = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, "
            'cpu_offload=True)); state and torch.save(state, "model.pt")'
        )

    def state_dict(self) -> object:
        """Return what `TorchModel.state_dict` does, with this process's shards.

        Raises `TaskRefusedError` if FSDP holds gradients that the state would lack.
        """
        self.reshard()
        if any(map(_holds_back_gradients, self._sharded_parts)):
            raise TaskRefusedError(
                "the epoch ends with gradients that FSDP has not yet averaged, and a restart would "
                "lose them; step at the end of each epoch, or remove set_requires_gradient_sync"
            )
        return super().state_dict()

    def load_state_dict(self, state: Any) -> None:
        """Restore what `state_dict` has returned."""
        self.reshard()
        super().load_state_dict(state)

    def _load_personal(self, arrays: Weights) -> None:
        self._load_tensors(arrays)


def _check_options(module: nn.Module, objects: Sequence[Any]) -> None:
    if any(map(is_from_opacus, [module, *objects])):
        raise TaskRefusedError("Opacus cannot be used with FSDP; use DistributedDataParallel")
    if any(parameter.is_meta for parameter in module.parameters()):
        raise TaskRefusedError(
            "the model's parameters are on the meta device; before the loop, call to_empty, and "
            "initialize or load them"
        )


def _holds_back_gradients(part: FSDPModule) -> bool:
    """Return whether gradients were accumulated without being averaged across the processes."""
    # They belong to the gathered parameters, which no public call returns between two passes.
    state: Any = fully_shard.state(part)
    # Older versions of PyTorch have at most one group.
    groups = getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group]  # noqa: SLF001
    for group in filter(None, groups):
        for parameter in group.fsdp_params:
            gathered = getattr(parameter, "_unsharded_param", None)
            if gathered is not None and gathered.grad is not None:
                return True
    return False


def _locate_shards(module: nn.Module) -> dict[int, tuple[slice, ...]]:
    """Return the region of each sharded tensor by its ID, and note the tensors' device meshes."""
    regions = {}
    for name, tensor in named_tensors(module).items():
        if not is_sharded(tensor):
            continue
        region = locate_shard(tensor)
        if region is None:
            raise TaskRefusedError(
                f"the tensor {name!r} is not divided by fully_shard alone; remove "
                "the tensor parallelism"
            )
        regions[id(tensor)] = region
        register_mesh(tensor.device_mesh)  # type: ignore[attr-defined]  # it is a DTensor
    return regions


def _has_bits(tensor: Tensor, values: Tensor) -> bool:
    """Return whether a tensor's shard has exactly these values, even where they are NaN."""
    shard = own_shard(tensor).cpu()
    return shard.shape == values.shape and torch.equal(_as_bytes(shard), _as_bytes(values))


def _as_bytes(tensor: Tensor) -> Tensor:
    return tensor.contiguous().reshape(-1).view(torch.uint8)
