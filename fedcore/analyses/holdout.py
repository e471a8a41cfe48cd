"""Split a site's table into training and validation rows, in the same way for all analyses."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

import numpy as np

from fedcore._util.files.secret import lasting_secret
from fedcore.analyses.tables.categories import as_text
from fedcore.tasks.errors import TaskSetupError

if TYPE_CHECKING:
    import polars as pl
    from numpy.typing import NDArray

    from fedcore.tasks.context import Context


def hold_out(table: pl.DataFrame, context: Context, fraction: float) -> NDArray[np.bool_]:
    """Return which rows are for validation, as bool of shape (rows,).

    Each person is held out with the probability ``fraction``, with all their rows. A hash of their
    identifier and the job's seed decides, so nobody changes sides when the table is sorted or
    grows. Rows without an identifier count as one person. If the dataset has no ``person`` column,
    each row is a person, identified by its position; so pass the table before any rows are dropped.

    A worker that only evaluates holds out all rows.

    Raises
    ------
    TaskSetupError
        The table lacks the dataset's ``person`` column.
    """
    if context.evaluate_only:
        return np.ones(table.height, bool)
    if fraction == 0:
        return np.zeros(table.height, bool)

    rules = context.dataset
    if rules is None or rules.person is None:
        generator = np.random.RandomState([context.seed % 2**32, context.index])
        return generator.random_sample(table.height) < fraction
    if rules.person not in table.columns:
        raise TaskSetupError(
            "the table has no person column", f'its dataset names "{rules.person}"'
        )

    # The organizer chooses the seed and the fraction. With a public hash, they could single out an
    # identifier and see whether it is here.
    secret = b""
    if rules.secret_file is not None:
        secret = lasting_secret(rules.secret_file)

    people = as_text(table[rules.person]).fill_null("")
    held_out = [
        person
        for person in people.unique()
        if _hash_to_unit_interval(secret, context.seed, person) < fraction
    ]
    return people.is_in(held_out).to_numpy()


def _hash_to_unit_interval(secret: bytes, seed: int, person: str) -> float:
    digest = hashlib.blake2b(
        f"holdout:{seed}:{person}".encode(), key=secret, digest_size=8
    ).digest()
    return int.from_bytes(digest) / 2**64
