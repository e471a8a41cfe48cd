"""Convert between Flower's records and FedCore's arrays, metrics and files."""

from __future__ import annotations

import io
import json
import math
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from fedcore.aggregation.tensors.dtypes import CODES
from fedcore.aggregation.tensors.weights_file import WeightsFile

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedcore.tasks.task import Weights

EVALUATION_PREFIX = "eval."
"""Prefix of a node's evaluation metrics, which are reported in the same way as those of its
training."""
OWN_LOSS = "app_loss"
"""Name for a metric that the app calls ``loss``, where that name is taken."""
_LIST_ITEM = re.compile(r"(.+)\[([0-9]{1,3})\]")
_TREE = "tree"
_NUMPY = "numpy.ndarray"
_DTYPES = {dtype.name for dtype in CODES if dtype.kind in "biuf"}
_KINDS = {"arrays": ArrayRecord, "metrics": MetricRecord, "config": ConfigRecord}


def to_weights(record: ArrayRecord) -> Weights:
    """Return the arrays of a record with their shapes and dtypes.

    One that is no array of numbers becomes its bytes, as uint8.
    """
    return {
        name: _as_bytes(array.data) if (decoded := _decode(array)) is None else decoded
        for name, array in record.items()
        if array.data
    }


def to_record(weights: Weights) -> ArrayRecord:
    """Return a record with these arrays, of any shape and dtype."""
    return ArrayRecord({name: _encode(np.asarray(array)) for name, array in weights.items()})


# Flower keeps an array in numpy's file format. For a small model, writing and parsing its header
# takes longer than all the rest.


@lru_cache(maxsize=4096)
def _header(dtype: str, shape: tuple[int, ...]) -> bytes:
    header = io.BytesIO()
    np.lib.format.write_array_header_1_0(
        header, {"descr": np.dtype(dtype).str, "fortran_order": False, "shape": shape}
    )
    return header.getvalue()


def _encode(array: NDArray[Any]) -> Array:
    return Array(
        dtype := array.dtype.name,
        array.shape,
        _NUMPY,
        _header(dtype, array.shape) + array.tobytes(),
    )


def _decode(array: Array) -> NDArray[Any] | None:
    with suppress(TypeError, ValueError, EOFError):
        if (
            array.stype == _NUMPY
            and array.dtype in _DTYPES
            and array.data.startswith(header := _header(array.dtype, array.shape))
        ):
            return np.frombuffer(array.data, array.dtype, offset=len(header)).reshape(array.shape)
        decoded: NDArray[Any] = array.numpy()
        return decoded if decoded.dtype in CODES else None
    return None


def _as_bytes(data: bytes) -> NDArray[np.uint8]:
    return np.frombuffer(data, np.uint8)


class RecordPacker:
    """Describes records as JSON values, and collects their binary data in `blobs`.

    Equal data is stored once.

    Parameters
    ----------
    model : ArrayRecord, optional
        Arrays that the receiver has anyway, so that they need no blob.
    """

    def __init__(self, model: ArrayRecord | None = None) -> None:
        self.blobs: Weights = {}
        self._known = {
            array.data: {"model": name}
            for name, array in (model or {}).items()
            if _decode(array) is not None
        }

    def pack(self, content: RecordDict, *, by_name: bool = False) -> list[Any]:
        """Return the description of some records, in their order.

        ``by_name`` replaces each array with the receiver's of that name.
        """
        packed = []
        for name, record in content.items():
            kind = next(kind for kind, base in _KINDS.items() if isinstance(record, base))
            is_named = by_name and kind == "arrays"
            packed.append(
                [
                    name,
                    kind,
                    {
                        key: {"array": key} if is_named else self._pack(value)
                        for key, value in record.items()
                    },
                ]
            )
        return packed

    def _pack(self, value: Any) -> Any:
        if isinstance(value, Array):
            return {
                "dtype": value.dtype,
                "shape": list(value.shape),
                "stype": value.stype,
                "data": self._pack(value.data),
            }
        if isinstance(value, bytes):
            if value not in self._known:
                self._known[value] = {"blob": str(len(self.blobs))}
                self.blobs[str(len(self.blobs))] = _as_bytes(value)
            return self._known[value]
        return [self._pack(item) for item in value] if isinstance(value, list) else value


