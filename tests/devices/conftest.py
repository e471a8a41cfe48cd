"""Tests on an accelerator: the machine's own, or else a simulated one. `make devices` runs all."""

import pytest

from support.devices import second_device


@pytest.fixture(autouse=True)
def device():
    return second_device()
