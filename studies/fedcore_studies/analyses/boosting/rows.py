"""The rows of a site under a growing model.

What a request shares with the previous one is not computed again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.aggregation.tensors.kernels import kernels
from fedcore_studies.analyses.boosting.bins import count_bins
from fedcore_studies.analyses.boosting.trees import (
    NODE_FIELDS,
    NodeRows,
    add_leaf_values,
    at_roots,
    descend,
    extends,
    is_valid,
    iterations,
)
from fedcore_studies.analyses.objectives import to_predictions
from fedcore_studies.analyses.tables.encoding import DESCRIPTION

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

    from fedcore.tasks.task import Weights
    from fedcore_studies.analyses.boosting.options import BoostingOptions

_BLOCK_ROWS = 16384
"""Rows that are processed at once, so that the intermediate arrays stay in the CPU cache."""


class BoostedRows:
    """Training or validation rows, and their margins under the model that they last followed.

    Methods raise ValueError, TypeError or LookupError if a request is malformed, regardless of the
    rows.

    Attributes
    ----------
    values : float32 ndarray of shape (features + 1, rows)
        The encoded features, then the target. The caller fills it.
    columns, target : ndarray
        Views of these two parts.
    margins : float64 ndarray of shape (rows, outputs)
    """

    def __init__(self, count: int, options: BoostingOptions) -> None:
        self._options = options
        self._description = options.description
        self._outputs = len(self._description.outputs)
        self.values = np.empty((len(self._description.features) + 1, count), np.float32)
        self.columns = self.values[:-1]
        self.target = self.values[-1]
        self.margins = np.empty((count, self._outputs))
        self._model: Weights = {}

        # Each cache follows the part of a request from which it was computed.
        self._nodes: Weights = {}
        self._leaves: list[NodeRows] = []
        self._edges = b""
        self._bins = np.empty(self.columns.T.shape, np.uint16)
        self._units = b""
        self._derivatives = np.empty((self._outputs, count, 2), np.int64)

    def __len__(self) -> int:
        return len(self.target)

    def follow(self, model: Weights) -> None:
        """Bring the margins up to date with a model in the form of `trees`.

        Only new trees are applied, if the others are unchanged.
        """
        previous = self._model
        self._model = {}  # in case a tree turns out to be malformed
        applied = 0
        if previous and _continues(model, previous):
            applied = len(previous["ends"])
        else:
            require(self._description.matches(model[DESCRIPTION]))
            require(model["base"].shape == (self._outputs,))
            self.margins[:] = model["base"]
            self._units = b""
        for nodes in iterations(model, applied):
            add_leaf_values(self.margins, nodes, self._find_leaves(nodes, self._options.max_depth))
            self._units = b""
        self._model = {name: array.copy() for name, array in model.items()}

    def histograms(self, request: Weights) -> NDArray[np.int64]:
        """Return the sums of gradient and Hessian, as int64 of shape (nodes, bins, 2).

        ``request`` has the growing trees, the ``nodes`` to describe, the ``edges`` of the bins and
        the ``units`` of the sums.
        """
        self._update_bins(request["edges"])
        self._update_derivatives(request["units"])
        depth = self._options.max_depth - 1
        trees = self._find_leaves(request, depth)
        asked = request["nodes"]
        require(asked.ndim == 1 and len(asked) <= self._outputs * 2**depth)

        slots = np.full(len(request["left"]), -1)
        slots[asked] = np.arange(len(asked))
        bounds = np.cumsum([0, *count_bins(request["edges"])])
        sums = np.zeros((len(asked), bounds[-1], 2), np.int64)
        for leaves, derivatives in zip(trees, self._derivatives, strict=True):
            for node, rows in leaves.items():
                if slots[node] >= 0:
                    _add_histogram(sums[slots[node]], rows, derivatives, self._bins, bounds[:-1])
        return sums

    def _find_leaves(self, nodes: Weights, max_depth: int) -> list[NodeRows]:
        """Check a table of nodes, and return the rows of each tree's leaves.

        If it extends the last table, rows only move on.
        """
        require(is_valid(nodes, self._description.category_counts, self._outputs, max_depth))
        if not (self._nodes and extends(nodes, self._nodes)):
            self._leaves = at_roots(self._outputs, len(self))
        self._nodes = {name: nodes[name].copy() for name in NODE_FIELDS}
        return descend(nodes, self.columns, self._leaves)

    def _update_bins(self, edges: NDArray[np.float32]) -> None:
        """Find the bin of each value. ``edges`` has a row for each feature, padded with NaN."""
        require(edges.shape == (len(self.columns), self._options.max_bins - 1))
        require(edges.dtype == np.float32)
        if edges.tobytes() == self._edges:
            return
        unpadded = [row[~np.isnan(row)] for row in edges]
        require(all((row[:-1] <= row[1:]).all() for row in unpadded))
        for rows in _blocks(len(self)):
            for feature, feature_edges in enumerate(unpadded):
                _find_bins(self._bins[rows, feature], self.columns[feature, rows], feature_edges)
        self._edges = edges.tobytes()

    @np.errstate(all="ignore")  # an honest strategy's units leave room for all sums
    def _update_derivatives(self, units: NDArray[np.float64]) -> None:
        """Compute the gradient and the Hessian of each row's loss, in multiples of these units."""
        require(units.shape == (2,) and units.dtype == np.float64)
        if units.tobytes() == self._units:
            return
        objective = self._description.objective
        for rows in _blocks(len(self)):
            gradient, hessian = _differentiate(objective, self.margins[rows], self.target[rows])
            _quantize(self._derivatives[:, rows, 0], gradient, units[0])
            _quantize(self._derivatives[:, rows, 1], hessian, units[1])
        self._units = units.tobytes()


