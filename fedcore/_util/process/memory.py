"""Tune the memory allocator of a process."""

import numpy as np

_KEPT_BYTES = 16 * 2**20


def keep_freed_memory() -> None:
    """Let glibc reuse blocks of up to 16 MiB, instead of returning them to the system in each round and faulting them in again.

    It raises its thresholds to the size of the largest block that it has freed (see ``M_MMAP_THRESHOLD`` in mallopt(3)). This one is never
    touched, so it takes no memory.
    """
    np.empty(_KEPT_BYTES, np.uint8)
