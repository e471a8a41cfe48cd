"""Find the tensors of a script's model that should train, but never change."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np
from xxhash import xxh3_128_intdigest

from fedcore.integrations.scripts.files import raw_bytes
from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from numpy.typing import NDArray

    from fedcore.integrations.scripts.loop import Loop
    from fedcore.tasks.task import Weights


def hash_unchanged(base: Weights, trained: Weights, names: Iterable[str]) -> dict[str, int]:
    """Return the hashes of those named tensors that a round has not changed.

    ``base`` and ``trained`` have the shapes and dtypes of the model.
    """
    unchanged = [name for name in names if np.array_equal(trained[name], base.get(name, ()))]
    return {name: _hash(base[name]) for name in unchanged}


def still_unchanged(hashes: Mapping[str, int], final: Weights) -> list[str]:
    """Return the names in a result of `hash_unchanged` that no worker has changed since.

    ``final`` has the shapes and dtypes of the model.
    """
    return [
        name for name, digest in hashes.items() if name in final and _hash(final[name]) == digest
    ]


@contextmanager
def updating_in_place(loop: Loop) -> Iterator[None]:
    """Raise `TaskRefusedError` if an epoch has trained other arrays than those of the model."""
    read_weights = loop.model.weights
    hashes = {name: _hash(array) for name, array in read_weights().items()}
    references_before = _count_references(read_weights())
    yield
    references = _count_references(read_weights())
    unchanged = still_unchanged(hashes, read_weights())
    # A constant keeps its owners. But an estimator that has replaced one of its arrays, as
    # scikit-learn does with `intercept_`, has let go of the one in the model.
    abandoned = [name for name in unchanged if references[name] < references_before[name]]
    # After `fedcore.sync` the model is the global one, which a repeated round leaves as it was.
    is_untrained = len(unchanged) == len(hashes) and not loop.is_global
    if abandoned or is_untrained:
        raise TaskRefusedError(
            f"the first epoch did not change the model's {', '.join(abandoned or unchanged)}; "
            "update the dict in place, or pass the new arrays to fedcore.sync"
        )


def _count_references(weights: Weights) -> dict[str, int]:
    return {name: sys.getrefcount(array) for name, array in weights.items()}


def _hash(array: NDArray[Any]) -> int:
    return xxh3_128_intdigest(raw_bytes(array))
