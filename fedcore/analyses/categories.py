"""Learn the categories of all sites from a sum, so that secure aggregation hides which site has
which.

Each site adds its categories, times their numbers of rows, to four cells each of a table. A cell of
the summed table that holds a single category reveals it. Removing that category from its other
cells leaves further ones alone in theirs, and so on.

References
----------
Goodrich and Mitzenmacher, Invertible Bloom Lookup Tables, Allerton 2011, arXiv:1101.2245.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Mapping

    from numpy.typing import NDArray

MAX_WORDS = 64
"""Maximum length of a category in UTF-8, in words of four bytes."""
SALTS = 4
"""Number of salts to try before concluding that a table is too full."""
_COPIES, _HEADER = 4, 4
"""A cell begins with count, checksum, column and length."""


def count_words(name: str) -> int:
    """Return the length of a category in words."""
    return -(-len(name.encode()) // 4)


def table_shape(categories: int, words: int) -> tuple[int, int, int]:
    """Return the shape of a table for up to this many categories of up to this length."""
    return _COPIES, categories // 2 + 64, _HEADER + words


def encode_categories(
    counts: Mapping[tuple[int, str], int], shape: tuple[int, int, int], salt: int
) -> NDArray[np.int64]:
    """Return the int64 table of this shape, given the number of rows for each column
    and category.
    """
    table = np.zeros(shape, np.int64)
    for (column, name), count in counts.items():
        cells, entry = _place(column, name.encode(), shape, salt)
        table[range(_COPIES), cells] += count * entry
    return table


def decode_categories(table: NDArray[np.int64], salt: int) -> dict[tuple[int, str], int] | None:
    """Invert `encode_categories` for a sum of int64 tables of one shape.

    Return None if categories collide; then try another salt.
    """
    table, found = table.copy(), {}
    pending = np.argwhere(table[..., 0] > 0).tolist()
    while pending:
        cell = table[tuple(pending.pop())]
        if (count := int(cell[0])) <= 0 or (cell % count).any():
            continue
        given = cell // count
        column, text = int(given[2]), given[_HEADER:].astype("<u4").tobytes()[: given[3]]
        cells, entry = _place(column, text, table.shape, salt)
        if (
            np.array_equal(entry, given)
            and (key := (column, text.decode(errors="replace"))) not in found
        ):
            found[key] = count
            table[range(_COPIES), cells] -= count * entry
            pending += [[copy, position] for copy, position in enumerate(cells.tolist())]
    return None if table.any() else found


def _place(
    column: int, text: bytes, shape: tuple[int, ...], salt: int
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return a category's cell in each copy, and what one row adds to them."""
    hashes = np.frombuffer(
        hashlib.sha256(f"{salt} {column} ".encode() + text).digest(), "<u4"
    ).astype(np.int64)
    words = np.frombuffer(text.ljust(4 * (shape[2] - _HEADER), b"\0"), "<u4")
    return hashes[:_COPIES] % shape[1], np.concatenate([[1, hashes[-1], column, len(text)], words])