def _continues(model: Weights, previous: Weights) -> bool:
    """Return whether a model only appends to the arrays of another."""
    return all(np.array_equal(array, model[name][: len(array)]) for name, array in previous.items())


def _blocks(rows: int) -> Iterator[slice]:
    return (slice(start, start + _BLOCK_ROWS) for start in range(0, rows, _BLOCK_ROWS))


def _differentiate(
    objective: str, margins: NDArray[np.float64], target: NDArray[np.float32]
) -> tuple[NDArray[np.float64], ...]:
    """Return gradient and Hessian of the loss, each of shape (outputs, rows)."""
    predictions = to_predictions(objective, margins).T
    if objective == "regression":
        return predictions - target, np.ones_like(predictions)
    variance = predictions * (1 - predictions)
    if objective == "binary":
        return predictions - (target == 1), variance
    # Twice the diagonal bounds the full Hessian.
    return predictions - (target == np.arange(len(predictions))[:, None]), 2 * variance


def _quantize(steps: NDArray[np.int64], values: NDArray[np.float64], unit: float) -> None:
    if kernels is None:
        steps[:] = np.nan_to_num(np.rint(values / unit).clip(-(2.0**62), 2.0**62))
        return
    for target, source in zip(steps, np.ascontiguousarray(values), strict=True):
        kernels.quantize(target, source, unit)


def _find_bins(
    bins: NDArray[np.uint16], values: NDArray[np.float32], edges: NDArray[np.float32]
) -> None:
    if kernels is not None:
        kernels.find_bins(bins, values, edges)
    else:
        bins[:] = np.where(
            np.isnan(values), len(edges) + 1, np.searchsorted(edges, values, "right")
        )


def _add_histogram(
    sums: NDArray[np.int64],
    rows: NDArray[np.int32],
    derivatives: NDArray[np.int64],
    bins: NDArray[np.uint16],
    firsts: NDArray[np.int64],
) -> None:
    if kernels is not None:
        kernels.add_histogram(sums, rows, derivatives, bins, firsts)
        return
    gradients, hessians = np.ascontiguousarray(derivatives[rows].T)
    for first, column in zip(firsts, bins[rows].T, strict=True):
        np.add.at(sums[first:, 0], column, gradients)
        np.add.at(sums[first:, 1], column, hessians)


def require(condition: Any) -> None:
    """Raise ValueError unless a condition on a request holds."""
    if not condition:
        raise ValueError("the request exceeds what the task parameters allow")
