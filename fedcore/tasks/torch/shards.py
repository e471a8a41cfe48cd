"""Tensors that PyTorch's FSDP2 has divided among processes. Each process has one *shard* of them.

Many operations on such a ``DTensor`` either talk to the other processes, or silently use only the
shard. These functions say which they do, and also accept ordinary tensors.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import Tensor


def is_sharded(value: object) -> bool:
    """Return whether a value is a ``DTensor``."""
    # Nobody can have one without this module, which is slow to import.
    dtensor = getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", None)
    return dtensor is not None and isinstance(value, dtensor)


def own_shard(tensor: Any) -> Tensor:
    """Return the part of a tensor that this process has, detached, and sharing its memory.

    It has the tensor's dtype and number of dimensions, and may be empty.
    """
    detached = tensor.detach()
    shard: Tensor = detached.to_local() if is_sharded(tensor) else detached
    return shard


def gather_shards(tensor: Any) -> Tensor:
    """Return the whole of a tensor. All processes have to call this."""
    whole: Tensor = tensor.detach()
    if is_sharded(tensor):
        # A shard may have been offloaded to the CPU, where the processes cannot exchange it.
        whole = tensor.detach().to(tensor.device_mesh.device_type).full_tensor()
    return whole


def locate_shard(tensor: Any) -> tuple[slice, ...] | None:
    """Return where this process's shard lies in a ``DTensor``, with one slice for each dimension.

    Return None unless it is divided as FSDP2 does: once, and perhaps replicated. Tensor parallelism
    divides it twice.
    """
    from torch.distributed.tensor import Shard

    divisions = [
        (mesh_dimension, placement)
        for mesh_dimension, placement in enumerate(tensor.placements)
        if not placement.is_replicate()
    ]
    if len(divisions) != 1:
        return None
    [(mesh_dimension, placement)] = divisions
    if type(placement) is not Shard:
        return None

    # As with `torch.chunk`, the last shards may be shorter, or empty.
    length = tensor.shape[placement.dim]
    shard_length = -(-length // tensor.device_mesh.size(mesh_dimension))
    position = tensor.device_mesh.get_local_rank(mesh_dimension)
    start = min(position * shard_length, length)
    stop = min(start + shard_length, length)

    region = [slice(0, size) for size in tensor.shape]
    region[placement.dim] = slice(start, stop)
    expected_shape = tuple(part.stop - part.start for part in region)
    return tuple(region) if own_shard(tensor).shape == expected_shape else None
