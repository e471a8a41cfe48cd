"""Cox's partial likelihood. A row is at risk after any start, up to and including its time.

References
----------
Efron, The Efficiency of Cox's Likelihood Function for Censored Data, JASA 72, 1977.
Lin and Wei, The Robust Inference for the Cox Proportional Hazards Model, JASA 84, 1989.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore_studies.analyses.regression.blocks import (
    Floats,
    LazyMatrix,
    Matrix,
    row_blocks,
    select_rows,
    sum_groups,
    sum_powers,
)
from fedcore_studies.analyses.regression.likelihoods import Derivatives

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

    from fedcore_studies.analyses.regression.model_frame import ModelFrame


def cox_derivatives(
    frame: ModelFrame, design: Matrix, predictor: Floats, time_power: int
) -> Derivatives:
    """Return the derivatives at a linear predictor, which is float64 of shape (rows,).

    A row's weights are its expected number of events, and the variance of that number. In the
    derivatives and the weights, each event counts ``time ** time_power`` times.
    """
    size = design[:0].shape[1]
    expected = np.zeros(len(design))
    variance = np.zeros(len(design))
    sums = Derivatives(0.0, np.zeros(size), np.zeros((size, size)), [expected, variance])
    for rows in frame.at_risk:
        sets = RiskSets(frame, rows, design, predictor)
        factor = frame.time[rows[sets.events]] ** time_power
        expected[rows] = sets.risk * sets.accumulate(factor * sets.hazard)
        squared_shares = sets.risk**2 * sets.accumulate(factor * sets.hazard / sets.total, power=2)
        variance[rows] = expected[rows] - squared_shares
        sums.likelihood += float(sets.event_weights @ sets.log_risk[sets.events])
        sums.likelihood -= float(sets.tied_weights @ np.log(sets.total))

        # The information adds up the covariances of the risk sets: mean squares less squared means.
        for block in row_blocks(len(rows)):
            columns = sets.design[block]
            sums.information += (columns.T * expected[rows[block]]) @ columns
        for block, means in sets.means():
            observed = sets.event_weights[block, None] * sets.design[sets.events[block]]
            weighted_means = sets.tied_weights[block, None] * means
            sums.gradient += factor[block] @ (observed - weighted_means)
            sums.information -= (weighted_means.T * factor[block]) @ means

    # Remove the rounding noise of a row that dominates its risk sets.
    variance[variance < 1e-12 * expected] = 0
    return sums


def cox_scores(frame: ModelFrame, design: Matrix, predictor: Floats) -> Floats:
    """Return each row's weighted score residual, as float64 of shape (rows, parameters)."""
    size = design[:0].shape[1]
    scores = np.zeros((len(design), size))
    for rows in frame.at_risk:
        sets = RiskSets(frame, rows, design, predictor)
        hazard = sets.accumulate(sets.hazard)
        all_means = np.empty((len(sets.events), size))
        for block, means in sets.means():
            all_means[block] = means

        # To save memory, the result first holds the design, and is replaced column by column.
        for block in row_blocks(len(rows)):
            scores[rows[block]] = sets.design[block]
        for column, means in enumerate(all_means.T):
            values = scores[rows, column]
            residuals = sets.risk * (sets.accumulate(means * sets.hazard) - values * hazard)
            deviations = values[sets.events] - sets.average_ties(means)
            residuals[sets.events] += sets.event_weights * deviations
            scores[rows, column] = residuals
    return scores


