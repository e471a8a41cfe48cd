"""Store a strategy's state as a safetensors file: its arrays as tensors, and everything else as JSON in one more tensor."""

from __future__ import annotations

import json
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.aggregation.tensors.dtypes import DTYPES
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.strategy.errors import StrategyMistakeError

if TYPE_CHECKING:
    from fedcore.tasks.task import Weights

_TREE = "tree"
_DTYPES = {dtype.numpy for code, dtype in DTYPES.items() if code != "BF16"}


def encode_state(state: Any, model: Weights) -> WeightsFile:
    """Return the file of a state. Arrays of any shape and dtype that are in ``model``, which is stored anyway, are only referred to.

    Raises
    ------
    StrategyMistakeError
        The state has something that cannot be stored.
    """
    shared = {id(array): name for name, array in model.items()}
    arrays: Weights = {}

    try:
        tree = json.dumps(_encode(shared, arrays, state, "state"))
    except RecursionError:
        raise StrategyMistakeError("state contains itself, or is nested too deeply") from None
    # Unlike trained tensors, statistics may be infinite.
    return WeightsFile.encode({**arrays, _TREE: np.frombuffer(tree.encode(), np.uint8)}, dict.fromkeys(arrays, "statistic"))


def decode_state(file: WeightsFile, model: Weights) -> Any:
    """Return the state in a file. Its arrays have the shapes and dtypes that were stored, and share memory with the file and ``model``."""
    arrays = file.tensors()

    return _decode(arrays, model, json.loads(arrays[_TREE].tobytes()))


# These are not closures, whose reference cycles would keep the memory of a large model from being reused.


def _encode(shared: dict[int, str], arrays: Weights, value: Any, path: str) -> Any:
    encode = partial(_encode, shared, arrays)
    if isinstance(value, np.ndarray | np.generic) and not isinstance(value, str):
        if id(value) in shared:
            return {"model": shared.pop(id(value))}  # only once, so that no two arrays of the state share memory
        if value.dtype not in _DTYPES:
            raise StrategyMistakeError(f"{path} has the dtype {value.dtype}, which cannot be stored; use a list, or an array of numbers")
        arrays[name := str(len(arrays))] = np.asarray(value)
        return {"array" if isinstance(value, np.ndarray) else "scalar": name}
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, dict):
        return {"dict": [[encode(key, f"a key of {path}"), encode(item, f"{path}[{key!r}]")] for key, item in value.items()]}
    if type(value) in {list, tuple}:
        return {type(value).__name__: [encode(item, f"{path}[{index}]") for index, item in enumerate(value)]}
    advice = "use dicts, lists and tuples of numpy arrays, numbers, strings and None"
    raise StrategyMistakeError(f"{path} is a {type(value).__name__}, which cannot be stored; {advice}")


def _decode(arrays: Weights, model: Weights, node: Any) -> Any:
    decode = partial(_decode, arrays, model)
    if not isinstance(node, dict):
        return node
    [(kind, content)] = node.items()
    if kind in {"array", "scalar", "model"}:
        return model[content] if kind == "model" else arrays[content] if kind == "array" else arrays[content][()]
    if kind == "dict":
        return {decode(key): decode(item) for key, item in content}
    return (list if kind == "list" else tuple)(map(decode, content))
