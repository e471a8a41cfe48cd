"""The model as arrays, and its predictions.

The trees of one boosting iteration, one for each output, share a table of nodes that begins with
their roots. The weights of a run have the tables of all iterations one after the other, and these
arrays:

- ``description``, uint8 (bytes,): a `ModelDescription` as JSON
- ``base``, float32 (outputs,): the margins before the first tree
- ``ends``, int64 (iterations,): where each table ends

A row of features is float32, with the position of each category in its column's list, and NaN for a
missing value.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from fedcore.aggregation.tensors.kernels import kernels

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

    from fedcore.tasks.task import Weights

NodeRows: TypeAlias = "dict[int, NDArray[np.int32]]"
"""The rows at each node of a tree that has any."""
NODE_FIELDS: dict[str, Any] = {
    # Position of the left child in the table, which the right one follows; 0 in a leaf.
    "left": np.int32,
    "feature": np.int32,
    "threshold": np.float32,  # smaller numbers go left
    "subset": np.uint8,  # a bit for each category that goes right; all 0 in a split of numbers
    "default_left": np.bool_,  # where missing values go
    "value": np.float32,  # what the node adds to the margin if it is a leaf
    "gain": np.float32,
    "cover": np.float32,  # sum of the Hessians
}


def new_nodes(count: int, categories: NDArray[np.int64]) -> Weights:
    """Return leaves with the dtypes of `NODE_FIELDS`, of shape (count,) or (count, subset bytes).

    ``categories`` has the number of categories of each feature, or 0 for a number.
    """
    subset_bytes = categories.max() // 8 + 1
    return {
        name: np.zeros((count, subset_bytes) if name == "subset" else count, dtype)
        for name, dtype in NODE_FIELDS.items()
    }


def join_nodes(first: Weights, second: Weights) -> Weights:
    """Concatenate two tables of nodes, with the shapes and dtypes of `new_nodes`."""
    return {name: np.concatenate([first[name], second[name]]) for name in NODE_FIELDS}


def iterations(model: Weights, first: int = 0) -> Iterator[Weights]:
    """Yield each iteration's nodes from ``first`` on, in the shapes and dtypes of `new_nodes`."""
    bounds = [0, *model["ends"].tolist()]
    for start, end in pairwise(bounds[first:]):
        yield {name: model[name][start:end] for name in NODE_FIELDS}


def is_valid(nodes: Weights, categories: NDArray[np.int64], outputs: int, max_depth: int) -> bool:
    """Return whether every row reaches a leaf after at most ``max_depth`` splits.

    ``categories`` has the number of categories of each feature, or 0 for a number, as int64 of
    shape (features,).
    """
    children = nodes["left"].tolist()
    for name, expected in new_nodes(len(children), categories).items():
        if nodes[name].shape != expected.shape or nodes[name].dtype != expected.dtype:
            return False

    # All roots, children and features must exist.
    last_left_child = max(len(children) - 2, 0)
    if len(children) < outputs or min(children) < 0 or max(children) > last_left_child:
        return False
    features = nodes["feature"]
    if features.min() < 0 or features.max() >= len(categories):
        return False

    # Only a categorical feature has subsets.
    splits_by_category = nodes["subset"].any(axis=1)
    if not categories[features[splits_by_category]].all():
        return False

    level = set(range(outputs))
    for _ in range(max_depth):
        level = {children[node] + side for node in level if children[node] for side in (0, 1)}
    return not any(children[node] for node in level)


def extends(nodes: Weights, earlier: Weights) -> bool:
    """Return whether a table has all nodes and splits of another.

    Both have the shapes and dtypes of `new_nodes`.
    """
    splits = np.flatnonzero(earlier["left"])
    return len(nodes["left"]) >= len(earlier["left"]) and all(
        np.array_equal(nodes[name][splits], earlier[name][splits])
        for name in ("left", "feature", "threshold", "subset", "default_left")
    )


def at_roots(outputs: int, rows: int) -> list[NodeRows]:
    """Return the place of all rows before any split, for each tree of an iteration."""
    return [{root: np.arange(rows, dtype=np.int32)} for root in range(outputs)]


def descend(nodes: Weights, columns: NDArray[np.float32], trees: list[NodeRows]) -> list[NodeRows]:
    """Move rows from nodes of valid trees to their leaves, in place, and return ``trees``.

    ``columns`` is contiguous float32 of shape (features, rows).
    """
    children = nodes["left"].tolist()
    for rows_at in trees:
        while parents := [node for node in rows_at if children[node]]:
            for node in parents:
                sides = _split(nodes, node, columns[nodes["feature"][node]], rows_at.pop(node))
                for child, rows in enumerate(sides, children[node]):
                    if child in rows_at:  # a request may give two parents the same child
                        rows_at[child] = np.concatenate([rows_at[child], rows])
                    elif len(rows):
                        rows_at[child] = rows
    return trees


def add_leaf_values(margins: NDArray[np.float64], nodes: Weights, trees: list[NodeRows]) -> None:
    """Add the value of each row's leaves to ``margins``, float64 of shape (rows, outputs)."""
    for output, leaves in enumerate(trees):
        values = np.zeros(len(margins), np.float32)
        for leaf, rows in leaves.items():
            values[rows.astype(np.intp)] = nodes["value"][leaf]  # much faster than with int32
        margins[:, output] += values


def _split(
    nodes: Weights, node: int, column: NDArray[np.float32], rows: NDArray[np.int32]
) -> tuple[NDArray[np.int32], NDArray[np.int32]]:
    threshold = nodes["threshold"][node]
    subset = nodes["subset"][node]
    missing_right = not nodes["default_left"][node]
    if kernels is not None and not subset.any():
        return kernels.split_rows(rows, column, float(threshold), missing_right=missing_right)
    values = column.take(rows)
    if subset.any():
        is_in_subset = np.unpackbits(subset, bitorder="little").view(bool)
        right = is_in_subset[np.nan_to_num(values).astype(np.intp)]
    else:
        right = values >= threshold
    right[np.isnan(values)] = missing_right
    return rows.compress(~right), rows.compress(right)
