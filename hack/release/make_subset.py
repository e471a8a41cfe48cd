"""Create ``fedcore/tasks/mnist/data/mnist-subset.npz`` from the full dataset.

Usage: ``python -m hack.release.make_subset FOLDER [OUTPUT]``

FOLDER contains the four original files. Each class has the same proportion in the subset as in the
full set, to within one image. The images are in random order; a fixed seed gives the same subset
each time.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from fedcore.tasks.mnist.dataset import SHIPPED_FILE, load_mnist

if TYPE_CHECKING:
    from numpy.typing import NDArray


_TRAIN_IMAGES = 12_000
_TEST_IMAGES = 2_000
_SEED = 20_240_101


def main(arguments: list[str]) -> int:
    """Write the subset."""
    if len(arguments) not in {1, 2}:
        print("usage: python -m hack.release.make_subset FOLDER [OUTPUT]", file=sys.stderr)
        return 2
    full = load_mnist("full", Path(arguments[0]))
    state = np.random.RandomState(_SEED)
    train = full.train.take(choose_stratified(full.train.labels, _TRAIN_IMAGES, state))
    test = full.test.take(choose_stratified(full.test.labels, _TEST_IMAGES, state))
    output = Path(arguments[1]) if len(arguments) == 2 else SHIPPED_FILE
    np.savez_compressed(
        output,
        train_images=train.images,
        train_labels=train.labels,
        test_images=test.images,
        test_labels=test.labels,
    )
    print(f"{output}: {output.stat().st_size:,} bytes")
    return 0


def choose_stratified(
    labels: NDArray[np.uint8], size: int, state: np.random.RandomState
) -> NDArray[np.int64]:
    """Return a random sample in which the classes keep their proportions.

    ``labels`` are integers of shape (n,). The result is int64 indices of shape (size,).
    """
    # Round the quotas down, and give the places that are left to the largest remainders.
    exact_quotas = np.bincount(labels) * size / len(labels)
    quotas = np.floor(exact_quotas).astype(np.int64)
    remainders = exact_quotas - quotas
    places_left = size - int(quotas.sum())
    quotas[np.argsort(-remainders, kind="stable")[:places_left]] += 1
    chosen = [
        state.permutation(np.flatnonzero(labels == label))[:quota]
        for label, quota in enumerate(quotas)
    ]
    return state.permutation(np.concatenate(chosen)).astype(np.int64)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
