"""The complete rows of a site for one formula, and the rules that keep their sums from disclosing
records.

The rules follow those of DataSHIELD: Gaye et al., DataSHIELD: taking the analysis to the data, not
the data to the analysis, International Journal of Epidemiology 43, 2014.
"""

from __future__ import annotations

import hmac
import itertools
import math
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.analyses.errors import DataRule, DataRuleError, DisclosureRiskError, missing_column
from fedcore.analyses.regression.blocks import LazyMatrix, join_columns, row_blocks
from fedcore.analyses.regression.features import (
    CONDITIONS,
    compute_numbers,
    compute_variable,
    design_matrix,
    encode,
    evaluate,
    name_categories,
    read_columns,
)
from fedcore.analyses.regression.formula import MAX_CATEGORY_BYTES, MAX_PARAMETERS
from fedcore.analyses.regression.leverage import ColumnSpace
from fedcore.analyses.statistics.summary import count_holders, identify_people
from fedcore.tasks.errors import DeclinedError, TableError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    import polars as pl
    from numpy.typing import NDArray

    from fedcore.analyses.regression.blocks import Matrix, RowIndex
    from fedcore.analyses.regression.formula import FormulaVariable, Levels, ModelFormula
    from fedcore.analyses.tables.categories import Treatment
    from fedcore.tasks.disclosure_thresholds import DatasetRules

MAX_LEVELS = 40
"""Maximum number of categories of a factor, and of strata, at a site with a policy."""
TIME_TOLERANCE = 2.0**-26
"""Times that differ by less than this share of a typical time are equal, as in R's
``survival::aeqSurv``."""
_FIRST_ROWS = 4096


