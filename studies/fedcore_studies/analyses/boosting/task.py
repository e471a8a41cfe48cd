"""A site's side of boosting: counts and histograms of its cohort."""

from __future__ import annotations

import math
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from fedcore.tasks.client_methods import client_method
from fedcore.tasks.errors import DeclinedError
from fedcore_studies.analyses.boosting import bins
from fedcore_studies.analyses.boosting.rows import BoostedRows, require
from fedcore_studies.analyses.errors import DataRule, DataRuleError
from fedcore_studies.analyses.holdout import split_rows
from fedcore_studies.analyses.objectives import evaluate_margins

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Evaluated, Weights, Work
    from fedcore_studies.analyses.base.analysis import Analysis
    from fedcore_studies.analyses.base.rows import SiteRows
    from fedcore_studies.analyses.boosting.options import BoostingOptions

BLURRED_TARGET = (
    "float32 is too coarse for the differences in the target, so the trees and their metrics are "
    "unreliable; derive a target from which a constant is subtracted"
)


class BoostingTask:
    """Answers the requests of boosting. Each has the trees so far, so it keeps nothing on disk."""

    def __init__(self, analysis: Analysis, options: BoostingOptions, context: Context) -> None:
        self._options = options
        description = options.description
        rows = analysis.load_rows(context)
        is_held_out = split_rows(rows, description, context, options.validation_fraction)
        self._check_target(rows)
        self._about_rows: Weights = {}
        if not context.evaluate_only:
            self._about_rows = analysis.describe_rows(rows, context.dataset)

        # Move one column at a time, so that the table is never in memory twice.
        self._training = BoostedRows(int(np.sum(~is_held_out)), options)
        self._validation = BoostedRows(int(np.sum(is_held_out)), options)
        for position, name in enumerate(analysis.columns):
            values = description.encode(rows.table.drop_in_place(name))
            self._training.values[position] = values[~is_held_out]
            self._validation.values[position] = values[is_held_out]

        # A site's trial shows the account and the warnings, which need no values.
        rows.table = rows.table.clear()
        rows.cohort = replace(rows.cohort, table=rows.table)
        self.rows = rows

    def _check_target(self, rows: SiteRows) -> None:
        description = self._options.description
        target = rows.table[description.target]
        rounded = description.encode(target)
        if description.objective == "binary" and not np.isin(rounded, (0, 1)).all():
            raise DataRuleError(f"{target.name} must be 0 or 1", DataRule.VALUES, target.name)
        if description.objective == "regression" and rows:
            exact = target.to_numpy()
            if np.ptp(exact - rounded) > 0.01 * np.ptp(exact):
                rows.warnings.add(BLURRED_TARGET)

    def samples(self) -> int:
        """Return the number of training rows."""
        return len(self._training)

    def eval_samples(self) -> int:
        """Return the number of validation rows."""
        return len(self._validation)

    @client_method
    def summarize(self, _weights: Weights, _work: Work) -> Weights:
        """Return the account, and sums in the shapes and dtypes of ``empty_summary``."""
        sums = self._options.empty_summary()
        sums["held_out"] += self.eval_samples()
        target = self._training.target.astype(np.float64)
        if self._options.description.classes:
            np.add.at(sums["target"], target.astype(np.intp), 1.0)
        else:
            sums["target"] += [math.fsum(target), math.fsum(target**2)]
        return sums | self._about_rows

    @client_method
    def count_values(self, _weights: Weights, work: Work) -> Weights:
        """Count the numbers in the parts of the requested cells: int64 of shape (cells, parts)."""
        with _declining_malformed():
            step = int(work.config["step"])
            require(step >= 0)
            max_cells = 2 * self._options.max_bins if step else 1
            requested = np.split(work.extra["cells"], np.cumsum(work.extra["sizes"])[:-1])
            counts = []
            for feature, cells in zip(self._options.numeric_features, requested, strict=True):
                require(cells.ndim == 1 and len(cells) <= max_cells)
                counts.append(bins.count_parts(self._training.columns[feature], cells, step))
            return {"counts": np.concatenate(counts)}

    @client_method
    def histograms(self, weights: Weights, work: Work) -> Weights:
        """Sum gradients and Hessians after the finished trees: int64 of shape (nodes, bins, 2)."""
        with _declining_malformed():
            self._training.follow(weights)
            return {"histograms": self._training.histograms(work.extra)}

    def evaluate(self, weights: Weights) -> Evaluated:
        """Evaluate a model with the shapes and dtypes of `trees` on the validation rows."""
        rows = self._validation
        with _declining_malformed():
            rows.follow(weights)
        return evaluate_margins(self._options.description.objective, rows.target, rows.margins)


@contextmanager
def _declining_malformed() -> Iterator[None]:
    """Decline a request that is malformed or exceeds the approved limits.

    This must not depend on the rows, or it would reveal them.
    """
    try:
        yield
    except (ValueError, TypeError, LookupError, ArithmeticError) as error:
        raise DeclinedError(
            "the request is malformed, or does not fit the task parameters"
        ) from error
