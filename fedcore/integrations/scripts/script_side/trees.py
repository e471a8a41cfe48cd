"""Trees of arrays: nested containers such as JAX's parameters, or a dict of scikit-learn's arrays.

No library is imported. An array is whatever follows the array API standard.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from dataclasses import is_dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Callable


def is_tree(value: object) -> bool:
    """Return whether a value is an array, or a container that may hold arrays."""
    return isinstance(value, Mapping | list | tuple) or is_dataclass(value) or _is_array(value)


def named_leaves(tree: Any) -> dict[str, Any]:
    """Return the arrays of a tree by names such as ``layers.0.kernel``."""
    leaves: dict[str, Any] = {}

    def collect(name: str, leaf: Any) -> Any:
        if name in leaves:
            raise TaskRefusedError(f"the model has two arrays named {name!r}")
        leaves[name] = leaf
        return leaf

    map_leaves(collect, tree)
    return leaves


def map_leaves(function: Callable[[str, Any], Any], tree: Any, path: tuple[str, ...] = ()) -> Any:
    """Return a tree of the same kinds, with ``function(name, array)`` in place of each array.

    Raise `TaskRefusedError` for a leaf that may be a weight, but cannot be sent.
    """
    name = ".".join(path) or "model"
    if _is_array(tree):
        return function(name, tree)
    if isinstance(tree, dict | list):
        return _map_items(function, tree, path)
    if hasattr(type(tree), "_asdict"):  # a named tuple
        return type(tree)(**_map_items(function, tree._asdict(), path))
    if isinstance(tree, tuple):
        return tuple(_map_items(function, list(tree), path))

    # A tensor of PyTorch and a float would silently stay at the worker.
    if isinstance(tree, float) or hasattr(type(tree), "backward"):
        raise TaskRefusedError(
            f"the model's {name!r} is not a numpy array; pass a torch.nn.Module itself, or a tree "
            "of arrays"
        )
    # An object with a dtype that is no array is a box around one, such as a variable of Flax.
    if is_tree(tree) or hasattr(tree, "dtype"):
        return _map_attributes(function, tree, path)
    # A setting, such as a name, a size or an activation function.
    return tree


def _map_items(function: Callable[[str, Any], Any], container: Any, path: tuple[str, ...]) -> Any:
    result = copy(container)
    keys = container if isinstance(container, dict) else range(len(container))
    for key in keys:
        result[key] = map_leaves(function, container[key], (*path, str(key)))
    return result


def _map_attributes(function: Callable[[str, Any], Any], node: Any, path: tuple[str, ...]) -> Any:
    """Map a node that keeps its children in attributes, even if it is frozen."""
    # With slots, the state is a pair: the instance's dict, and the slots.
    state: Any = object.__getstate__(node)
    parts = state if isinstance(state, tuple) else [state]
    result = object.__new__(type(node))
    for attributes in filter(None, parts):
        for name, child in attributes.items():
            # The names of private attributes are a library's internals, and may change.
            child_path = path if name.startswith("_") else (*path, name)
            object.__setattr__(result, name, map_leaves(function, child, child_path))
    return result


def _is_array(value: object) -> bool:
    return isinstance(value, np.ndarray | np.generic) or hasattr(type(value), "__array_namespace__")
