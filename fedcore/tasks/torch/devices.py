"""Choose a worker's device, and move values there.

All of it goes through `torch.accelerator`, so no code depends on the kind of accelerator.
"""

from __future__ import annotations

from collections import UserDict
from collections.abc import Mapping
from copy import copy, deepcopy
from dataclasses import fields, is_dataclass
from functools import cache, partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

if TYPE_CHECKING:
    from collections.abc import Callable

CPU = torch.device("cpu")


def accelerators() -> list[str]:
    """Return the names of the accelerators that this process can use, such as ``cuda:0``."""
    if not torch.accelerator.is_available():
        return []
    kind = torch.accelerator.current_accelerator()
    return [f"{kind}:{number}" for number in range(torch.accelerator.device_count())]


def worker_device(index: int) -> str:
    """Return a worker's device. Workers are assigned to the accelerators round-robin."""
    devices = accelerators() or ["cpu"]
    return devices[index % len(devices)]


@cache
def float64_device(device: torch.device) -> torch.device:
    """Return a device if it has float64, which Apple's GPUs lack, and otherwise the CPU."""
    try:
        torch.empty((), dtype=torch.float64, device=device)
    except TypeError:
        return CPU
    return device


def get_generator_states() -> dict[str, Tensor]:
    """Return the state of each device's default generator, as a uint8 vector."""
    states = {"cpu": torch.get_rng_state()}
    for device in accelerators():
        backend = torch.get_device_module(device)
        # Reading a state would start a backend that the process has not used.
        if not hasattr(backend, "is_initialized") or backend.is_initialized():
            states[device] = backend.get_rng_state(device)
    return states


def set_generator_states(states: Mapping[str, Tensor]) -> None:
    """Restore the uint8 vectors of `get_generator_states`, for the devices that are still there."""
    torch.set_rng_state(states["cpu"])
    for device in accelerators():
        if device in states:
            torch.get_device_module(device).set_rng_state(states[device], device)


def to_device(value: Any, device: torch.device) -> Any:
    """Return a batch, or a loss with its class weights, on a device. The original is unchanged."""
    if isinstance(value, Tensor):
        return value.to(device)
    if isinstance(value, nn.Module):
        tensors = [*value.parameters(), *value.buffers()]
        is_there = all(tensor.device == device for tensor in tensors)
        return value if is_there else deepcopy(value).to(device)
    # The batches of Hugging Face and PyG move themselves, but in place.
    if hasattr(type(value), "to"):
        return copy(value).to(device)
    if isinstance(value, partial):
        function, arguments, keywords = to_device((value.func, value.args, value.keywords), device)
        return partial(function, *arguments, **keywords)
    return _map_parts(partial(to_device, device=device), value)


def map_tensors(function: Callable[[Tensor], Tensor], value: Any) -> Any:
    """Apply a function to each tensor, of any shape and dtype, in a nested structure."""
    if isinstance(value, Tensor):
        return function(value)
    return _map_parts(partial(map_tensors, function), value)


def _map_parts(function: Callable[[Any], Any], value: Any) -> Any:
    """Return a container like ``value``, with ``function(part)`` in place of each part."""
    if isinstance(value, Mapping):
        # A copy of any other mapping may be read-only, or share its items with the original.
        result = copy(value) if isinstance(value, dict | UserDict) else {}
        for name, part in value.items():
            result[name] = function(part)
        return result
    if hasattr(type(value), "_make"):  # a named tuple
        return value._make(map(function, value))
    if isinstance(value, tuple):
        return tuple(map(function, value))
    if isinstance(value, list):
        return list(map(function, value))

    names = _attributes_with_data(value)
    result = copy(value) if names else value
    for name in names:
        object.__setattr__(result, name, function(getattr(value, name)))  # even if it is frozen
    return result


def _attributes_with_data(value: Any) -> list[str]:
    if is_dataclass(type(value)):
        return [field.name for field in fields(value)]
    if isinstance(value, SimpleNamespace):
        return list(vars(value))
    # Any other object may refer to anything, so only its own tensors count.
    attributes = getattr(value, "__dict__", {})
    return [name for name, part in attributes.items() if isinstance(part, Tensor)]
