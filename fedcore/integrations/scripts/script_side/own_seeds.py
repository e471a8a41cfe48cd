"""Give each worker and process of a script its own random numbers once the loop begins.

Until then, all have the seed of the first. So those that read the same file hold out the same rows,
and none validates on rows that another trains on. A generator that the script has seeded is left
alone.
"""

from __future__ import annotations

import random
import sys
from functools import wraps
from typing import Any

import numpy as np

from fedcore.tasks.seeds import derive_seed, export_seed, seed_torch


class OwnSeeds:
    """Notes from now on which global generators the script seeds. ``parts`` name its process."""

    def __init__(self, *parts: object) -> None:
        self._seed = derive_seed(parts)
        self._unseeded: set[Any] = {random, np.random}
        self._functions = {module: module.seed for module in self._unseeded}
        for module in self._functions:
            self._watch(module)

    def _watch(self, module: Any) -> None:
        @wraps(module.seed)
        def seed(*args: Any, **kwargs: Any) -> None:
            self._unseeded.discard(module)
            self._functions[module](*args, **kwargs)

        module.seed = seed

    def apply(self) -> None:
        """Seed the other generators."""
        for module, seed in self._functions.items():
            module.seed = seed
            if module in self._unseeded:
                seed(self._seed % 2**32)
        shared = export_seed()
        torch = sys.modules.get("torch")
        if torch is not None and shared is not None and torch.initial_seed() == shared.public_seed:
            seed_torch(self._seed)
