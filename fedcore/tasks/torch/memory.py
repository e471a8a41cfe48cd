"""Save memory while a `TorchTask` trains: share the weights' arrays, and return freed blocks."""

from __future__ import annotations

import ctypes
from functools import cache
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from fedcore.tasks.task import Weights


MIB = 2**20
# Options of glibc's `mallopt`.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
MAX_MMAP_THRESHOLD = 32 * MIB


def borrow_memory(tensors: Mapping[str, Tensor], weights: Weights) -> list[nn.Parameter]:
    """Let a module's parameters on the CPU use the memory of their arrays, and return them.

    An array must have the shape of its parameter. If its dtype differs, it is copied.
    """
    borrowers = []
    for name, array in weights.items():
        parameter = tensors.get(name)
        if not isinstance(parameter, nn.Parameter) or parameter.device.type != "cpu":
            continue
        if parameter.shape != array.shape:  # loading the weights reports this
            continue
        # PyTorch needs memory that is contiguous, aligned and writable.
        memory = array if array.flags.carray else array.copy()
        parameter.data = torch.from_numpy(memory).to(parameter.dtype)
        borrowers.append(parameter)
    return borrowers


@cache
def placeholder(dtype: torch.dtype, shape: torch.Size) -> Tensor:
    """Return a tensor of this shape that takes no memory."""
    return torch.zeros((), dtype=dtype).expand(shape)


def set_mmap_threshold(size: int) -> None:
    """Let glibc return freed blocks of at least ``size`` bytes to the system, and reuse the rest.

    Without this, it keeps memory of a model that is no longer needed, and returns some of every
    batch, which makes training slower.
    """
    mallopt = _find_mallopt()
    if mallopt is not None:
        mallopt(_M_MMAP_THRESHOLD, size)
        mallopt(_M_TRIM_THRESHOLD, 64 * MIB)


@cache
def _find_mallopt() -> Callable[[int, int], int] | None:
    """Return glibc's function, which other C libraries lack."""
    return getattr(ctypes.CDLL(None), "mallopt", None)
