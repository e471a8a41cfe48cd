"""A regression on the rows of one site, at coefficients that the organizer chooses."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property, reduce
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.analyses.regression.blocks import (
    LazyMatrix,
    blocks_of,
    row_blocks,
    select_rows,
    sum_groups,
    with_constant,
)
from fedcore.analyses.regression.leverage import ColumnSpace
from fedcore.analyses.regression.likelihoods import (
    add_derivatives,
    cox_derivatives,
    cox_scores,
    glm_derivatives,
    glm_terms,
)
from fedcore.tasks.errors import DeclinedError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

    from fedcore.analyses.regression.blocks import Floats, Matrix
    from fedcore.analyses.regression.likelihoods import Derivatives
    from fedcore.analyses.regression.rows_and_disclosure_checks import CompleteRows


class SiteModel:
    """Computes sums for the design minus a center.

    ``coefficients`` and ``center`` are float64 of shape (parameters,).

    Raises
    ------
    DeclinedError
        ``levels`` does not fit the rows, or their design is below a threshold.
    """

    def __init__(self, model: str, rows: CompleteRows, levels: Any) -> None:
        self.name, self.rows, self.levels, self.design = model, rows, levels, rows.design(levels)
        self._space = ColumnSpace(self.design, rows.people) if rows.is_guarded else None
        self.size = self.design[:0].shape[1]
        """The number of parameters."""

    def predictor(self, coefficients: Floats, center: Floats) -> Floats:
        """Return the linear predictor with the offset, as float64 of shape (rows,)."""
        return np.concatenate([predictor for _, _, predictor in self._blocks(coefficients, center)])

    def derivatives(self, coefficients: Floats, center: Floats, time_power: int = 0) -> Derivatives:
        """Return the derivatives at float64 of shape (parameters,).

        They may overflow, and must pass `check` before they leave.
        """
        rows = self.rows
        with np.errstate(all="ignore"):
            if self.name == "cox":
                predictor = self.predictor(coefficients, center)
                return cox_derivatives(
                    self._centered(center),
                    rows.time,
                    rows.outcome,
                    predictor,
                    rows.at_risk,
                    time_power,
                )
            blocks = self._blocks(coefficients, center)
            found = add_derivatives(
                glm_derivatives(self.name, columns, rows.outcome[one], predictor)
                for one, columns, predictor in blocks
            )
            shift = self._shift(center)
            return replace(
                found,
                gradient=found.gradient @ shift,
                information=shift.T @ found.information @ shift,
            )

    def check(self, derivatives: Derivatives) -> None:
        """Raise `DeclinedError` if one person dominates the derivatives."""
        if self._space is not None and (self.name != "cox" or self.rows.at_risk):
            space, used = (
                (self._space_at_risk, np.concatenate(self.rows.at_risk))
                if self.name == "cox"
                else (self._space, slice(None))
            )
            for weights in derivatives.weights:
                space.check("the derivatives", weights[used])

    def score_products(
        self, coefficients: Floats, center: Floats, standard_errors: str
    ) -> tuple[Floats, int]:
        """Return the sum of the outer products of the scores, as float64 of shape (parameters,
        parameters), and their number.

        There is a score for each row, or for each person if the errors are ``clustered``. Raise
        `DeclinedError` if one person dominates.
        """
        rows, people = self.rows, self.rows.people
        predictor, columns, shift = (
            self.predictor(coefficients, center),
            self._centered(center),
            self._shift(center),
        )
        if self.name == "cox":
            scores: Matrix = cox_scores(columns, rows.time, rows.outcome, predictor, rows.at_risk)
        else:
            residuals = glm_terms(self.name, rows.outcome, predictor)[1]
            scores = LazyMatrix(rows.count, lambda block: columns[block] * residuals[block, None])
        if not all((np.abs(block) < 1e140).all() for block in blocks_of(scores)):
            raise DeclinedError("the scores overflow")
        if standard_errors == "clustered":
            people, scores = _sum_by_person(scores, people)
        if rows.is_guarded:
            ColumnSpace(scores, people).check("the robust standard errors")
        return shift.T @ reduce(
            np.add, (block.T @ block for block in blocks_of(scores))
        ) @ shift, len(scores)

    @cached_property
    def _space_at_risk(self) -> ColumnSpace:
        used = np.concatenate(self.rows.at_risk)
        return ColumnSpace(select_rows(self.design, used), self.rows.people[used])

    def _blocks(
        self, coefficients: Floats, center: Floats
    ) -> Iterator[tuple[slice, Floats, Floats]]:
        """Yield each block of rows with its centered columns, of which the last is constant, and
        its linear predictor.
        """
        for block in row_blocks(self.rows.count):
            columns = with_constant(self.design[block], self._own_center(center))
            combined = (
                columns[:, :-1] @ coefficients
                if self._space is None
                else self._space.combine(columns, coefficients, center)
            )
            yield block, columns, self.rows.offset[block] + combined

    def _own_center(self, center: Floats) -> Floats:
        """Return what is subtracted from the rows.

        A huge center would round a column to a step, so a site shifts the sums instead.
        """
        return center if self._space is None else self._space.means

    def _centered(self, center: Floats) -> LazyMatrix:
        """Return the columns to sum. Except in a Cox model, the last is constant."""
        subtract, own = (
            np.subtract if self.name == "cox" else with_constant,
            self._own_center(center),
        )
        return LazyMatrix(self.rows.count, lambda block: subtract(self.design[block], own))

    def _shift(self, center: Floats) -> Floats:
        """Return the matrix that turns sums of `_centered` into those of the design minus the
        center.
        """
        identity = np.eye(len(center))
        return (
            identity
            if self.name == "cox"
            else np.vstack([identity, self._own_center(center) - center])
        )


def _sum_by_person(
    matrix: Matrix, people: NDArray[np.int64]
) -> tuple[NDArray[np.int64], LazyMatrix]:
    """Return the distinct people, and a matrix with the sum of the rows of each.

    It can only be indexed by slices.
    """
    distinct, owners = np.unique(people, return_inverse=True)
    order = np.argsort(owners, kind="stable")
    owners = owners[order]

    def add_up(block: slice) -> Floats:
        first, stop, _ = block.indices(len(distinct))
        own = slice(*np.searchsorted(owners, [first, stop]))
        return sum_groups(select_rows(matrix, order[own]), owners[own] - first, stop - first)

    return distinct, LazyMatrix(len(distinct), add_up)