class CompleteRows:
    """The variables of a formula, in the rows of its subset that have all its columns.

    Each is an array of shape (count,): float64, or strings. ``within`` narrows the subset, as bool
    with a value for each row of the table. All thresholds count people. A worker without a policy
    trusts the organizer, and leaves out the checks against attacks.

    Raises
    ------
    DeclinedError
        The table does not fit the formula, or the rows are below a threshold. The message names
        columns, but no values.
    """

    def __init__(
        self,
        table: pl.DataFrame,
        formula: ModelFormula,
        model: str,
        limits: DatasetRules,
        *,
        has_policy: bool,
        within: NDArray[np.bool_] | None = None,
    ) -> None:
        self._formula, self._model, self._limits, self._has_policy = (
            formula,
            model,
            limits,
            has_policy,
        )
        self._design: tuple[Any, LazyMatrix] | None = None
        """The latest categories, and their design."""
        self.has_intercept = formula.time is None and [] in formula.terms()
        self.is_guarded = has_policy and limits.min_category_count > 1
        """Whether no person may dominate a sum. A site that allows categories of one person has
        given that up."""
        for name in formula.columns():
            if name not in table.columns:
                raise missing_column(name)
        with _declining():
            self._columns, is_complete = read_columns(table, formula.columns())
            self.people = identify_people(table, limits.person)[is_complete]
        if not is_complete.any():
            empty = [name for name in formula.columns() if not table[name].count()]
            if empty:
                raise _unusable(empty[0], f"the column {empty[0]} has no values")
            raise DataRuleError("no row has all columns of the formula")
        is_chosen = self._choose(
            np.ones(len(self.people), bool) if within is None else within[is_complete]
        )
        self.is_used = is_complete.copy()
        self.is_used[is_complete] = is_chosen
        self.left_out = np.flatnonzero(is_complete & ~self.is_used)
        """The numbers of the complete rows that are not in the subset."""
        self.dropped = int((~is_complete).sum())
        # A comparison of the subset is usually true in all its rows, so it is judged before they
        # are chosen.
        outcomes = {
            one.expression: self._evaluate(one)
            for one in (formula.subset.comparisons if formula.subset else ())
        }
        if not is_chosen.all():
            self.people = self.people[is_chosen]
            for name, values in self._columns.items():
                self._columns[name] = values[is_chosen]
        self.outcome = self._numbers(formula.outcome)
        self.count = len(self.outcome)
        self.time = (
            np.zeros(self.count)
            if formula.time is None
            else _merge_times(self._numbers(formula.time))
        )
        self.offset = sum(map(self._numbers, formula.offsets), np.zeros(self.count))
        self.predictors = [self._values(variable) for variable in formula.predictors]
        self.levels: Levels = [
            np.unique(values).tolist() if values.dtype.kind == "U" else None
            for values in self.predictors
        ]
        """The site's own categories."""
        cells = self._stratum = self._cells([self._values(variable) for variable in formula.strata])
        self._strata = np.split(
            np.argsort(cells, kind="stable"), np.cumsum(np.bincount(cells))[:-1]
        )
        timed = [] if formula.time is None else self._strata
        at_risk = [
            rows[self.time[rows] >= self.time[rows][self.outcome[rows] == 1].min(initial=np.inf)]
            for rows in timed
        ]
        self.at_risk = [rows for rows in at_risk if len(rows)]
        """In a Cox model: the indexes of the rows that are at risk at some event, for each stratum
        that has any."""
        self._check_values(model, MAX_LEVELS if has_policy else MAX_PARAMETERS)
        if has_policy and len(self._strata) > MAX_LEVELS:
            raise DeclinedError(f"there are more than {MAX_LEVELS} strata")
        self._check_counts(model)
        compared = [
            outcomes[one.expression] if one.expression in outcomes else self._evaluate(one)
            for one in formula.comparisons()
        ]
        self.is_constant = np.array(
            [[not values.any(), values.all()] for values in compared], np.int64
        ).reshape(-1, 2)
        """For each comparison: whether it is never true, and whether it is always true."""
        if len(self.left_out):
            with _declining():
                # So that its errors are not blamed on the other rows.
                formula.parameters(self.levels)
            try:
                others = _LeftOutRows(
                    table[self.left_out],
                    replace(formula, subset=None),
                    model,
                    limits,
                    has_policy=has_policy,
                )
                if model != "kaplan-meier":
                    others.design(others.levels)
            except DeclinedError as error:
                message = f"among the rows that are left out, {error}"
                raise DisclosureRiskError(message, DataRule.LEFT_OUT) from None

    def checksum(self, key: bytes) -> int:
        """Return 24 bits that show whether the rows have changed, in any order.

        Without a secret key, they confirm a guess of the rows.
        """
        # One for each row, because sorting by all columns takes longer than the fit.
        hashes = np.zeros(self.count, np.uint64)
        for block in row_blocks(self.count):
            own = hashes[block]
            for values in self._columns.values():
                for words in (
                    np.ascontiguousarray(values[block])
                    .view(f"u{math.gcd(values.itemsize, 8)}")
                    .reshape(len(own), -1)
                    .T
                ):
                    own += words + np.uint64(1)
                    own *= np.uint64(0x9E3779B97F4A7C15)
                    own ^= own >> np.uint64(32)
        return int.from_bytes(hmac.digest(key, np.sort(hashes).tobytes(), "sha256")[:3])

    def summed(self, design: Matrix) -> LazyMatrix:
        """Return the design, the outcome and the offset, of shape (count, parameters + 2).

        Poisson's offset is the exposure.
        """
        offset = np.exp(self.offset.clip(max=200)) if self._model == "poisson" else self.offset
        return LazyMatrix(
            self.count, lambda rows: join_columns(design[rows], self.outcome[rows], offset[rows])
        )

    def codes(self, levels: Any, unknown: Treatment = "error") -> list[NDArray[Any]]:
        """Return the predictors, of shape (count,): float64, or integer indexes into ``levels``,
        which comes from the coordinator.
        """
        if not are_levels(levels, self._formula):
            raise DeclinedError("the request is malformed")
        codes: list[NDArray[Any]] = []
        for variable, own, known in zip(self._formula.predictors, self.levels, levels, strict=True):
            # The thresholds were checked for the site's own type.
            if self._has_policy and (own is None) != (known is None):
                raise DeclinedError(
                    f"{variable.name} is a {'number' if own is None else 'category'} here, but "
                    "not in the model; declare the table's format"
                )
            with _declining():
                codes.append(
                    self._numbers(variable)
                    if known is None
                    else encode(variable.name, self._compute(variable), known, unknown)
                )
        return codes

    def design(self, levels: Any) -> LazyMatrix:
        """Return the design matrix for these categories, of shape (count, parameters), if the
        thresholds allow it.
        """
        if self._design is not None and self._design[0] == levels:
            return self._design[1]
        codes = self.codes(levels)
        with _declining():
            parameters = self._formula.parameters(levels)
        factors, numbers = (
            [one.factors for one in parameters],
            np.arange(self.count, dtype=np.int32),
        )
        design = LazyMatrix(
            self.count,
            lambda rows: design_matrix(
                factors, [values[rows] for values in codes], len(numbers[rows])
            ),
        )
        if len(parameters) > (ratio := self._limits.max_parameter_ratio) * _count_people(
            self.people
        ):
            raise DisclosureRiskError(
                f"too few people for {len(parameters)} parameters (maxParameterRatio is {ratio:g})",
                DataRule.PARAMETERS,
            )

        def columns() -> Iterator[tuple[str, NDArray[np.float64]]]:
            return (
                (one.name.partition("[")[0], design_matrix([one.factors], codes, self.count)[:, 0])
                for one in parameters
            )

        for name, column in columns():
            self._check_spread(name, column)
        if self.is_guarded:
            self._check_dominance(design, columns())
        self._design = levels, design
        return design

    def _choose(self, is_allowed: NDArray[np.bool_]) -> NDArray[np.bool_]:
        """Return which of the complete rows are in the subset."""
        if (subset := self._formula.subset) is not None:
            if not np.isin(values := self._numbers(subset), (0, 1)).all():
                raise DeclinedError(
                    f"the subset {subset.name} must be true or false; write a comparison"
                )
            if self.is_guarded:
                steps = [step for _, step in self._steps([subset])]
                ColumnSpace(np.column_stack([values, *steps]), self.people).check(
                    "the conditions of the subset"
                )
            is_allowed = is_allowed & (values == 1)
        if not is_allowed.any():
            raise DataRuleError("no complete row is in the subset")
        return is_allowed

    def _steps(self, variables: Sequence[FormulaVariable]) -> list[tuple[str, NDArray[np.float64]]]:
        steps = {step.expression: step for variable in variables for step in variable.steps()}
        return [(step.name, self._evaluate(step).clip(-1e100, 1e100)) for step in steps.values()]

    def _check_dominance(
        self, design: Matrix, columns: Iterable[tuple[str, NDArray[np.float64]]]
    ) -> None:
        """Check the sums that do not depend on coefficients.

        Intermediate results count too, or adding a known column would hide them.
        """
        formula, is_event, summed = (
            self._formula,
            self._model in {"logistic", "cox"},
            self.summed(design),
        )
        others, strata = (
            [self.offset, *(values for _, values in self._steps(formula.variables()))],
            np.arange(len(self._strata)),
        )

        def join(rows: RowIndex) -> NDArray[np.float64]:
            return join_columns(
                summed[rows],
                *(values[rows] for values in others),
                self._stratum[rows, None] == strata,
            )

        ColumnSpace(LazyMatrix(self.count, join), self.people).check("the formula's variables")
        # The derivatives also sum products of two variables, which leverage does not see.
        subgroups = [
            (name, rows)
            for name, values in self._steps(
                [*formula.predictors, *formula.offsets, *([] if is_event else [formula.outcome])]
            )
            for rows in (
                [values == 0, values == 1] if np.isin(values, (0, 1)).all() else [values != 0]
            )
        ]
        sides = [self.outcome == 0, self.outcome == 1] if is_event else [self.outcome != 0]
        outcomes = [(formula.outcome.name, rows) for rows in sides]
        numbers = (
            (name, column != 0) for name, column in columns if ((column != 0) & (column != 1)).any()
        )
        pairs = itertools.chain(
            itertools.combinations(subgroups, 2),
            ((number, side) for number in numbers for side in outcomes),
        )
        for (first, rows), (second, other_rows) in pairs:
            if (both := rows & other_rows).any() and not (
                both & (self.people != self.people[both.argmax()])
            ).any():
                raise DisclosureRiskError(
                    f"{first.partition('[')[0]} and {second} together single out one person",
                    DataRule.DOMINANCE,
                )

    def _evaluate(self, variable: FormulaVariable) -> NDArray[Any]:
        with _declining():
            return evaluate(variable.name, variable.expression, self._columns)

    def _compute(self, variable: FormulaVariable) -> NDArray[Any]:
        with _declining():
            return compute_variable(variable.name, variable.expression, self._columns)

    def _values(self, variable: FormulaVariable) -> NDArray[Any]:
        values = self._compute(variable)
        return name_categories(values) if variable.is_category or values.dtype == bool else values

    def _numbers(self, variable: FormulaVariable) -> NDArray[np.float64]:
        with _declining():
            return compute_numbers(variable.name, variable.expression, self._columns)

    def _cells(self, variables: Sequence[NDArray[Any]]) -> NDArray[np.intp]:
        """Return the index of each row's combination of values."""
        cells = np.zeros(self.count, np.intp)
        for values in variables:
            cells = np.unique(
                cells * self.count + np.unique(values, return_inverse=True)[1], return_inverse=True
            )[1]
        return cells

    def _check_values(self, model: str, max_levels: int) -> None:
        formula, name = self._formula, self._formula.outcome.name
        if model == "poisson" and ((self.outcome < 0) | (self.outcome % 1 != 0)).any():
            raise _unusable(name, f"{name} must be a count: a whole number of at least 0")
        if model not in {"linear", "poisson"} and not np.isin(self.outcome, (0, 1)).all():
            raise _unusable(
                name,
                f"{name} must be 0 or 1; for other codes, write a comparison such as {name} == 2",
            )
        if formula.time is not None and (self.time < 0).any():
            raise _unusable(formula.time.name, f"{formula.time.name} is negative in some rows")
        for variable, own in zip(formula.predictors, self.levels, strict=True):
            if own and len(own) > max_levels:
                raise _unusable(
                    variable.name,
                    f"{variable.name} has more than {max_levels} categories; if it is a number, "
                    "declare the table's format",
                )
            if own and max(len(category.encode()) for category in own) > MAX_CATEGORY_BYTES:
                raise _unusable(
                    variable.name,
                    f"{variable.name} has a category of more than {MAX_CATEGORY_BYTES} bytes",
                )

    def _check_counts(self, model: str) -> None:
        formula = self._formula
        least = max(self._limits.min_count, self._limits.min_category_count)
        setting = "minCount" if least == self._limits.min_count else "minCategoryCount"
        if _count_people(self.people) < least:
            raise DisclosureRiskError(f"fewer than {least} people have complete rows ({setting})")
        if formula.time is None:
            self._check_spread(formula.outcome.name, self.outcome)
        elif model == "cox" and self.at_risk:
            self._check_count(
                "events occurred in",
                _count_people(self.people[self.outcome == 1]),
                DataRule.SPREAD,
                formula.outcome.name,
            )
            if _count_people(self.people[np.concatenate(self.at_risk)]) < least:
                raise DisclosureRiskError(
                    f"fewer than {least} people are at risk at any event ({setting})"
                )
        self._check_count(
            "a stratum has",
            min(_count_people(self.people[rows]) for rows in self._strata),
            DataRule.STRATUM,
        )
        for offset in (*map(self._numbers, formula.offsets), self.offset):
            self._check_spread("the offset", offset)
        is_discrete = [
            values.dtype.kind == "U" or ((values == values.min()) | (values == values.max())).all()
            for values in self.predictors
        ]
        for term in [[index] for index in range(len(is_discrete))] + formula.terms():
            if factors := [index for index in term if is_discrete[index]]:
                name = ":".join(formula.predictors[index].name for index in factors)
                smallest = count_holders(
                    self._cells([self.predictors[index] for index in factors]), self.people
                ).min()
                self._check_count(f"a category of {name} has", smallest, DataRule.CATEGORY, name)

    def _check_spread(self, name: str, values: NDArray[np.float64]) -> None:
        # Usually, a row of each of the first people shows that enough differ from any one value.
        first = values[np.unique(self.people[:_FIRST_ROWS], return_index=True)[1]]
        if (
            len(first) - np.unique(first, return_counts=True)[1].max()
            >= self._limits.min_category_count
            or values.min() == values.max()
        ):
            return
        codes = np.unique(values, return_inverse=True)[1]
        others = self.people[codes != count_holders(codes, self.people).argmax()]
        self._check_count(
            f"{name} differs from its most common value in",
            _count_people(others),
            DataRule.SPREAD,
            name,
        )

    def _check_count(self, subject: str, count: int, rule: DataRule, variable: str = "") -> None:
        if 0 < count < self._limits.min_category_count:
            raise DisclosureRiskError(
                f"{subject} fewer than {self._limits.min_category_count} people (minCategoryCount)",
                rule,
                variable,
            )


