"""A site's side of a regression job."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.models.categories import encode_categories
from fedcore.models.regression.formula import CATEGORY_TABLE
from fedcore.models.regression.likelihoods import cox_derivatives, glm_derivatives
from fedcore.models.regression.rows import CompleteRows
from fedcore.models.regression.settings import read_settings
from fedcore.tasks.errors import DeclinedError
from fedcore.tasks.methods import client_method
from fedcore.tasks.task import RegressionLimits

if TYPE_CHECKING:
    import polars as pl
    from numpy.typing import NDArray

    from fedcore.tasks.task import Context, Weights, Work


class RegressionTask:
    """Answers with sums over the complete rows of a table. Each method raises `DeclinedError` if they are below the site's thresholds.

    Every reply has ``totals``, int64 of shape (4,): complete rows, dropped rows, a checksum of the rows, and its square.
    """

    def __init__(self, table: pl.DataFrame, context: Context) -> None:
        self._table = table
        self._settings = read_settings(context.parameters)
        self._limits = asked = self._settings.limits
        if (own := context.regression) is not None:  # a job can only tighten the thresholds of a policy
            count = asked.min_category_count if "minCategoryCount" in context.parameters else 1
            ratio = asked.max_parameter_ratio if "maxParameterRatio" in context.parameters else np.inf
            self._limits = RegressionLimits(max(own.min_category_count, count), min(own.max_parameter_ratio, ratio))
        self._rows: dict[str, CompleteRows] = {}
        self._design: tuple[Any, NDArray[np.float64]] | None = None

    def samples(self) -> int:
        """Return the number of complete rows, which a policy's ``data.minSamples`` limits. If the site will decline, count all rows."""
        try:
            return min(self._complete(part).count for part in self._settings.formulas)
        except DeclinedError:  # the first request raises it again, and the job then names all such sites
            return max(1, len(self._table))

    @client_method
    def categories(self, weights: Weights, work: Work) -> Weights:
        """Return ``table``, as `encode_categories` does, and ``is_category``, int64 of shape (predictors + 1,)."""
        del weights
        rows, salt = self._complete(work.config.get("part")), work.config.get("salt")
        if not isinstance(salt, int):
            raise DeclinedError("the request is malformed")
        counts = Counter(
            (index, category) for index, values in enumerate(rows.predictors) if rows.levels[index] for category in values.tolist()
        )
        table = encode_categories(counts, CATEGORY_TABLE, salt)
        return _reply(rows, table=table, is_category=np.array([own is not None for own in (*rows.levels, None)], np.int64))

    @client_method
    def column_sums(self, weights: Weights, work: Work) -> Weights:
        """Return ``sums`` and ``squares`` of the design's columns, the outcome and the offset: float64 of shape (parameters + 2,).

        The offset of a Poisson model is summed as the exposure, its exponential.
        """
        del weights
        rows, design = self._complete("fit"), self._matrix(work)
        offset = np.exp(rows.offset.clip(max=200)) if self._settings.model == "poisson" else rows.offset
        columns = np.column_stack([design, rows.outcome, offset])
        return _reply(rows, sums=columns.sum(0), squares=(columns**2).sum(0))

    @client_method
    def derivatives(self, weights: Weights, work: Work) -> Weights:
        """Return the log-likelihood and its derivatives at ``coefficients``, for the design minus ``center``.

        Both are float64 of shape (parameters,), as is the ``gradient``. ``information`` is the upper triangle of the negative Hessian. If
        anything overflows, ``overflows`` is 1 and the rest is 0.
        """
        rows, design, model = self._complete("fit"), self._matrix(work), self._settings.model
        size = design.shape[1]
        if any(np.shape(weights.get(name, ())) != (size,) for name in ("coefficients", "center")):
            raise DeclinedError("the request is malformed")
        with np.errstate(all="ignore"):
            design = design - weights["center"]
            predictor = design @ weights["coefficients"] + rows.offset
            if model == "cox":
                likelihood, gradient, information = cox_derivatives(design, rows.time, rows.outcome, predictor, rows.strata)
            else:
                likelihood, gradient, information = glm_derivatives(model, design, rows.outcome, predictor)
        sums = {"likelihood": np.array([likelihood]), "gradient": gradient, "information": information[np.triu_indices(size)]}
        if all((np.abs(values) < 1e300).all() for values in sums.values()):
            return _reply(rows, **sums, overflows=np.array([0]))
        return _reply(rows, **{name: np.zeros_like(values) for name, values in sums.items()}, overflows=np.array([1]))

    @client_method
    def survival_counts(self, weights: Weights, work: Work) -> Weights:
        """Return the ``counts`` of censored rows and of events, as int64 of shape (2, groups, bins). They may be as small as 1."""
        del weights
        rows, levels, times = self._complete("curves"), work.config.get("levels"), self._settings.times
        groups = rows.codes(levels)
        counts = np.zeros((2, len(levels[0]) if levels else 1, len(times)), np.int64)
        died = (rows.outcome == 1) & (rows.time <= times[-1])
        np.add.at(counts, (died.astype(int), groups[0] if groups else np.zeros(rows.count, int), np.searchsorted(times[:-1], rows.time)), 1)
        return _reply(rows, counts=counts)

    def _complete(self, part: object) -> CompleteRows:
        """Return the rows of one formula. Nothing is sent unless all formulas of the job pass the thresholds."""
        if not self._rows:
            model, formulas = self._settings.model, self._settings.formulas
            rows = {name: CompleteRows(self._table, formula, model, self._limits) for name, formula in formulas.items()}
            if "fit" in rows:
                rows["fit"].design(rows["fit"].levels)
            self._rows = rows
        if not isinstance(part, str) or part not in self._rows:
            raise DeclinedError("the job's parameters do not include what is requested")
        return self._rows[part]

    def _matrix(self, work: Work) -> NDArray[np.float64]:
        levels = work.config.get("levels")
        if self._design is None or self._design[0] != levels:
            self._design = levels, self._complete("fit").design(levels)
        return self._design[1]


def _reply(rows: CompleteRows, **sums: NDArray[Any]) -> Weights:
    return {"totals": np.array([rows.count, rows.dropped, rows.checksum, rows.checksum**2], np.int64), **sums}
