"""Store a strategy's state as a safetensors file.

Its arrays become tensors. Everything else becomes a JSON tree in one more tensor. In that tree,
None, numbers and strings stand for themselves, and any other value is ``{KIND: CONTENT}``:

- ``array`` and ``scalar``: the name of a tensor in the file
- ``model``: the name of a tensor in the global model
- ``list`` and ``tuple``: the items
- ``dict``: pairs of key and value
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

_TREE = "tree"
"""Name of the tensor with the state's JSON tree."""
_ORIGINAL = "original"
"""Name of the tensor with the tree from before ``request``, if that has modified the state. The
tree is null if the earlier state is lost."""
_DTYPES = {dtype.numpy for code, dtype in DTYPES.items() if code != "BF16"}


class StateBeforeRequest:
    """A state as it was before ``request``, which may modify it.

    Arrays are not copied, so a change to one can only be detected.
    """

    def __init__(self, state: Any) -> None:
        self.state: Any = None
        self._checksum = b""
        with suppress(RecursionError):  # `encode_state` reports it
            copy = _copy_containers(state)
            self._checksum = _checksum(state)
            self.state = copy

    def matches(self, state: Any) -> bool:
        """Return whether a state has the values that the snapshot had when it was taken."""
        return _checksum(state) == self._checksum


def encode_state(
    state: Any, model: Weights, snapshot: StateBeforeRequest | None = None
) -> WeightsFile:
    """Return the file of a state.

    Arrays that are in ``model``, which is stored anyway, are only referred to.

    If the state differs from ``snapshot``, that is stored too, for `decode_original_state`.

    Raises
    ------
    StrategyMistakeError
        The state has something that cannot be stored.
    """
    model_names = {id(array): name for name, array in model.items()}
    arrays: Weights = {}
    try:
        # `_encode` adds to ``arrays``, and removes the entries of ``model_names`` that it uses.
        # Pass a copy of those, because the original state needs them too.
        trees = {_TREE: _encode(dict(model_names), arrays, state, "state")}
        if snapshot is not None and not snapshot.matches(state):
            trees[_ORIGINAL] = _encode_original(model_names, arrays, snapshot)
        texts = {
            name: np.frombuffer(json.dumps(tree).encode(), np.uint8) for name, tree in trees.items()
        }
    except RecursionError:
        raise StrategyMistakeError("state contains itself, or is nested too deeply") from None
    # Unlike trained tensors, statistics may be infinite.
    return WeightsFile.encode(arrays | texts, dict.fromkeys(arrays, "statistic"))


def decode_state(file: WeightsFile, model: Weights) -> Any:
    """Return the state in a file.

    Its arrays share memory with the file and ``model``.
    """
    arrays = file.tensors()
    return _decode(arrays, model, json.loads(arrays[_TREE].tobytes()))


def decode_original_state(file: WeightsFile, model: Weights) -> Any:
    """Return the state as it was before ``request``.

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
    """Copy nested dicts, lists and tuples, but not the arrays in them."""
    if isinstance(value, dict):
        return {key: _copy_containers(item) for key, item in value.items()}
    if type(value) in {list, tuple}:
        return type(value)(map(_copy_containers, value))
    return value


def _checksum(value: Any) -> bytes:
    if isinstance(value, np.ndarray) and value.dtype in _DTYPES:
        digest = xxhash.xxh3_128_digest(np.ascontiguousarray(value).data)
        return digest + repr((value.dtype.str, value.shape)).encode()
    if isinstance(value, dict):
        return b"dict" + _checksum([*value.keys(), *value.values()])
    if type(value) in {list, tuple}:
        return xxhash.xxh3_128_digest(b",".join(map(_checksum, value)))
    return repr(value).encode()


def _encode_original(
    model_names: dict[int, str], arrays: Weights, snapshot: StateBeforeRequest
) -> Any:
    """Return the JSON tree of the state from before ``request``, or None if that state is lost."""
    # The snapshot shares its arrays with the state, so ``request`` may have changed them too.
    if not snapshot.matches(snapshot.state):
        return None
    try:
        return _encode(model_names, arrays, snapshot.state, "state")
    except StrategyMistakeError:
        return None


def _encode(model_names: dict[int, str], arrays: Weights, value: Any, path: str) -> Any:
    """Return the JSON tree of a value, and add the value's arrays to ``arrays``.

    ``model_names`` has the names of the model's arrays by their ``id``. ``path`` says where the
    value is in the state, for errors.
    """
    encode = partial(_encode, model_names, arrays)
    # A numpy string is a numpy scalar too, but is stored below like any other string.
    if isinstance(value, np.ndarray | np.generic) and not isinstance(value, str):
        if id(value) in model_names:
            # Remove the name, so that a second occurrence of this array is stored as a copy. No two
            # arrays of the decoded state may share memory.
            return {"model": model_names.pop(id(value))}
        if value.dtype not in _DTYPES:
            raise StrategyMistakeError(
                f"{path} has the dtype {value.dtype}, which cannot be stored; use a list, or an "
                "array of numbers"
            )
        name = str(len(arrays))
        arrays[name] = np.asarray(value)
        kind = "array" if isinstance(value, np.ndarray) else "scalar"
        return {kind: name}
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, dict):
        pairs = [
            [encode(key, f"a key of {path}"), encode(item, f"{path}[{key!r}]")]
            for key, item in value.items()
        ]
        return {"dict": pairs}
    if type(value) in {list, tuple}:
        items = [encode(item, f"{path}[{index}]") for index, item in enumerate(value)]
        return {type(value).__name__: items}
    raise StrategyMistakeError(
        f"{path} is a {type(value).__name__}, which cannot be stored; use dicts, lists and tuples "
        "of numpy arrays, numbers, strings and None"
    )


def _decode(arrays: Weights, model: Weights, node: Any) -> Any:
    """Return the value that a JSON tree from `_encode` stands for."""
    if not isinstance(node, dict):
        return node
    decode = partial(_decode, arrays, model)
    [(kind, content)] = node.items()
    match kind:
        case "model":
            return model[content]
        case "array":
            return arrays[content]
        case "scalar":
            return arrays[content][()]  # numpy's scalar, instead of an array without axes
        case "dict":
            return {decode(key): decode(item) for key, item in content}
        case "list":
            return list(map(decode, content))
        case _:
            return tuple(map(decode, content))
