"""A site's side of boosting: counts and histograms of its table."""

from __future__ import annotations

import math
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np
from xxhash import xxh3_64

from fedcore._util.text import count as pluralize
from fedcore.analyses.boosting import bins
from fedcore.analyses.boosting.options import BoostingOptions
from fedcore.analyses.boosting.rows import BoostedRows, require
from fedcore.analyses.categories import MAX_WORDS, count_words, encode_categories, table_shape
from fedcore.analyses.errors import missing_column
from fedcore.analyses.holdout import hold_out
from fedcore.analyses.objectives import score_margins
from fedcore.analyses.tables import as_categories, read_site_table
from fedcore.analyses.tables.encoding import TableEncoding
from fedcore.tasks.client_methods import client_method
from fedcore.tasks.entrypoint import checked_by
from fedcore.tasks.errors import DeclinedError, TableError, TaskRefusedError, TaskSetupError
from fedcore.tasks.job_disclosure_level import discloses
from fedcore.tasks.task import Evaluated

if TYPE_CHECKING:
    from collections.abc import Iterator

    import polars as pl
    from numpy.typing import NDArray

    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Weights, Work


@discloses(lambda parameters: BoostingOptions.parse(parameters).disclosure)
@checked_by(lambda context: BoostingOptions.parse(context.parameters))
class BoostingTask:
    """Answers the requests of `Boosting` from a site's table. docs/reference/analyses.md lists its
    parameters.

    It keeps nothing on disk. Each request has the trees so far, and the task applies those that it
    has not seen since it started.

    Parameters
    ----------
    context : Context
        The worker, its data, and the task's parameters.
    table : polars.DataFrame or None
        The site's rows. None: the file that the parameter ``table`` names.

    Raises
    ------
    TaskSetupError
        A column is absent or has values that trees cannot use, or the rules of the site's dataset
        do not allow the job.
    """

    def __init__(self, context: Context, table: pl.DataFrame | None = None) -> None:
        options = self._options = BoostingOptions.parse(context.parameters)
        options.disclosure.enforce(context.dataset)
        if table is None:
            table = read_site_table(
                context, usecols=[*options.features, options.target], float32=options.numeric
            )
        if absent := [
            name for name in (*options.features, options.target) if name not in table.columns
        ]:
            raise TaskSetupError(f"the table has no column {absent[0]!r}") from missing_column(
                absent[0]
            )
        target = _read_column(table[options.target], options)
        known = np.flatnonzero(
            ~np.isnan(target)
            if isinstance(target, np.ndarray)
            else as_categories(target).is_not_null().to_numpy()
        )
        if len(known) < len(target):
            context.log(
                f"left out {pluralize(len(target) - len(known), 'row')} with no value for "
                f"{options.target}"
            )
        if isinstance(target, np.ndarray) and _is_blurred(table[options.target], target):
            problem = (
                f"float32 is too coarse for the differences in {options.target}, so the trees and "
                "their metrics are unreliable"
            )
            context.log(f"warning: {problem}; subtract the same constant from it at all sites")
        is_held_out = hold_out(table, context, options.validation_fraction)[known]
        self._validation = BoostedRows(known[is_held_out], options)
        self._training = BoostedRows(known[~is_held_out], options)
        checksum = xxh3_64()
        # One at a time, so that only the rows keep a copy.
        for name in (*options.features, options.target):
            values = target if name == options.target else _read_column(table[name], options)
            checksum.update(
                values.tobytes() if isinstance(values, np.ndarray) else _serialize_names(values)
            )
            self._validation.add_column(name, values)
            self._training.add_column(name, values)
        self._checksum = checksum.intdigest() % 2**22
        # At a site that trains, a rare category may be among the held-out rows only, which is no
        # mistake.
        self._test_table = (
            table[known, [*options.features, options.target]] if context.evaluate_only else None
        )
        self._log = context.log

    def samples(self) -> int:
        """Return the number of training rows."""
        return len(self._training)

    def eval_samples(self) -> int:
        """Return the number of validation rows."""
        return len(self._validation)

    @client_method
    def summarize(self, _weights: Weights, _work: Work) -> Weights:
        """Count the rows and categories, and sum a regression's target.

        Returns
        -------
        dict of str to ndarray
            int64 and float64 sums, with the shapes of `summary_reply`.
        """
        options, reply = self._options, summary_reply(self._options)
        reply["rows"] += self.samples()
        reply["checksum"] += self._checksum, self._checksum**2
        if options.objective == "regression":
            target = self._training.target.astype(np.float64)
            reply["target"] += math.fsum(target), math.fsum(target**2)
        for column, name in self._count_names():
            reply["categories"][column] += 1
            reply["words"][count_words(name)] += 1
        return reply

    @client_method
    def count_categories(self, _weights: Weights, work: Work) -> Weights:
        """Count the rows of each category.

        Parameters
        ----------
        work : Work
            Its ``config`` has the size and the salt of the hash table.

        Returns
        -------
        dict of str to ndarray
            ``table``: the categories and their counts, int64 with the shape of `table_shape`.
        """
        with _checking():
            size, words, salt = (int(work.config[name]) for name in ("categories", "words", "salt"))
            require(
                0 <= size <= self._options.max_bins * len(self._options.named)
                and 0 <= words <= MAX_WORDS
            )
            counts = {
                key: count
                for key, count in self._count_names().items()
                if count_words(key[1]) <= words
            }
            return {"table": encode_categories(counts, table_shape(size, words), salt)}

    @client_method
    def count_values(self, _weights: Weights, work: Work) -> Weights:
        """Count the values of the numeric features in the parts of the requested ranges.

        Parameters
        ----------
        work : Work
            Its ``extra`` has the ranges, and its ``config`` the step of their refinement.

        Returns
        -------
        dict of str to ndarray
            ``counts``: int64 of shape (ranges, parts).
        """
        with _checking():
            step, sizes, counts = int(work.config["step"]), work.extra["sizes"], []
            for name, cells in zip(
                self._options.numeric,
                np.split(work.extra["cells"], np.cumsum(sizes)[:-1]),
                strict=True,
            ):
                require(
                    cells.ndim == 1
                    and len(cells) <= (2 * self._options.max_bins if step % len(bins.STEPS) else 1)
                )
                counts.append(
                    bins.count_parts(
                        self._training.columns[self._options.features.index(name)], cells, step
                    )
                )
            return {"counts": np.concatenate(counts)}

    @client_method
    def histograms(self, weights: Weights, work: Work) -> Weights:
        """Sum gradients and Hessians by node and bin.

        Parameters
        ----------
        weights : dict of str to ndarray
            The finished trees.
        work : Work
            Its ``extra`` has the growing trees, the nodes to describe, the bin edges and the units
            of the sums.

        Returns
        -------
        dict of str to ndarray
            ``histograms``: int64 of shape (nodes, bins of all features, 2).
        """
        with _checking():
            self._training.follow(weights)
            return {"histograms": self._training.histograms(work.extra)}

    def evaluate(self, weights: Weights) -> Evaluated:
        """Evaluate a model on the validation rows.

        Parameters
        ----------
        weights : dict of str to ndarray
            The trees, with the shapes and dtypes of `fedcore.analyses.boosting.trees`.

        Returns
        -------
        Evaluated
            Pooled metrics. The number of samples is not masked, so it counts all validation rows,
            whichever classes the model has.

        Raises
        ------
        TaskSetupError
            A worker that only evaluates has a class that the model does not know, or such a
            category while ``unknownCategories`` is ``error``. Otherwise, such a category counts as
            missing, and the rows of such a class are left out.
        """
        rows = self._validation
        with _checking():
            rows.follow(weights)
        if self._test_table is not None:
            self._check_categories(self._test_table, rows.encoding)
        if not len(rows):
            return Evaluated(0)
        known = ~np.isnan(rows.target)
        return Evaluated(
            len(rows),
            score_margins(self._options.objective, rows.target[known], rows.margins[known]),
        )

    def _check_categories(self, table: pl.DataFrame, encoding: TableEncoding) -> None:
        try:
            encoding.encode_target(table[self._options.target])
            for name in self._options.categorical:
                encoding.encode_column(table[name], self._options.unknown_categories)
        except TableError as error:
            raise TaskRefusedError(error.message, error.detail) from None
        for warning in encoding.describe_gaps(table):
            self._log(warning)

    def _count_names(self) -> dict[tuple[int, str], int]:
        counts = (
            as_categories(column).drop_nulls().alias("name").value_counts()
            for column in self._training.named
        )
        return {
            (position, name): count
            for position, own in enumerate(counts)
            for name, count in own.iter_rows()
        }


