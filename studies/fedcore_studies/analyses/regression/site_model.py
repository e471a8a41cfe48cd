"""A regression on the rows of one site, at coefficients that the organizer chooses."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from fedcore.tasks.errors import DeclinedError
from fedcore_studies.analyses.regression.blocks import (
    Floats,
    LazyMatrix,
    Matrix,
    RowIndex,
    blocks_of,
    row_blocks,
    select_rows,
    sum_groups,
    with_constant,
)
from fedcore_studies.analyses.regression.cox import cox_derivatives, cox_scores
from fedcore_studies.analyses.regression.design import Levels, choose_levels, list_columns
from fedcore_studies.analyses.regression.disclosure_checks import check_size
from fedcore_studies.analyses.regression.leverage import ColumnSpace
from fedcore_studies.analyses.regression.likelihoods import Derivatives, glm_terms

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

    from fedcore_studies.analyses.regression.model_frame import ModelFrame


class SiteModel:
    """Computes sums for the design minus a center.

    ``coefficients`` and ``center`` are float64 of shape (parameters,).

    Raises
    ------
    DeclinedError
        ``levels`` lacks a category of the site, or has too many for its size.
    """

    def __init__(self, frame: ModelFrame, levels: Levels) -> None:
        for index, codes in enumerate(choose_levels(frame.formula, frame.category_counts)):
            if not set(codes) <= set(levels[index]):
                name = frame.formula.predictors[index].name
                raise DeclinedError(f"{name} has a category that the model does not know")
        self.frame = frame
        self.levels = levels
        self.columns = list_columns(frame.formula, levels)
        check_size(frame.rows, self.columns)
        self.design = frame.design(self.columns)
        self._space = ColumnSpace(self.design, frame.rows.people) if frame.is_guarded else None

    def predictor(self, coefficients: Floats, center: Floats) -> Floats:
        """Return the linear predictor with the offset, as float64 of shape (rows,)."""
        return np.concatenate([predictor for _, _, predictor in self._blocks(coefficients, center)])

    @np.errstate(all="ignore")
    def derivatives(self, coefficients: Floats, center: Floats, time_power: int = 0) -> Derivatives:
        """Return the derivatives at float64 of shape (parameters,).

        They may overflow, and must pass `check` before they leave.
        """
        frame = self.frame
        if frame.model == "cox":
            predictor = self.predictor(coefficients, center)
            return cox_derivatives(frame, self._centered(center), predictor, time_power)

        shift = self._shift(center)
        likelihood = 0.0
        gradient = np.zeros(len(shift))
        information = np.zeros((len(shift), len(shift)))
        weights = np.empty(len(self.design))
        for block, columns, predictor in self._blocks(coefficients, center):
            terms, residuals, variances = glm_terms(frame.model, frame.outcome[block], predictor)
            if frame.weights is not None:
                terms *= frame.weights[block]
                residuals *= frame.weights[block]
                variances *= frame.weights[block]
            likelihood += terms.sum()
            gradient += columns.T @ residuals
            information += (columns.T * variances) @ columns
            weights[block] = variances
        return Derivatives(likelihood, gradient @ shift, shift.T @ information @ shift, [weights])

    def check(self, derivatives: Derivatives) -> None:
        """Raise `DeclinedError` if one person dominates the derivatives."""
        if self._space is None:
            return
        for weights in derivatives.weights:
            if self.frame.model != "cox":
                self._space.check("the derivatives", weights)
            elif self.frame.at_risk:
                at_risk = np.concatenate(self.frame.at_risk)
                self._space_at_risk.check("the derivatives", weights[at_risk])

    def score_products(
        self, coefficients: Floats, center: Floats, errors: str
    ) -> tuple[Floats, int]:
        """Return the summed products of the scores, as float64 of shape (n, n), and their number.

        There is a score for each row, or for each person if the errors are ``clustered``. Raise
        `DeclinedError` if one person dominates.
        """
        frame = self.frame
        people = frame.rows.people
        predictor = self.predictor(coefficients, center)
        if frame.model == "cox":
            scores: Matrix = cox_scores(frame, self._centered(center), predictor)
            shift = np.eye(len(center))
        else:
            _, residuals, _ = glm_terms(frame.model, frame.outcome, predictor)
            if frame.weights is not None:
                residuals *= frame.weights
            scores = LazyMatrix(
                len(people),
                lambda block: self._with_constant(block, center) * residuals[block, None],
            )
            shift = self._shift(center)
        if not all((np.abs(block) < 1e140).all() for block in blocks_of(scores)):
            raise DeclinedError("the scores overflow")
        if errors == "clustered":
            scores = _sum_by_person(scores, people)
            people = np.arange(len(scores))
        if frame.is_guarded:
            ColumnSpace(scores, people).check("the robust standard errors")
        products = np.asarray(sum(block.T @ block for block in blocks_of(scores)))
        return shift.T @ products @ shift, len(scores)

    @cached_property
    def _space_at_risk(self) -> ColumnSpace:
        at_risk = np.concatenate(self.frame.at_risk)
        return ColumnSpace(select_rows(self.design, at_risk), self.frame.rows.people[at_risk])

    def _blocks(
        self, coefficients: Floats, center: Floats
    ) -> Iterator[tuple[slice, Floats, Floats]]:
        """Yield each block of rows, its columns `_with_constant`, and its linear predictor."""
        for block in row_blocks(len(self.design)):
            columns = self._with_constant(block, center)
            if self._space is None:
                combined = columns[:, :-1] @ coefficients
            else:
                combined = self._space.combine(columns, coefficients, center)
            yield block, columns, self.frame.offset[block] + combined

    def _safe_center(self, center: Floats) -> Floats:
        """Return what is subtracted from the rows. A huge center would round a column to a step."""
        return center if self._space is None else self._space.means

    def _centered(self, center: Floats) -> LazyMatrix:
        return LazyMatrix(
            len(self.design), lambda block: self.design[block] - self._safe_center(center)
        )

    def _with_constant(self, block: RowIndex, center: Floats) -> Floats:
        return with_constant(self.design[block], self._safe_center(center))

    def _shift(self, center: Floats) -> Floats:
        """Return the matrix that moves sums of `_with_constant` to the requested center."""
        return np.vstack([np.eye(len(center)), self._safe_center(center) - center])


def _sum_by_person(matrix: Matrix, people: NDArray[np.int64]) -> LazyMatrix:
    """Return a matrix with the sum of each person's rows. It can only be indexed by slices."""
    distinct, owners = np.unique(people, return_inverse=True)
    order = np.argsort(owners, kind="stable")
    owners = owners[order]

    def add_up(block: slice) -> Floats:
        first, stop, _ = block.indices(len(distinct))
        rows = slice(*np.searchsorted(owners, [first, stop]))
        return sum_groups(select_rows(matrix, order[rows]), owners[rows] - first, stop - first)

    return LazyMatrix(len(distinct), add_up)
