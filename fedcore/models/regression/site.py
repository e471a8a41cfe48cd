"""A site's side of a regression job."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.models.categories import encode_categories
from fedcore.models.regression.formula import CATEGORY_TABLE
from fedcore.models.regression.leverage import ColumnSpace
from fedcore.models.regression.likelihoods import cox_derivatives, glm_derivatives
from fedcore.models.regression.rows import CompleteRows
from fedcore.models.regression.settings import read_settings
from fedcore.tables.statistics.releases import Release, ReleaseLog
from fedcore.tasks.errors import DeclinedError
from fedcore.tasks.methods import client_method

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
        self._settings.disclosure.enforce(context.dataset)
        self._limits = asked = self._settings.limits
        if (own := context.dataset) is not None:  # a job can only tighten the thresholds of a policy
            count = asked.min_category_count if "minCategoryCount" in context.parameters else 1
            ratio = asked.max_parameter_ratio if "maxParameterRatio" in context.parameters else np.inf
            self._limits = replace(
                own, min_category_count=max(own.min_category_count, count), max_parameter_ratio=min(own.max_parameter_ratio, ratio)
            )
        self._design: tuple[Any, NDArray[np.float64]] | None = None
        self._space: ColumnSpace | None = None
        self._rows: dict[str, CompleteRows] = {}
        self._refusal = ""
        releases, model, formulas = None if own is None else ReleaseLog.of(own), self._settings.model, self._settings.formulas
        try:  # nothing is sent unless all formulas of the job pass the thresholds
            rows = {part: CompleteRows(table, one, model, self._limits, has_policy=own is not None) for part, one in formulas.items()}
            if "fit" in rows:
                rows["fit"].design(rows["fit"].levels)
            self._rows = rows
        except DeclinedError as error:  # the first request raises it again, and the job then names all such sites
            self._refusal = str(error)
        key = b"" if releases is None else releases.secret()
        self._checksums = {one: one.checksum(key) for one in self._rows.values()}
        if releases is not None and self._rows:
            part = "fit" if "fit" in formulas else "curves"
            title, used = f"{model} model {context.parameters['formula']}", self._rows[part]
            columns = dict.fromkeys(formulas[part].columns(), used.is_complete)
            subgroups = [(name, np.flatnonzero(used.is_complete)[members]) for name, members in used.subgroups()]
            releases.wait_for(Release.of_rows(title, context.data_dir, table, self._limits, columns, subgroups=subgroups), context.log)

    def check_data(self) -> None:
        """Raise the `DeclinedError` with which every request would be answered, if there is one."""
        if self._refusal:
            raise DeclinedError(self._refusal)

    def samples(self) -> int:
        """Return the number of complete rows, which a dataset's ``minSamples`` limits. If the site will decline, count all rows."""
        return min((rows.count for rows in self._rows.values()), default=max(1, len(self._table)))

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
        return self._reply(rows, table=table, is_category=np.array([own is not None for own in (*rows.levels, None)], np.int64))

    @client_method
    def column_sums(self, weights: Weights, work: Work) -> Weights:
        """Return ``sums`` and ``squares`` of the design's columns, the outcome and the offset: float64 of shape (parameters + 2,).

        The offset of a Poisson model is summed as the exposure, its exponential.
        """
        del weights
        rows, design = self._complete("fit"), self._matrix(work)
        columns = rows.summed(design)
        return self._reply(rows, sums=columns.sum(0), squares=(columns**2).sum(0))

    @client_method
    def derivatives(self, weights: Weights, work: Work) -> Weights:
        """Return the log-likelihood and its derivatives at ``coefficients``, for the design minus ``center``.

        Both are float64 of shape (parameters,), as is the ``gradient``. ``information`` is the upper triangle of the negative Hessian. If
        anything overflows, ``overflows`` is 1 and the rest is 0. A site declines instead, since that flag would let the organizer
        search for its largest value.
        """
        rows, design, model = self._complete("fit"), self._matrix(work), self._settings.model
        size = design.shape[1]
        if any(np.shape(weights.get(name, ())) != (size,) for name in ("coefficients", "center")):
            raise DeclinedError("the request is malformed")
        coefficients, center = (np.asarray(weights[name], np.float64) for name in ("coefficients", "center"))
        with np.errstate(all="ignore"):
            # A huge center would round a column to a step, so a site shifts the sums instead of the rows.
            own_center = center if self._space is None else design.mean(0)
            centered = design - own_center
            predictor = rows.offset + (centered @ coefficients if self._space is None else self._space.combine(coefficients, center))
            if model == "cox":
                likelihood, gradient, information, shares = cox_derivatives(centered, rows.time, rows.outcome, predictor, rows.at_risk)
            else:
                with_ones, shift = np.column_stack([centered, np.ones(rows.count)]), np.vstack([np.eye(size), own_center - center])
                likelihood, gradient, information, shares = glm_derivatives(model, with_ones, rows.outcome, predictor)
                gradient, information = gradient @ shift, shift.T @ information @ shift
        if self._space is not None and (model != "cox" or rows.at_risk):
            used = np.concatenate(rows.at_risk) if model == "cox" else slice(None)
            space = ColumnSpace(design[used], rows.people[used]) if model == "cox" else self._space
            for share in shares:
                space.check("the derivatives", share[used])
        sums = {"likelihood": np.array([likelihood]), "gradient": gradient, "information": information[np.triu_indices(size)]}
        if all((np.abs(values) < 1e300).all() for values in sums.values()):
            return self._reply(rows, **sums, overflows=np.array([0]))
        if rows.is_guarded:
            raise DeclinedError("the derivatives overflow")
        return self._reply(rows, **{name: np.zeros_like(values) for name, values in sums.items()}, overflows=np.array([1]))

    @client_method
    def survival_counts(self, weights: Weights, work: Work) -> Weights:
        """Return the ``counts`` of censored rows and of events, as int64 of shape (2, groups, bins). They may be as small as 1."""
        del weights
        rows, levels, times = self._complete("curves"), work.config.get("levels"), self._settings.times
        groups = rows.codes(levels)
        counts = np.zeros((2, len(levels[0]) if levels else 1, len(times)), np.int64)
        died = (rows.outcome == 1) & (rows.time <= times[-1])
        np.add.at(counts, (died.astype(int), groups[0] if groups else np.zeros(rows.count, int), np.searchsorted(times[:-1], rows.time)), 1)
        return self._reply(rows, counts=counts)

    def _complete(self, part: object) -> CompleteRows:
        self.check_data()
        if not isinstance(part, str) or part not in self._rows:
            raise DeclinedError("the job's parameters do not include what is requested")
        return self._rows[part]

    def _matrix(self, work: Work) -> NDArray[np.float64]:
        levels = work.config.get("levels")
        if self._design is None or self._design[0] != levels:
            rows = self._complete("fit")
            design = rows.design(levels)
            self._design, self._space = (levels, design), ColumnSpace(design, rows.people) if rows.is_guarded else None
        return self._design[1]

    def _reply(self, rows: CompleteRows, **sums: NDArray[Any]) -> Weights:
        checksum = self._checksums[rows]
        return {"totals": np.array([rows.count, rows.dropped, checksum, checksum**2], np.int64), **sums}
