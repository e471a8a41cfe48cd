"""A site's side of a regression job."""

from __future__ import annotations

from copy import copy
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore._util.files.secret import lasting_secret
from fedcore.analyses.categories import encode_categories
from fedcore.analyses.regression.blocks import sum_powers
from fedcore.analyses.regression.formula import CATEGORY_TABLE
from fedcore.analyses.regression.likelihoods import pack
from fedcore.analyses.regression.rows_and_disclosure_checks import TIME_TOLERANCE, CompleteRows
from fedcore.analyses.regression.settings import read_settings
from fedcore.analyses.regression.site_model import SiteModel
from fedcore.analyses.regression.sums_after_fit import blank_sums, compute_sums
from fedcore.analyses.tables.categories import as_text
from fedcore.tasks.client_methods import client_method
from fedcore.tasks.errors import DeclinedError, TaskSetupError

if TYPE_CHECKING:
    import polars as pl
    from numpy.typing import NDArray

    from fedcore.analyses.regression.settings import RegressionSettings
    from fedcore.tasks.context import Context
    from fedcore.tasks.disclosure_thresholds import DatasetRules
    from fedcore.tasks.task import Weights, Work


def site_limits(settings: RegressionSettings, context: Context) -> DatasetRules:
    """Return the thresholds of a worker. A job can only tighten those of a policy."""
    asked, own = settings.limits, context.dataset
    if own is None and not context.evaluate_only:
        return asked
    own = own or replace(asked, min_category_count=1, max_parameter_ratio=np.inf)
    count = asked.min_category_count if "minCategoryCount" in context.parameters else 1
    ratio = asked.max_parameter_ratio if "maxParameterRatio" in context.parameters else np.inf
    return replace(
        own,
        min_category_count=max(own.min_category_count, count),
        max_parameter_ratio=min(own.max_parameter_ratio, ratio),
    )


