"""Tune the memory allocator of a process."""

import ctypes

import numpy as np

_KEPT_BYTES = 16 * 2**20


def keep_freed_memory() -> None:
    """Let glibc reuse blocks of up to 16 MiB, instead of returning them to the system in each round
    and faulting them in again.

    It raises its thresholds to the size of the largest block that it has freed (see
    ``M_MMAP_THRESHOLD`` in mallopt(3)). This one is never touched, so it takes no memory.
    """
    np.empty(_KEPT_BYTES, np.uint8)


def release_freed_memory() -> None:
    """Return the free pages of glibc's heap to the system, so that they no longer count as resident
    (see malloc_trim(3)).

    With another C library, this does nothing.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(ctypes.c_size_t(0))
