"""A regression on the rows of one site, at coefficients that the organizer chooses."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.models.regression.leverage import ColumnSpace
from fedcore.models.regression.likelihoods import add_derivatives, cox_derivatives, cox_scores, glm_derivatives, glm_terms
from fedcore.tasks.errors import DeclinedError

if TYPE_CHECKING:
    from fedcore.models.regression.likelihoods import Derivatives, Floats
    from fedcore.models.regression.rows import CompleteRows

BLOCK_ROWS = 2048
"""Rows that are summed at once, so that the intermediate arrays stay in the CPU cache."""


class SiteModel:
    """Computes sums for the design minus a center. ``coefficients`` and ``center`` are float64 of shape (parameters,).

    Raises
    ------
    DeclinedError
        ``levels`` does not fit the rows, or their design is below a threshold.
    """

    def __init__(self, model: str, rows: CompleteRows, levels: Any) -> None:
        self.name, self.rows, self.levels, self.design = model, rows, levels, rows.design(levels)
        self._space = ColumnSpace(self.design, rows.people) if rows.is_guarded else None
        self._blocks = [slice(start, start + BLOCK_ROWS) for start in range(0, rows.count, BLOCK_ROWS)]

    def predictor(self, coefficients: Floats, center: Floats) -> Floats:
        """Return the linear predictor with the offset, as float64 of shape (rows,)."""
        if self._space is not None:
            return np.asarray(self.rows.offset + self._space.combine(coefficients, center))
        return np.asarray(self.rows.offset + np.concatenate([(self.design[block] - center) @ coefficients for block in self._blocks]))

    def derivatives(self, coefficients: Floats, center: Floats, time_power: int = 0) -> Derivatives:
        """Return the derivatives at float64 of shape (parameters,). They may overflow, and must pass `check` before they leave."""
        rows = self.rows
        with np.errstate(all="ignore"):
            predictor = self.predictor(coefficients, center)
            if self.name == "cox":
                return cox_derivatives(self._centered(center), rows.time, rows.outcome, predictor, rows.at_risk, time_power)
            blocks = (glm_derivatives(self.name, self._centered(center, one), rows.outcome[one], predictor[one]) for one in self._blocks)
            found, shift = add_derivatives(blocks), self._shift(center)
            return replace(found, gradient=found.gradient @ shift, information=shift.T @ found.information @ shift)

    def check(self, derivatives: Derivatives) -> None:
        """Raise `DeclinedError` if one person dominates the derivatives."""
        if self._space is not None and (self.name != "cox" or self.rows.at_risk):
            space, used = (self._space_at_risk, np.concatenate(self.rows.at_risk)) if self.name == "cox" else (self._space, slice(None))
            for weights in derivatives.weights:
                space.check("the derivatives", weights[used])

    def score_products(self, coefficients: Floats, center: Floats, standard_errors: str) -> tuple[Floats, int]:
        """Return the sum of the outer products of the scores, as float64 of shape (parameters, parameters), and their number.

        There is a score for each row, or for each person if the errors are ``clustered``. Raise `DeclinedError` if one person dominates.
        """
        rows, people = self.rows, self.rows.people
        predictor, columns, shift = self.predictor(coefficients, center), self._centered(center), self._shift(center)
        if self.name == "cox":
            scores = cox_scores(columns, rows.time, rows.outcome, predictor, rows.at_risk)
        else:
            scores = columns * glm_terms(self.name, rows.outcome, predictor)[1][:, None]
        if not (np.abs(scores) < 1e140).all():
            raise DeclinedError("the scores overflow")
        if standard_errors == "clustered":
            people, owners = np.unique(people, return_inverse=True)
            scores = np.column_stack([np.bincount(owners, column) for column in scores.T])
        if rows.is_guarded:
            ColumnSpace(scores, people).check("the robust standard errors")
        return shift.T @ (scores.T @ scores) @ shift, len(scores)

    @cached_property
    def _space_at_risk(self) -> ColumnSpace:
        used = np.concatenate(self.rows.at_risk)
        return ColumnSpace(self.design[used], self.rows.people[used])

    def _own_center(self, center: Floats) -> Floats:
        """Return what is subtracted from the rows. A huge center would round a column to a step, so a site shifts the sums instead."""
        return center if self._space is None else self._space.means

    def _centered(self, center: Floats, block: slice = slice(None)) -> Floats:
        """Return the columns to sum. Except in a Cox model, the last is constant."""
        columns = self.design[block] - self._own_center(center)
        return columns if self.name == "cox" else np.column_stack([columns, np.ones(len(columns))])

    def _shift(self, center: Floats) -> Floats:
        """Return the matrix that turns sums of `_centered` into those of the design minus the center."""
        identity = np.eye(len(center))
        return identity if self.name == "cox" else np.vstack([identity, self._own_center(center) - center])