def unpack_records(packed: list[Any], blobs: Weights, model: Weights) -> RecordDict:
    """Return the records that a `RecordPacker` has described, given its uint8 blobs and the model's
    arrays of any shape.
    """

    def unpack(value: Any) -> Any:
        if not isinstance(value, dict):
            return [unpack(item) for item in value] if isinstance(value, list) else value
        if "array" in value:
            return _encode(model[value["array"]])
        if "data" in value:
            return Array(
                value["dtype"], tuple(value["shape"]), value["stype"], unpack(value["data"])
            )
        return (
            blobs[value["blob"]].tobytes()
            if "blob" in value
            else _encode(model[value["model"]]).data
        )

    return RecordDict(
        {
            name: _KINDS[kind]({key: unpack(value) for key, value in items.items()})
            for name, kind, items in packed
        }
    )


def encode_packed(tree: Any, blobs: Weights) -> NDArray[np.uint8]:
    """Return JSON values and their blobs as one uint8 array of shape (bytes,), which holds a
    safetensors file.
    """
    return np.frombuffer(
        WeightsFile.encode({**blobs, _TREE: _as_bytes(json.dumps(tree).encode())}).body, np.uint8
    )


def decode_packed(encoded: NDArray[np.uint8]) -> tuple[Any, Weights]:
    """Return the JSON values and the blobs in a uint8 array of shape (bytes,)
    from `encode_packed`.
    """
    blobs = WeightsFile(bytearray(encoded.tobytes())).tensors()
    return json.loads(blobs[_TREE].tobytes()), blobs


def flatten_metrics(metrics: Mapping[str, Any] | None, prefix: str = "") -> dict[str, Any]:
    """Return metrics with an entry ``name[0]``, ``name[1]`` and so on for each item of a list."""
    flat: dict[str, Any] = {}
    for name, value in (metrics or {}).items():
        is_list = isinstance(value, list)
        flat |= (
            {f"{prefix}{name}[{position}]": item for position, item in enumerate(value)}
            if is_list
            else {prefix + name: value}
        )
    return flat


def report_training(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Return training metrics as FedCore names them: it puts ``train_`` in front of each, so the
    app's ``train_loss`` becomes ``loss``.
    """
    reported = flatten_metrics(metrics)
    if "loss" in reported:
        reported[OWN_LOSS] = reported["loss"]
    elif "train_loss" in reported:
        reported["loss"] = reported.pop("train_loss")
    return reported


def restore_training(reported: Mapping[str, float]) -> dict[str, float]:
    """Undo the renaming of `report_training`."""
    if OWN_LOSS in reported:
        return {name: value for name, value in reported.items() if name != OWN_LOSS}
    return {"train_loss" if name == "loss" else name: value for name, value in reported.items()}


def nest_metrics(flat: Mapping[str, float]) -> dict[str, Any]:
    """Undo `flatten_metrics`.

    An item that was withheld becomes NaN, so that the following ones keep their positions.
    """
    scalars: dict[str, Any] = {}
    lists: dict[str, dict[int, float]] = {}
    for name, value in flat.items():
        if item := _LIST_ITEM.fullmatch(name):
            lists.setdefault(item[1], {})[int(item[2])] = value
        else:
            scalars[name] = value
    return scalars | {
        name: [items.get(position, math.nan) for position in range(max(items) + 1)]
        for name, items in lists.items()
    }


def numbers(metrics: object, prefix: str = "") -> dict[str, float]:
    """Return the numbers among some metrics."""
    flat = flatten_metrics(metrics if isinstance(metrics, Mapping) else None, prefix)
    return {
        name: float(value)
        for name, value in flat.items()
        if isinstance(value, int | float | np.number)
    }
