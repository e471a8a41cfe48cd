"""The rows that an analysis uses at a site, and the people behind them."""

from __future__ import annotations

import hmac
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import polars as pl

from fedcore_studies.analyses.errors import DataRule, DataRuleError
from fedcore_studies.analyses.expressions.evaluation import evaluate

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from numpy.typing import ArrayLike, NDArray

    from fedcore.tasks.disclosure_thresholds import DatasetRules
    from fedcore_studies.analyses.cohort.building import StudyCohort
    from fedcore_studies.analyses.expressions.parser import Expression


class Counts(NamedTuple):
    """Numbers of rows, with the people in each. A cell needs none, or ``min_cell_count``."""

    values: ArrayLike
    people: ArrayLike


class Totals(NamedTuple):
    """Sums of values, with the people behind each. A sum needs none, or ``min_count``."""

    values: ArrayLike
    people: ArrayLike


class SiteRows:
    """A site's cohort, which an analysis narrows down. Each row that it drops is counted.

    Attributes
    ----------
    table : polars.DataFrame
        The rows that are left, with a column for each variable of the codebook.
    people : int64 ndarray of shape (rows,)
        Each row's person, as a number below the size of the cohort.
    positions : integer ndarray of shape (rows,)
        Each row's position in ``cohort``.
    weights : float64 ndarray of shape (rows,), or None
    rules : DatasetRules
        The thresholds. All are 1 without a policy or a rehearsal, and with pooled thresholds.
    site : int
        The site's position in `Analysis.sites`.
    has_chosen_subset : bool
        Whether a condition of the organizer has narrowed them down.
    warnings : set of str
        Add those of `Analysis.possible_warnings` that apply here. No other text leaves.
    """

    def __init__(self, cohort: StudyCohort, rules: DatasetRules, site: int = 0) -> None:
        self.cohort = cohort
        self.rules = rules
        self.site = site
        self.table = cohort.table
        self.positions = np.arange(self.table.height)
        self.people = self.positions
        if cohort.ids is not None:
            self.people = cohort.ids.rank("dense").to_numpy().astype(np.int64) - 1
        self.weights: NDArray[np.float64] | None = None
        self.incomplete = 0
        self.outside_subset = 0
        self.has_chosen_subset = False
        self.warnings: set[str] = set()

    def __len__(self) -> int:
        return self.table.height

    def count_people(self, selection: Any = slice(None)) -> int:
        """Return the number of people in all rows, or in those that a mask or indexes select."""
        return int(np.count_nonzero(np.bincount(self.people[selection])))

    def find_complete(self, columns: Collection[str]) -> NDArray[np.bool_]:
        """Return which rows have a value in all of these columns, as bool of shape (rows,)."""
        is_complete = np.ones(len(self), bool)
        for name in columns:
            is_complete &= self.table[name].is_not_null().to_numpy()
        return is_complete

    def drop_incomplete(self, columns: Collection[str]) -> None:
        """Drop the rows that lack any of these columns. Raise `DataRuleError` if one is empty."""
        for name in sorted(columns):
            if len(self) and not self.table[name].count():
                raise DataRuleError(f"{name} has no values", DataRule.EMPTY, name)
        self.incomplete += self._keep(self.find_complete(columns))

    def keep_subset(self, is_chosen: NDArray[np.bool_]) -> None:
        """Keep the rows that bool of shape (rows,) selects."""
        self.outside_subset += self._keep(is_chosen)

    def _keep(self, is_kept: NDArray[np.bool_]) -> int:
        dropped = len(self) - int(is_kept.sum())
        if dropped:
            self.table = self.table.filter(is_kept)
            self.people = self.people[is_kept]
            self.positions = self.positions[is_kept]
            if self.weights is not None:
                self.weights = self.weights[is_kept]
        return dropped

    def compute(self, name: str, expression: Expression) -> pl.Series:
        """Return an expression that must have a finite value in every row.

        Otherwise raise `DataRuleError`. Dropping those rows would be a subset that nobody checks.
        """
        values = evaluate(expression, self.table)
        is_infinite = values.dtype == pl.Float64 and (values.abs() > 1e100).any()
        if values.has_nulls() or is_infinite:
            message = f"{name} is infinite or undefined in some rows"
            raise DataRuleError(message, DataRule.VALUES, name)
        return values

    def tabulate(self, codes: Sequence[NDArray[Any]], shape: tuple[int, ...]) -> Counts:
        """Count the rows and people in each cell of a table, as int64 of this shape.

        ``codes`` has integers of shape (rows,) for each axis.
        """
        size = int(np.prod(shape))
        cells = np.ravel_multi_index(tuple(codes), shape)
        cells_of_people = np.unique(self.people * size + cells) % size
        return Counts(
            np.bincount(cells, minlength=size).reshape(shape),
            np.bincount(cells_of_people, minlength=size).reshape(shape),
        )

    def checksum(self, key: bytes) -> int:
        """Return 24 bits that show whether the rows have changed, in any order.

        Without a secret key, they would confirm a guess of the rows.
        """
        codes = self.table.select(pl.all().to_physical())
        total = codes[sorted(codes.columns)].hash_rows().to_numpy().sum()
        return int.from_bytes(hmac.digest(key, total.tobytes(), "sha256")[:3])
