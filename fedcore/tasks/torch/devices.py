"""Choose a worker's device, and move values there.

Devices are found through `torch.accelerator`, so no other code depends on their kind.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from copy import copy, deepcopy
from dataclasses import fields, is_dataclass
from functools import cache, partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.distributions import Distribution

if TYPE_CHECKING:
    from collections.abc import Callable

CPU = torch.device("cpu")


def accelerators() -> list[str]:
    """Return the names of the accelerators that this process can use, such as ``cuda:0``."""
    # A team's image may have a PyTorch from before 2.6, where only CUDA is looked for.
    if not hasattr(torch, "accelerator"):
        return [f"cuda:{number}" for number in range(torch.cuda.device_count())]
    if not torch.accelerator.is_available():
        return []
    kind = torch.accelerator.current_accelerator()
    return [f"{kind}:{number}" for number in range(torch.accelerator.device_count())]


def worker_device(index: int) -> str:
    """Return a worker's device. Workers are assigned to the accelerators round-robin."""
    devices = accelerators() or ["cpu"]
    device = devices[index % len(devices)]
    # A batch of Python's floats is float64, so a device without that type must be asked for.
    return str(float64_device(torch.device(device)))


@cache
def float64_device(device: torch.device) -> torch.device:
    """Return a device if it has float64, which Apple's GPUs lack, and otherwise the CPU."""
    try:
        torch.ones((), dtype=torch.float64, device=device).sqrt()
    except (TypeError, RuntimeError) as error:
        if not re.search("float64|fp64", str(error)):  # such as a device that is out of memory
            raise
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
    """Return a batch, or a loss with its class weights, on a device."""
    if isinstance(value, Tensor):
        return value.to(device)
    if isinstance(value, nn.Module):
        return _module_to_device(value, device)
    # The batches of Hugging Face and PyG move themselves, but in place.
    if hasattr(type(value), "to"):
        with suppress(RecursionError):  # a wrapper whose `__getattr__` defeats `copy`
            value = copy(value)
        return value.to(device)
    if isinstance(value, partial):
        function, arguments, keywords = to_device((value.func, value.args, value.keywords), device)
        return partial(function, *arguments, **keywords)
    return _map_parts(partial(to_device, device=device), value)


def _module_to_device(module: nn.Module, device: torch.device) -> nn.Module:
    tensors = [*module.parameters(), *module.buffers()]
    is_there = all(tensor.device == device for tensor in tensors)
    # An optimizer or the model may share what is trained, and a copy would cut that link.
    if is_there or any(tensor.requires_grad for tensor in tensors):
        return module.to(device)
    return deepcopy(module).to(device)


def map_tensors(function: Callable[[Tensor], Tensor], value: Any) -> Any:
    """Apply a function to each tensor in a nested structure."""
    if isinstance(value, Tensor):
        return function(value)
    return _map_parts(partial(map_tensors, function), value)


def _map_parts(function: Callable[[Any], Any], value: Any) -> Any:
    """Return a container like ``value``, with ``function(part)`` in place of each part.

    If that changes no part, return the container itself.
    """
    # A copy of such a mapping may be read-only, or share its items with the original.
    if isinstance(value, Mapping) and not isinstance(value, dict):
        value = dict(value)
    parts = parts_of(value)
    mapped = {key: function(part) for key, part in parts.items()}
    if all(mapped[key] is part for key, part in parts.items()):
        return value
    return with_parts(value, mapped)


def parts_of(value: Any) -> dict[Any, Any]:
    """Return the items or the attributes of a container that may hold tensors."""
    if isinstance(value, dict):
        return dict(value)
    if isinstance(value, tuple | list):
        return dict(enumerate(value))
    if is_dataclass(type(value)):
        names = [field.name for field in fields(value)]
        return {name: getattr(value, name) for name in names if hasattr(value, name)}
    if isinstance(value, SimpleNamespace | Distribution):
        return vars(value)
    # Any other object may refer to anything, so only its own tensors count.
    attributes = getattr(value, "__dict__", {})
    return {name: part for name, part in attributes.items() if isinstance(part, Tensor)}


def with_parts(container: Any, parts: dict[Any, Any]) -> Any:
    """Return a copy of a container, with new values for all of its `parts_of`."""
    if isinstance(container, tuple):
        make = getattr(container, "_make", type(container))  # the former for a named tuple
        return make(list(parts.values()))
    # The constructor is not called, because it may change its arguments.
    result = copy(container)
    has_items = isinstance(container, dict | list)
    for key, part in parts.items():
        if has_items:
            result[key] = part
        # Some dicts repeat their items as attributes.
        if not has_items or key in getattr(result, "__dict__", ()):
            object.__setattr__(result, key, part)  # even if it is frozen
    return result