def summary_reply(options: BoostingOptions) -> Weights:
    """Return zeros with the shapes and dtypes of the reply of ``summarize``."""
    return {
        "rows": np.zeros(1, np.int64),
        # And its square, from which the server sees whether all tables are the same.
        "checksum": np.zeros(2, np.int64),
        "target": np.zeros(2),  # in a regression: its sum, and that of its squares
        # By column; one more, so that it is never empty.
        "categories": np.zeros(len(options.named) + 1, np.int64),
        "words": np.zeros(MAX_WORDS + 1, np.int64),  # number of categories of each length
    }


def _is_blurred(exact: pl.Series, rounded: NDArray[np.float32]) -> bool:
    """Return whether rounding has changed the differences between a column's values by more than
    1 % of their range.
    """
    known = ~np.isnan(rounded)
    values = exact.cast(float).to_numpy()[known]
    return bool(len(values) and np.ptp(values - rounded[known]) > 0.01 * np.ptp(values))


def _serialize_names(column: pl.Series) -> bytes:
    """Return bytes that identify the categories of all rows."""
    names = as_categories(column).fill_null("")
    return repr(names.unique().sort().to_list()).encode() + names.rank("dense").to_numpy().tobytes()


def _read_column(column: pl.Series, options: BoostingOptions) -> pl.Series | NDArray[np.float32]:
    """Check a column.

    Return it as it is if it has names, and otherwise as float32 with NaN where a value is missing.
    """
    import polars as pl

    name = column.name
    if name in options.named:
        distinct = set(as_categories(column.unique()).drop_nulls())
        if len(distinct) > options.max_bins:
            raise TaskSetupError(
                f"column {name!r} has more categories than maxBins ({options.max_bins}); merge "
                "some, or raise maxBins"
            )
        if any(count_words(one) > MAX_WORDS for one in distinct):
            raise TaskSetupError(
                f"column {name!r} has a category of more than {4 * MAX_WORDS} bytes; shorten it"
            )
        return column
    column = column.fill_nan(None) if column.dtype.is_float() else column
    if not (
        column.dtype.is_numeric()
        or column.dtype == pl.Boolean
        or column.null_count() == len(column)
    ):
        advice = (
            "use another objective"
            if name == options.target
            else "list it in the parameter categorical"
        )
        raise TaskSetupError(
            f"column {name!r} has values that are not numbers; {advice}, or declare the table's "
            "missing-value codes"
        )
    values = TableEncoding(features=(name,)).encode_column(column)
    if (np.abs(values) >= np.finfo(np.float32).max).any():
        raise TaskSetupError(
            f"column {name!r} has values that are infinite or too large for float32"
        )
    return values


@contextmanager
def _checking() -> Iterator[None]:
    """Decline a request that is malformed or exceeds the approved limits.

    This must not depend on the rows, or it would reveal them.
    """
    try:
        yield
    except (ValueError, TypeError, LookupError, ArithmeticError) as error:
        raise DeclinedError(
            "the request is malformed, or does not fit the task parameters"
        ) from error