class RiskSets:
    """One stratum. A slot is the position of a time among the distinct times.

    ``events`` has the rows with an event by time, and ``total`` the risk of the risk set of each.
    ``hazard`` is what each adds to the cumulative hazard. The risks include the case weights.
    ``rows`` are integers of shape (count,), and ``predictor`` is float64 for all rows of the frame.
    """

    def __init__(
        self, frame: ModelFrame, rows: NDArray[np.intp], design: Matrix, predictor: Floats
    ) -> None:
        # Shifts within a stratum cancel out, and these avoid overflow and cancellation.
        mean = sum_powers(select_rows(design, rows))[0] / len(rows)
        self.design = LazyMatrix(len(rows), lambda block: design[rows[block]] - mean)
        self.log_risk = predictor[rows] - predictor[rows].max()
        weights = np.ones(len(rows)) if frame.weights is None else frame.weights[rows]
        self.risk = weights * np.exp(self.log_risk)

        self._has_event = frame.outcome[rows] == 1
        self._times, self._slots = np.unique(frame.time[rows], return_inverse=True)
        self._order = np.argsort(self._slots, kind="stable")
        self.events = self._order[self._has_event[self._order]]
        self._event_slots = slots = self._slots[self.events]

        # Efron's method: at the k-th of n tied events, (k - 1) / n of each of them is gone.
        self._ties = np.bincount(slots)[slots]
        self._gone = (np.arange(len(slots)) - np.searchsorted(slots, slots)) / self._ties
        self.event_weights = weights[self.events]
        self.tied_weights = self.average_ties(self.event_weights)

        self._intervals = None
        if frame.start is None:
            leaving = np.bincount(self._slots, self.risk)
            at_risk: Floats = np.cumsum(leaving[::-1], dtype=np.float64)[::-1]
        else:
            first_slots = np.searchsorted(self._times, frame.start[rows], side="right")
            self._intervals = _Intervals(first_slots, self._slots + 1)
            at_risk = self._intervals.sum_by_slot(self.risk)
        dying = np.bincount(slots, self.risk[self.events])
        self.total = at_risk[slots] - self._gone * dying[slots]
        self.hazard = self.tied_weights / self.total

    def means(self) -> Iterator[tuple[slice, Floats]]:
        """Yield blocks of ``events``, and their risk sets' means: float64, shape (events, n)."""
        for period, at_risk in self._sum_at_risk():
            events = slice(*np.searchsorted(self._event_slots, [period.start, period.stop]))
            dying = self._sum_by_slot(self.events[events], period)
            for block in row_blocks(events.stop, events.start):
                slots = self._event_slots[block] - period.start
                sums = at_risk[slots] - self._gone[block, None] * dying[slots]
                yield block, sums / self.total[block, None]

    def _sum_at_risk(self) -> Iterator[tuple[slice, Floats]]:
        """Yield periods of slots, and the sum of risk times design in the risk set of each slot."""
        if self._intervals:
            weighted = self.risk[:, None] * self.design[:]
            yield slice(0, len(self._times)), self._intervals.sum_by_slot(weighted)
            return
        sorted_slots = self._slots[self._order]
        later = 0.0
        for period in reversed(list(row_blocks(len(self._times)))):
            rows = slice(*np.searchsorted(sorted_slots, [period.start, period.stop]))
            leaving = self._sum_by_slot(self._order[rows], period)

            # Whoever leaves in a later period is at risk throughout this one.
            leaving[-1] += later
            at_risk = np.cumsum(leaving[::-1], axis=0)[::-1]
            later = at_risk[0]
            yield period, at_risk

    def _sum_by_slot(self, rows: NDArray[np.intp], period: slice) -> Floats:
        weighted = LazyMatrix(
            len(rows), lambda block: self.risk[rows[block], None] * self.design[rows[block]]
        )
        return sum_groups(weighted, self._slots[rows] - period.start, period.stop - period.start)

    def accumulate(self, values: Floats, power: int = 1) -> Floats:
        """For each row, sum float64 of shape (events,) times this power of its part at risk."""
        lost_values = values * (1 - (1 - self._gone) ** power)
        whole = np.bincount(self._event_slots, values, len(self._times)).astype(np.float64)
        lost = np.bincount(self._event_slots, lost_values, len(self._times))
        if self._intervals:
            while_at_risk = self._intervals.sum_by_row(whole)
        else:
            while_at_risk = np.cumsum(whole)[self._slots]
        return np.asarray(while_at_risk - self._has_event * lost[self._slots])

    def average_ties(self, values: Floats) -> Floats:
        """Replace float64 of shape (events,) with their mean over the events at the same time."""
        return np.asarray(np.bincount(self._event_slots, values)[self._event_slots] / self._ties)


class _Intervals:
    """The slots ``first <= slot < stop`` of each row, as nodes of a segment tree.

    Sums over it subtract nothing. In a difference of two cumulative sums, a large risk that enters
    later would wipe out the digits of the earlier risk sets.
    """

    def __init__(self, first: NDArray[np.intp], stop: NDArray[np.intp]) -> None:
        from scipy.sparse import csr_array

        # Node n has the children 2n and 2n + 1. The slots are the leaves, from node `size` on.
        size = int(stop.max())
        slots = np.arange(size)
        low = first + size
        high = stop + size
        parts = []
        ancestors = []
        for level in range(size.bit_length() + 1):
            ancestors.append([slots, (slots + size) >> level])

            # A node at either end is a part of the interval if its sibling lies outside.
            left = np.flatnonzero((low < high) & (low % 2 == 1))
            right = np.flatnonzero((low < high) & (high % 2 == 1))
            parts += [[left, low[left]], [right, high[right] - 1]]
            low = (low + 1) // 2
            high = high // 2

        def mark(pairs: NDArray[np.intp], rows: int) -> csr_array:
            return csr_array((np.ones(pairs.shape[1]), tuple(pairs)), (rows, 2 * size))

        self._parts = mark(np.hstack(parts), len(first))
        self._ancestors = mark(np.hstack(ancestors), size)

    def sum_by_slot(self, values: Floats) -> Floats:
        """For each slot, sum float64 of shape (rows, ...) over the rows that cover it."""
        return np.asarray(self._ancestors @ (self._parts.T @ values))

    def sum_by_row(self, values: Floats) -> Floats:
        """For each row, sum float64 of shape (slots,) over its slots."""
        return np.asarray(self._parts @ (self._ancestors.T @ values))
