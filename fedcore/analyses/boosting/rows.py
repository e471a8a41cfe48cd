"""The rows of a site under a growing model.

What a request shares with the previous one is not computed again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.aggregation.tensors.kernels import kernels
from fedcore.analyses.boosting.trees import (
    NODE_FIELDS,
    NodeRows,
    add_leaf_values,
    at_roots,
    descend,
    extends,
    is_valid,
    iterations,
)
from fedcore.analyses.objectives import to_predictions
from fedcore.analyses.tables.encoding import DESCRIPTION, ModelDescription, TableEncoding

if TYPE_CHECKING:
    from collections.abc import Iterator

    import polars as pl
    from numpy.typing import NDArray

    from fedcore.analyses.boosting.options import BoostingOptions
    from fedcore.tasks.task import Weights

_BLOCK_ROWS = 16384
"""Rows that are processed at once, so that the intermediate arrays stay in the CPU cache."""


class BoostedRows:
    """Training or validation rows, and their margins under the model that they last followed.

    Methods raise ValueError, TypeError or LookupError if a request is malformed, regardless of the
    rows.

    Parameters
    ----------
    indexes : ndarray
        The positions of these rows in the table, as integers of shape (rows,). `add_column`
        supplies their values.
    options : BoostingOptions

    Attributes
    ----------
    columns : ndarray
        The features, as float32 of shape (features, rows). Categorical ones are set by `follow`.
    named : list of polars.Series
        The columns of ``options.named``, as they are in the table.
    target : ndarray
        Values, or after `follow` the positions of classes, as float32 of shape (rows,).
    encoding : TableEncoding
        That of the last model.
    margins : ndarray
        float64 of shape (rows, outputs).
    """

    def __init__(self, indexes: NDArray[np.intp], options: BoostingOptions) -> None:
        self._indexes, self._options, self.encoding = (
            indexes,
            options,
            TableEncoding(features=options.features),
        )
        self.named: list[pl.Series] = []
        self.columns = np.zeros((len(options.features), len(indexes)), np.float32)
        self.target, self.margins = np.zeros(len(indexes), np.float32), np.zeros((0, 0))
        self._model: Weights = {}
        self._leaves: tuple[Weights, list[NodeRows]] | None = None
        self._bins: tuple[bytes, NDArray[np.uint16], NDArray[np.int64]] | None = None
        self._derivatives: tuple[bytes, NDArray[np.int64]] | None = None

    def __len__(self) -> int:
        return len(self.target)

    def add_column(self, name: str, values: pl.Series | NDArray[np.float32]) -> None:
        """Keep these rows of a column of the table: a series of names, or float32 of shape (table's
        rows,).

        Add names in their order.
        """
        if isinstance(values, np.ndarray):
            values.take(self._indexes, out=self._by_name()[name], mode="clip")
        else:
            self.named.append(values.gather(self._indexes))

    def _by_name(self) -> dict[str, NDArray[np.float32]]:
        return dict(zip(self._options.features, self.columns, strict=True)) | {
            self._options.target: self.target
        }

    def follow(self, model: Weights) -> None:
        """Bring the margins up to date, given the shapes and dtypes of `trees`.

        Only new trees are applied, if the others are unchanged.
        """
        before, self._model = self._model, {}
        continues = bool(before) and all(
            np.array_equal(
                array, model[name] if name in {DESCRIPTION, "base"} else model[name][: len(array)]
            )
            for name, array in before.items()
        )
        if not continues:
            self._start(model)
        for nodes in iterations(model, len(before["ends"]) if continues else 0):
            add_leaf_values(self.margins, nodes, self._find_leaves(nodes, self._options.max_depth))
            self._derivatives = None
        self._model = {
            name: model[name].copy() for name in (DESCRIPTION, "base", "ends", *NODE_FIELDS)
        }

    def _start(self, model: Weights) -> None:
        options, self._leaves, self._bins, self._derivatives = self._options, None, None, None
        description = ModelDescription.from_tensor(model[DESCRIPTION])
        require(
            (description.objective, description.target, description.features)
            == (options.objective, options.target, options.features)
        )
        categories = description.categories
        require(
            set(categories) == set(options.named)
            and all(len(names) <= options.max_bins for names in categories.values())
        )
        require(options.objective != "binary" or len(categories[options.target]) == 2)
        require(
            model["base"].shape
            == (len(categories[options.target]) if options.objective == "multiclass" else 1,)
        )
        self.encoding = TableEncoding(features=options.features, categories=categories)
        for column in self.named:
            self._by_name()[column.name][:] = self.encoding.encode_column(column, "missing")
        self.margins = np.tile(model["base"].astype(np.float64), (len(self), 1))

    def histograms(self, request: Weights) -> NDArray[np.int64]:
        """Return the sums of gradient and Hessian, as int64 of shape (nodes, bins of all features,
        2).

        ``request`` has the growing trees, the ``nodes`` to describe, the ``edges`` of the bins and
        the ``units`` of the sums.
        """
        (bins, firsts), derivatives = (
            self._find_bins(request["edges"]),
            self._find_derivatives(request["units"]),
        )
        leaves, asked = self._find_leaves(request, self._options.max_depth - 1), request["nodes"]
        require(asked.ndim == 1 and len(asked) <= len(leaves) << (self._options.max_depth - 1))
        slots = np.full(len(request["left"]), -1)
        slots[asked] = np.arange(len(asked))
        sums = np.zeros((len(asked), firsts[-1], 2), np.int64)
        for at, own in zip(leaves, derivatives, strict=True):
            for node, rows in at.items():
                if slots[node] >= 0:
                    _add_histogram(sums[slots[node]], rows, own, bins, firsts[:-1])
        return sums

    def _find_leaves(self, nodes: Weights, max_depth: int) -> list[NodeRows]:
        """Check a table of nodes, and return the rows of each tree's leaves.

        If it extends the last table, rows only move on.
        """
        categories = np.array(
            [len(self.encoding.categories.get(name, ())) for name in self._options.features]
        )
        require(is_valid(nodes, categories, self.margins.shape[1], max_depth))
        at = (
            self._leaves[1]
            if self._leaves and extends(nodes, self._leaves[0])
            else at_roots(self.margins.shape[1], len(self))
        )
        self._leaves = {name: nodes[name].copy() for name in NODE_FIELDS}, at
        return descend(nodes, self.columns, at)

    def _find_bins(
        self, edges: NDArray[np.float32]
    ) -> tuple[NDArray[np.uint16], NDArray[np.int64]]:
        """Return the bins, of shape (rows, features), and the bounds of each feature's cells.

        ``edges`` has its rows padded with NaN.
        """
        require(
            edges.shape == (len(self.columns), self._options.max_bins - 1)
            and edges.dtype == np.float32
        )
        if self._bins is None or self._bins[0] != edges.tobytes():
            each = [padded[~np.isnan(padded)] for padded in edges]
            require(all((own[:-1] <= own[1:]).all() for own in each))
            self._bins, bins = None, np.empty(self.columns.shape[::-1], np.uint16)
            for rows in _blocks(len(self)):
                for column, values, own in zip(
                    bins[rows].T, self.columns[:, rows], each, strict=True
                ):
                    _find_bins(column, values, own)
            self._bins = edges.tobytes(), bins, np.cumsum([0, *(len(own) + 2 for own in each)])
        return self._bins[1:]

    def _find_derivatives(self, units: NDArray[np.float64]) -> NDArray[np.int64]:
        """Return gradient and Hessian of the loss in these units, of shape (outputs, rows, 2)."""
        require(units.shape == (2,) and units.dtype == np.float64)
        if self._derivatives is None or self._derivatives[0] != units.tobytes():
            self._derivatives, found = (
                None,
                np.empty((self.margins.shape[1], len(self), 2), np.int64),
            )
            with np.errstate(all="ignore"):  # the strategy's units leave room for all sums
                for rows in _blocks(len(self)):
                    derivatives = _differentiate(
                        self._options.objective, self.margins[rows], self.target[rows]
                    )
                    for order, (values, unit) in enumerate(zip(derivatives, units, strict=True)):
                        _quantize(found[:, rows, order], values, unit)
            self._derivatives = units.tobytes(), found
        return self._derivatives[1]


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
