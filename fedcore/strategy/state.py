"""Store a strategy's state as a safetensors file: its arrays as tensors, and everything else as
JSON in one more tensor.
"""

from __future__ import annotations

import json
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import xxhash

from fedcore.aggregation.tensors.dtypes import DTYPES
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.strategy.errors import StrategyError, StrategyMistakeError

if TYPE_CHECKING:
    from fedcore.tasks.task import Weights

_TREE, _ORIGINAL = "tree", "original"
"""Tensors with the state's JSON, and with that from before ``request`` if the two differ. The
second is null if that state is lost."""
_DTYPES = {dtype.numpy for code, dtype in DTYPES.items() if code != "BF16"}


class StateSnapshot:
    """A state as it was before ``request``, which may modify it.

    Arrays are not copied, so a change to one can only be detected.
    """

    def __init__(self, state: Any) -> None:
        self.state, self._checksum = None, b""
        with suppress(RecursionError):  # `encode_state` reports it
            self.state, self._checksum = _copy_containers(state), _checksum(state)

    def matches(self, state: Any) -> bool:
        """Return whether a state has the values that the snapshot had when it was taken."""
        return _checksum(state) == self._checksum


def encode_state(state: Any, model: Weights, snapshot: StateSnapshot | None = None) -> WeightsFile:
    """Return the file of a state.

    Arrays of any shape and dtype that are in ``model``, which is stored anyway, are only referred
    to.

    If the state differs from ``snapshot``, that is stored too, for `decode_original_state`.

    Raises
    ------
    StrategyMistakeError
        The state has something that cannot be stored.
    """
    shared = {id(array): name for name, array in model.items()}
    arrays: Weights = {}

    try:
        trees = {_TREE: _encode(dict(shared), arrays, state, "state")}
        if snapshot is not None and not snapshot.matches(state):
            trees[_ORIGINAL] = None
            with suppress(StrategyMistakeError):
                if snapshot.matches(snapshot.state):
                    trees[_ORIGINAL] = _encode(shared, arrays, snapshot.state, "state")
        texts = {
            name: np.frombuffer(json.dumps(tree).encode(), np.uint8) for name, tree in trees.items()
        }
    except RecursionError:
        raise StrategyMistakeError("state contains itself, or is nested too deeply") from None
    # Unlike trained tensors, statistics may be infinite.
    return WeightsFile.encode(arrays | texts, dict.fromkeys(arrays, "statistic"))


def decode_state(file: WeightsFile, model: Weights) -> Any:
    """Return the state in a file.

    Its arrays have the shapes and dtypes that were stored, and share memory with the file and
    ``model``.
    """
    arrays = file.tensors()

    return _decode(arrays, model, json.loads(arrays[_TREE].tobytes()))


def decode_original_state(file: WeightsFile, model: Weights) -> Any:
    """Return the state as it was before ``request``.

    Its arrays have the stored shapes and dtypes, as with `decode_state`.

    Raises
    ------
    StrategyError
        ``request`` has modified the state in place.
    """
    arrays = file.tensors()
    tree = json.loads(arrays.get(_ORIGINAL, arrays[_TREE]).tobytes())
    if tree is None:
        raise StrategyError(
            "the code has changed, but the next request cannot be made again, because the "
            "previous request() modified the state in place; continue with the previous code, or "
            "start a new run"
        )
    return _decode(arrays, model, tree)


# These are not closures, whose reference cycles would keep the memory of a large model from being
# reused.


def _copy_containers(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _copy_containers(item) for key, item in value.items()}
    return type(value)(map(_copy_containers, value)) if type(value) in {list, tuple} else value


def _checksum(value: Any) -> bytes:
    if isinstance(value, np.ndarray) and value.dtype in _DTYPES:
        return (
            xxhash.xxh3_128_digest(np.ascontiguousarray(value).data)
            + repr((value.dtype.str, value.shape)).encode()
        )
    if isinstance(value, dict):
        return b"dict" + _checksum([*value, *value.values()])
    if type(value) in {list, tuple}:
        return xxhash.xxh3_128_digest(b",".join(map(_checksum, value)))
    return repr(value).encode()


def _encode(shared: dict[int, str], arrays: Weights, value: Any, path: str) -> Any:
    encode = partial(_encode, shared, arrays)
    if isinstance(value, np.ndarray | np.generic) and not isinstance(value, str):
        if id(value) in shared:
            # Only once, so that no two arrays of the state share memory.
            return {"model": shared.pop(id(value))}
        if value.dtype not in _DTYPES:
            raise StrategyMistakeError(
                f"{path} has the dtype {value.dtype}, which cannot be stored; use a list, or an "
                "array of numbers"
            )
        arrays[name := str(len(arrays))] = np.asarray(value)
        return {"array" if isinstance(value, np.ndarray) else "scalar": name}
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, dict):
        return {
            "dict": [
                [encode(key, f"a key of {path}"), encode(item, f"{path}[{key!r}]")]
                for key, item in value.items()
            ]
        }
    if type(value) in {list, tuple}:
        return {
            type(value).__name__: [
                encode(item, f"{path}[{index}]") for index, item in enumerate(value)
            ]
        }
    advice = "use dicts, lists and tuples of numpy arrays, numbers, strings and None"
    raise StrategyMistakeError(
        f"{path} is a {type(value).__name__}, which cannot be stored; {advice}"
    )


def _decode(arrays: Weights, model: Weights, node: Any) -> Any:
    decode = partial(_decode, arrays, model)
    if not isinstance(node, dict):
        return node
    [(kind, content)] = node.items()
    if kind in {"array", "scalar", "model"}:
        return (
            model[content]
            if kind == "model"
            else arrays[content]
            if kind == "array"
            else arrays[content][()]
        )
    if kind == "dict":
        return {decode(key): decode(item) for key, item in content}
    return (list if kind == "list" else tuple)(map(decode, content))
