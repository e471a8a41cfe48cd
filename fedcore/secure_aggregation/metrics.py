"""Masked loss and metrics: the coordinator learns their weighted means, and not those of a single worker.

Not all workers have all metrics, so each name is a small sum among those that have it, its *holders*. Each two of them have a mask in
common, from keys that nobody has shares of. So the sum opens when all holders have answered, and never otherwise.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable


TRAIN_LOSS = "train_loss"
METRIC = "metrics."
"""Prefix of a held-out metric's name, which keeps it apart from `TRAIN_LOSS`."""
LARGEST_VALUE = 2.0**100
"""Up to here the weighted values of a cell fit into a word."""
_MODULUS = 2**256
_ONE = 2**96


def hide_metric(value: float, weight: int, added: Iterable[bytes], subtracted: Iterable[bytes]) -> str:
    """Return the weighted value as a masked word of 256 bits, in hex. Each mask has 32 bytes."""
    masks = sum(map(int.from_bytes, added)) - sum(map(int.from_bytes, subtracted))
    return f"{(round(value * _ONE) * weight + masks) % _MODULUS:064x}"


def open_metric(words: Iterable[str], weight: int) -> float:
    """Return the mean from the words of all holders, whose weights add up to ``weight``."""
    total = sum(int(word, 16) for word in words)
    return ((total + _MODULUS // 2) % _MODULUS - _MODULUS // 2) / (weight * _ONE)