class RegressionTask:
    """Answers with sums over the complete rows of a table.

    Each method raises `DeclinedError` if they are below the site's thresholds.

    Every reply has ``totals``, int64 of shape (5,): used rows, incomplete rows, a checksum, its
    square, and rows outside the subset.
    """

    def __init__(self, table: pl.DataFrame, context: Context) -> None:
        self._table = table
        self._log = context.log
        self._settings = read_settings(context.parameters)
        self._settings.disclosure.enforce(context.dataset)
        self._limits = site_limits(self._settings, context)
        self._model: SiteModel | None = None
        self._diagnosed: tuple[Any, bytes, bytes] | None = None
        self._rows: dict[str, CompleteRows] = {}
        self._refusal: DeclinedError | None = None
        has_policy = context.dataset is not None
        model = self._settings.model
        key = b""
        if self._limits.secret_file is not None:
            key = lasting_secret(self._limits.secret_file)
        elif has_policy:
            raise TaskSetupError("the worker needs --site-dir, which keeps the dataset's secret")
        try:  # nothing is sent unless all formulas of the job pass the thresholds
            rows = {
                part: CompleteRows(table, formula, model, self._limits, has_policy=has_policy)
                for part, formula in self._settings.formulas.items()
            }
            if "fit" in rows:
                rows["fit"].design(rows["fit"].levels)
            self._check_person(rows.get("fit"), has_policy=has_policy)
            self._rows = rows
        except DeclinedError as error:
            # The first request raises it again, and the job then names all such sites.
            self._refusal = copy(error)  # without the traceback, which holds the rows
        self._checksums = {rows: rows.checksum(key) for rows in self._rows.values()}

    def check_data(self) -> None:
        """Raise the `DeclinedError` with which every request would be answered, if there is one."""
        if self._refusal is not None:
            raise copy(self._refusal)

    def samples(self) -> int:
        """Return the number of complete rows, which a dataset's ``minSamples`` limits.

        If the site will decline, count all rows.
        """
        return min((rows.count for rows in self._rows.values()), default=max(1, len(self._table)))

    @client_method
    def categories(self, weights: Weights, work: Work) -> Weights:
        """Return ``table``, as `encode_categories` does, and flags as int64, each with a spare
        entry so that none is empty.

        ``is_category`` has the shape (predictors + 1,). ``is_constant`` has the shape
        (comparisons + 1, 2): never true, and always true.
        """
        del weights
        rows, salt = self._complete(work.config.get("part")), work.config.get("salt")
        if not isinstance(salt, int):
            raise DeclinedError("the request is malformed")
        counts = {
            (index, str(category)): int(count)
            for index, values in enumerate(rows.predictors)
            if rows.levels[index]
            for category, count in zip(*np.unique(values, return_counts=True), strict=True)
        }
        table = encode_categories(counts, CATEGORY_TABLE, salt)
        is_category = np.array([own is not None for own in (*rows.levels, None)], np.int64)
        return self._reply(
            rows,
            table=table,
            is_category=is_category,
            is_constant=np.pad(rows.is_constant, [(0, 1), (0, 0)]),
        )

    @client_method
    def column_sums(self, weights: Weights, work: Work) -> Weights:
        """Return ``sums`` and ``squares`` of the design's columns, the outcome and the offset:
        float64 of shape (parameters + 2,).

        The offset of a Poisson model is summed as the exposure, its exponential.
        """
        del weights
        rows, design = self._complete("fit"), self._site_model(work).design
        sums, squares = sum_powers(rows.summed(design))
        return self._reply(rows, sums=sums, squares=squares)

    @client_method
    def derivatives(self, weights: Weights, work: Work) -> Weights:
        """Return the log-likelihood and its derivatives at ``coefficients``, for the design minus
        ``center``.

        Both are float64 of shape (parameters,), as is the ``gradient``. ``information`` is the
        upper triangle of the negative Hessian. If anything overflows, ``overflows`` is 1 and the
        rest is 0. A site declines instead, since that flag would let the organizer search for its
        largest value.

        If the request names ``diagnostics``, return those sums instead; see
        `sums_after_fit.blank_sums`.
        """
        rows, model = self._complete("fit"), self._site_model(work)
        if any(
            np.shape(weights.get(name, ())) != (model.size,) for name in ("coefficients", "center")
        ):
            raise DeclinedError("the request is malformed")
        coefficients, center = (
            np.asarray(weights[name], np.float64) for name in ("coefficients", "center")
        )
        if "diagnostics" in work.config:
            return self._reply(
                rows, **self._diagnose(work.config["diagnostics"], model, coefficients, center)
            )
        found = model.derivatives(coefficients, center)
        model.check(found)
        sums = {
            "likelihood": np.array([found.likelihood]),
            "gradient": found.gradient,
            "information": pack(found.information),
        }
        if all((np.abs(values) < 1e300).all() for values in sums.values()):
            return self._reply(rows, **sums, overflows=np.array([0]))
        if rows.is_guarded:
            raise DeclinedError("the derivatives overflow")
        return self._reply(
            rows,
            **{name: np.zeros_like(values) for name, values in sums.items()},
            overflows=np.array([1]),
        )

    @client_method
    def survival_counts(self, weights: Weights, work: Work) -> Weights:
        """Count the rows of each group in each time bin. The counts may be as small as 1.

        ``counts`` has the censored rows and the events, as int64 of shape (2, groups, bins).
        ``at_risk_at_end`` has the rows whose time is at least the end of the bin, as int64 of shape
        (groups, bins).
        """
        del weights
        rows, levels, times = (
            self._complete("curves"),
            work.config.get("levels"),
            self._settings.times,
        )
        groups = rows.codes(levels)
        if levels == [None]:
            raise DeclinedError("the request is malformed")
        counts = np.zeros((2, len(levels[0]) if levels else 1, len(times)), np.int64)
        ends = np.array(times) * (1 + TIME_TOLERANCE)
        died = (rows.outcome == 1) & (rows.time <= ends[-1])
        group = groups[0] if groups else np.zeros(rows.count, int)
        np.add.at(counts, (died.astype(int), group, np.searchsorted(ends[:-1], rows.time)), 1)

        # The counts do not show who leaves exactly at the end of a bin, or who is followed beyond
        # the last one.
        at_risk_at_end = np.zeros_like(counts[0])
        for index in range(len(at_risk_at_end)):
            follow_up = np.sort(rows.time[group == index])
            left_earlier = np.searchsorted(follow_up, np.array(times) * (1 - TIME_TOLERANCE))
            at_risk_at_end[index] = len(follow_up) - left_earlier
        return self._reply(rows, counts=counts, at_risk_at_end=at_risk_at_end)

    def _check_person(self, rows: CompleteRows | None, *, has_policy: bool) -> None:
        person = self._limits.person
        if self._settings.limits.person not in {None, person}:
            raise DeclinedError(
                "the task parameter person is not the person of the site's dataset; remove it "
                "from the job"
            )
        if rows is not None and self._settings.standard_errors == "clustered":
            if person is None:
                where = (
                    "in the dataset of the site's policy"
                    if has_policy
                    else "in the task's parameters"
                )
                raise DeclinedError(
                    "clustered standard errors need the column that identifies a person; set "
                    f"person {where}"
                )
            if (
                as_text(self._table[person])
                .filter(rows.is_used)
                .fill_null("")
                .is_in(["", "NaN"])
                .any()
            ):
                raise DeclinedError("clustered standard errors need a person in every complete row")

    def _diagnose(
        self,
        names: Any,
        model: SiteModel,
        coefficients: NDArray[np.float64],
        center: NDArray[np.float64],
    ) -> Weights:
        if not isinstance(names, list) or not all(
            name in self._settings.diagnostics for name in names
        ):
            raise DeclinedError("the job's parameters do not include what is requested")
        # Withholding a sum does not end the job, so the organizer must not be able to search for
        # the point at which it begins.
        point = (model.levels, coefficients.tobytes(), center.tobytes())
        if model.rows.is_guarded and self._diagnosed not in (None, point):
            raise DeclinedError("the diagnostics have already been given for other coefficients")
        self._diagnosed = point
        reply: Weights = {}
        for name in dict.fromkeys(names):
            try:
                reply |= compute_sums(
                    name, model, coefficients, center, self._settings.standard_errors
                )
            except DeclinedError as error:
                if name == "score_products":  # without them, there are no standard errors
                    raise
                self._log(f"this site withholds the sums {name}: {error}")
                reply |= blank_sums(name, len(coefficients))
        return reply

    def _complete(self, part: object) -> CompleteRows:
        self.check_data()
        if not isinstance(part, str) or part not in self._rows:
            raise DeclinedError("the job's parameters do not include what is requested")
        return self._rows[part]

    def _site_model(self, work: Work) -> SiteModel:
        levels = work.config.get("levels")
        if self._model is None or self._model.levels != levels:
            self._model = SiteModel(self._settings.model, self._complete("fit"), levels)
        return self._model

    def _reply(self, rows: CompleteRows, **sums: NDArray[Any]) -> Weights:
        checksum = self._checksums[rows]
        return {
            "totals": np.array(
                [rows.count, rows.dropped, checksum, checksum**2, len(rows.left_out)], np.int64
            ),
            **sums,
        }
