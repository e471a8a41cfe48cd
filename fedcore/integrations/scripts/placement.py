"""Bring the tensors and arrays of a client state back to the devices that they were on.

Left to themselves, PyTorch's tensors cannot be unpickled without their device, and JAX's arrays all
return to the default one. Each library is used only if the script has imported it.
"""

from __future__ import annotations

import io
import pickle
import sys
from contextlib import suppress
from copy import copy
from typing import Any

import numpy as np

from fedcore.integrations.scripts.script_side.loaders import is_torch
from fedcore.tasks.errors import TaskRefusedError


def reduce_placed(value: Any) -> Any:
    """Tell a pickler how to rebuild a tensor or an array, or return ``NotImplemented``."""
    if is_torch(value, "Tensor"):
        return _reduce_tensor(value)
    jax = sys.modules.get("jax")
    # JAX moves any other array to wherever a computation needs it.
    if jax is not None and isinstance(value, jax.Array) and value.committed:
        return _reduce_jax_array(value)
    return NotImplemented


# -- PyTorch ---------------------------------------------------------------------------------------


def torch_accelerators() -> list[str]:
    """Return the names of PyTorch's accelerators; none if the script does not use PyTorch."""
    if "torch" not in sys.modules:
        return []
    from fedcore.tasks.torch.devices import accelerators

    return accelerators()


def place_like(state: Any, current: Any) -> Any:
    """Return a state whose tensors are on the devices of their counterparts in another one."""
    if is_torch(state, "Tensor") and is_torch(current, "Tensor"):
        return state.to(current.device)
    if isinstance(state, dict) and isinstance(current, dict):
        placed = copy(state)
        for key in state.keys() & current.keys():
            placed[key] = place_like(state[key], current[key])
        return placed
    are_sequences = type(state) in {list, tuple} and type(current) is type(state)
    if are_sequences and len(state) == len(current):
        return type(state)(map(place_like, state, current))
    return state


def _reduce_tensor(tensor: Any) -> Any:
    from fedcore.tasks.torch.shards import is_sharded, own_shard

    if is_sharded(tensor):
        mesh = _describe_mesh(tensor.device_mesh)
        description = (mesh, tensor.placements, tensor.shape, tensor.stride())
        return _join_shard, (own_shard(tensor), *description, tensor.requires_grad)
    torch = sys.modules["torch"]
    is_dense = tensor.layout is torch.strided
    # A parameter is pickled as its data, which then comes here.
    if is_dense and (tensor.is_cpu or tensor.is_meta or type(tensor) is torch.nn.Parameter):
        return NotImplemented
    if is_dense and type(tensor) is torch.Tensor and not vars(tensor):
        return place_tensor, (tensor.detach().cpu(), str(tensor.device), tensor.requires_grad)
    # Also on the CPU: PyTorch would keep each sparse tensor that `pickle` loads until the next
    # `torch.load`.
    stream = io.BytesIO()
    torch.save(tensor, stream)
    return _load_tensor, (stream.getvalue(), str(tensor.device))


def place_tensor(values: Any, device: str, requires_grad: bool) -> Any:  # noqa: FBT001 - called by pickle
    """Move a tensor to a device, or to the best one that this machine has."""
    return values.to(_available_device(device)).requires_grad_(requires_grad)


_MESHES: dict[str, Any] = {}
"""The device meshes of the script's model, by their descriptions."""


def register_mesh(mesh: Any) -> None:
    """Let states with tensors that are sharded over this device mesh be loaded."""
    _MESHES[_describe_mesh(mesh)] = mesh


def _describe_mesh(mesh: Any) -> str:
    """Return what stays the same in a new process. A mesh itself refers to its process groups."""
    return str(mesh.mesh.tolist())


def _join_shard(
    shard: Any,
    mesh: str,
    placements: Any,
    shape: Any,
    stride: Any,
    requires_grad: bool,  # noqa: FBT001 - called by pickle
) -> Any:
    """Return the ``DTensor`` of which this process has a shard."""
    if mesh not in _MESHES:
        raise TaskRefusedError(
            "the script's state is sharded differently from its model; restore the earlier "
            "device mesh, or start a new run"
        )
    dtensor = sys.modules["torch.distributed.tensor"].DTensor
    tensor = dtensor.from_local(shard, _MESHES[mesh], placements, shape=shape, stride=stride)
    return tensor.requires_grad_(requires_grad)


def _load_tensor(saved: bytes, device: str) -> Any:
    # The script's own state.
    load = sys.modules["torch"].load
    return load(io.BytesIO(saved), {device: _available_device(device)}, weights_only=False)


def _available_device(device: str) -> str:
    """Return a device if this machine has it, and otherwise the best one that it has."""
    available = [*torch_accelerators(), "cpu"]
    return device if device in available else available[0]


# -- JAX -------------------------------------------------------------------------------------------


def _jax_devices() -> dict[str, Any]:
    jax = sys.modules["jax"]
    devices = jax.devices()
    with suppress(RuntimeError):  # JAX_PLATFORMS may leave out the CPU
        devices = [*devices, *jax.devices("cpu")]
    return {str(device): device for device in devices}


class _ShardingPickler(pickle.Pickler):
    """Writes the names of devices, which cannot be pickled."""

    def persistent_id(self, value: Any) -> str | None:
        return str(value) if isinstance(value, sys.modules["jax"].Device) else None


class _ShardingUnpickler(pickle.Unpickler):
    def persistent_load(self, name: str) -> Any:
        return _jax_devices()[name]


def _reduce_jax_array(array: Any) -> Any:
    sharding = io.BytesIO()
    _ShardingPickler(sharding).dump(array.sharding)
    # As an array of numpy, the bytes stay out of the state's own pickle if they are many.
    pickled = np.frombuffer(pickle.dumps(array), np.uint8)
    return _place_jax_array, (pickled, sharding.getvalue(), list(_jax_devices()))


def _place_jax_array(pickled: Any, sharding: bytes, devices: list[str]) -> Any:
    array = pickle.loads(pickled)  # noqa: S301 - the script's own state
    # With other devices, the script has built another mesh, to which JAX moves the array.
    if devices != list(_jax_devices()):
        return array
    return sys.modules["jax"].device_put(array, _ShardingUnpickler(io.BytesIO(sharding)).load())
