"""A second device for tests. They need the marker ``fresh_process``."""

import sys
from collections import Counter
from contextlib import contextmanager

import pytest
import torch

_SIMULATION = "support.simulated_device"


def second_device():
    """Return this machine's accelerator, or else install a simulated one."""
    if not torch.accelerator.is_available():
        __import__(_SIMULATION)
    return torch.device(torch.accelerator.current_accelerator().type, 0)


def simulation():
    """Return the module of the simulated device, or skip the test on a real one."""
    second_device()
    if _SIMULATION not in sys.modules:
        pytest.skip("they look inside the simulated device, and this machine has a real one")
    return sys.modules[_SIMULATION]


@contextmanager
def counting_traffic():
    """Yield a counter that gets the block's ``waits`` and ``bytes_to_host``."""
    traffic = simulation().traffic
    before = traffic.copy()
    counted = Counter()
    yield counted
    counted.update(traffic - before)
