"""Give each client of a batch the random numbers that it would draw if it trained alone."""

from __future__ import annotations

import random
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from fedcore.tasks.seeds import seed_generators

if TYPE_CHECKING:
    from collections.abc import Iterator


class ClientGenerators:
    """One client's states of the global generators of PyTorch, numpy and Python."""

    def __init__(self, seed: int, device: torch.device) -> None:
        self._seed = seed
        self._device = device
        self._accelerator = None if device.type == "cpu" else getattr(torch, device.type)
        self._states: tuple[Any, ...] | None = None

    @contextmanager
    def active(self) -> Iterator[None]:
        """Let the block continue this client's random sequences."""
        if self._states is None:
            seed_generators(self._seed)
        else:
            python, numpy, cpu, accelerator = self._states
            random.setstate(python)
            np.random.set_state(numpy)  # noqa: NPY002 - what transformations of data draw from
            torch.set_rng_state(cpu)
            if self._accelerator is not None:
                self._accelerator.set_rng_state(accelerator, self._device)
        yield
        self.save()

    def save(self) -> None:
        """Take the current states of the generators as this client's."""
        accelerator = None
        if self._accelerator is not None:
            accelerator = self._accelerator.get_rng_state(self._device)
        numpy = np.random.get_state()  # noqa: NPY002 - as above
        self._states = (random.getstate(), numpy, torch.get_rng_state(), accelerator)


def python_generators() -> object:
    """Return a value that changes whenever Python's or numpy's global generator is drawn from."""
    _, keys, *position = np.random.get_state()  # noqa: NPY002 - as above
    return random.getstate(), np.asarray(keys).tobytes(), position