class _LeftOutRows(CompleteRows):
    """The rows outside a subset.

    Their sums are the difference of two jobs, so they must meet the thresholds.

    They need not be valid: the subset may exist to leave out negative times, or the logarithm of 0.
    """

    def _evaluate(self, variable: FormulaVariable) -> NDArray[Any]:
        values = super()._evaluate(variable)
        return np.where(np.abs(values) < 1e100, values, 0) if values.dtype.kind == "f" else values

    def _compute(self, variable: FormulaVariable) -> NDArray[Any]:
        values = self._evaluate(variable)
        return values.astype(bool) if variable.expression[0] in CONDITIONS else values

    def _numbers(self, variable: FormulaVariable) -> NDArray[np.float64]:
        return np.asarray(self._evaluate(variable), np.float64)

    def _check_values(self, model: str, max_levels: int) -> None:
        pass


def _unusable(variable: str, message: str) -> DataRuleError:
    return DataRuleError(message, DataRule.VALUES, variable)


@contextmanager
def _declining() -> Iterator[None]:
    try:
        yield
    except TableError as error:
        raise DeclinedError(error.message) from error  # only its detail has values
    except ValueError as error:
        raise DeclinedError(str(error)) from None


def _count_people(people: NDArray[np.int64]) -> int:
    # np.unique hashes integers, which is much slower
    return int(np.count_nonzero(np.diff(np.sort(people), prepend=-1)))


def _merge_times(times: NDArray[np.float64]) -> NDArray[np.float64]:
    """Replace times that differ only by rounding, such as 0.3 and 61.7 - 61.4, with the smallest of
    them.
    """
    distinct, positions = np.unique(times, return_inverse=True)
    tolerance = TIME_TOLERANCE * max(1, np.abs(distinct).mean())
    is_first = np.diff(distinct, prepend=-np.inf) > tolerance
    merged = distinct[is_first][np.cumsum(is_first) - 1]
    return np.where(np.abs(merged) > tolerance, merged, 0)[positions]


def are_levels(given: Any, formula: ModelFormula) -> bool:
    """Return whether JSON from the coordinator has None, or a list of distinct categories, for each
    predictor.
    """

    def is_valid(known: Any) -> bool:
        is_text = isinstance(known, list) and all(
            isinstance(one, str) and len(one) <= MAX_CATEGORY_BYTES for one in known
        )
        return is_text and 0 < len(set(known)) == len(known) <= MAX_PARAMETERS

    return (
        isinstance(given, list)
        and len(given) == len(formula.predictors)
        and all(known is None or is_valid(known) for known in given)
    )
