"""Notice that a script trains a new array in place of one that it has passed as its model."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from xxhash import xxh3_128_intdigest

from fedcore.integrations.scripts.files import raw_bytes
from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from fedcore.integrations.scripts.script_side.model import TreeModel


class ReplacementCheck:
    """Compares a tree's arrays after an epoch with what they were when this object was created.

    A constant keeps its owners. But an estimator that replaces one of its arrays, as scikit-learn
    does with ``intercept_``, lets go of the old one, which then never changes again.
    """

    def __init__(self, model: TreeModel) -> None:
        self._model = model
        self._before = self._observe()

    def after_epoch(self) -> None:
        """Raise `TaskRefusedError` if an array has lost an owner and has not changed."""
        for name, (owners, digest) in self._observe().items():
            owners_before, digest_before = self._before.get(name, (0, None))
            if owners < owners_before and digest == digest_before:
                raise TaskRefusedError(
                    f"the first epoch replaced the model's {name} instead of changing it; pass "
                    "the new arrays to fedcore.sync"
                )

    def _observe(self) -> dict[str, tuple[int, int]]:
        """Return the number of references to each array, and the hash of its values."""
        return {
            name: (sys.getrefcount(array), xxh3_128_intdigest(raw_bytes(array)))
            for name, array in self._model.weights().items()
        }
