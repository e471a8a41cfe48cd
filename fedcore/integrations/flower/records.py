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
APP_LOSS = "app_loss"
"""Name for a metric that the app calls ``loss``, where that name is taken."""
_LIST_ITEM = re.compile(r"(.+)\[([0-9]{1,3})\]")
_TREE = "tree"
_LENGTH_BYTES = 8
_NUMPY = "numpy.ndarray"
_DTYPES = {dtype.name for dtype in CODES if dtype.kind in "biuf"}
_RECORD_CLASSES = {"arrays": ArrayRecord, "metrics": MetricRecord, "config": ConfigRecord}


def to_weights(record: ArrayRecord) -> Weights:
    """Return the arrays of a record.

    An array that does not consist of numbers becomes its bytes, as uint8. One without data is left
    out.
    """
    weights = {}
    for name, array in record.items():
        if array.data:
            decoded = _from_flower_array(array)
            weights[name] = _as_bytes(array.data) if decoded is None else decoded
    return weights


def to_record(weights: Weights) -> ArrayRecord:
    """Return a record with these arrays."""
    return ArrayRecord(
        {name: _to_flower_array(np.asarray(array)) for name, array in weights.items()}
    )


# Flower keeps an array in numpy's file format. For a small model, writing and parsing its header
# takes longer than all the rest, so headers are cached and compared as bytes.


@lru_cache(maxsize=4096)
def _header(dtype: str, shape: tuple[int, ...]) -> bytes:
    header = io.BytesIO()
    np.lib.format.write_array_header_1_0(
        header, {"descr": np.dtype(dtype).str, "fortran_order": False, "shape": shape}
    )
    return header.getvalue()


def _to_flower_array(array: NDArray[Any]) -> Array:
    dtype = array.dtype.name
    data = _header(dtype, array.shape) + array.tobytes()
    return Array(dtype, array.shape, _NUMPY, data)


def _from_flower_array(array: Array) -> NDArray[Any] | None:
    """Return Flower's array as numpy's, or None if it is not an array of numbers."""
    with suppress(TypeError, ValueError, EOFError):
        # If the data has the header that `_to_flower_array` writes, view it without a copy.
        # Otherwise, let Flower decode it.
        if array.stype == _NUMPY and array.dtype in _DTYPES:
            header = _header(array.dtype, array.shape)
            if array.data.startswith(header):
                values = np.frombuffer(array.data, array.dtype, offset=len(header))
                return values.reshape(array.shape)
        decoded: NDArray[Any] = array.numpy()
        if decoded.dtype in CODES:
            return decoded
    return None


def _as_bytes(data: bytes) -> NDArray[np.uint8]:
    return np.frombuffer(data, np.uint8)


class RecordPacker:
    """Describes records as JSON values, and collects their binary data in `blobs`.

    Equal data is stored once. A record becomes ``[name, kind, values]``. Numbers, strings and lists
    among its values stay as they are, and the others become dicts:

    - ``{"blob": NAME}``: the bytes of a blob
    - ``{"model": NAME}``: the bytes of an array of the receiver's model
    - ``{"dtype", "shape", "stype", "data"}``: an array, whose data is one of the above
    - ``{"array": NAME}``: an array of the receiver's model, whatever its values are

    Parameters
    ----------
    model : ArrayRecord, optional
        Arrays that the receiver has anyway, so that they need no blob.
    """

    def __init__(self, model: ArrayRecord | None = None) -> None:
        self.blobs: Weights = {}
        self._reference_by_data: dict[bytes, dict[str, str]] = {}
        """What stands for the data that the receiver has or will get."""
        for name, array in (model or {}).items():
            if _from_flower_array(array) is not None:
                self._reference_by_data[array.data] = {"model": name}

    def pack(self, content: RecordDict, *, by_name: bool = False) -> list[Any]:
        """Return the description of some records, in their order.

        ``by_name`` replaces each array with the receiver's of that name.
        """
        packed = []
        for name, record in content.items():
            kind = next(kind for kind, base in _RECORD_CLASSES.items() if isinstance(record, base))
            if by_name and kind == "arrays":
                values = {key: {"array": key} for key in record}
            else:
                values = {key: self._pack_value(value) for key, value in record.items()}
            packed.append([name, kind, values])
        return packed

    def _pack_value(self, value: Any) -> Any:
        """Return the JSON form of a value, and add a blob for bytes that the receiver lacks."""
        if isinstance(value, Array):
            return {
                "dtype": value.dtype,
                "shape": list(value.shape),
                "stype": value.stype,
                "data": self._pack_value(value.data),
            }
        if isinstance(value, bytes):
            if value not in self._reference_by_data:
                blob_name = str(len(self.blobs))
                self.blobs[blob_name] = _as_bytes(value)
                self._reference_by_data[value] = {"blob": blob_name}
            return self._reference_by_data[value]
        if isinstance(value, list):
            return [self._pack_value(item) for item in value]
        return value


def unpack_records(packed: list[Any], blobs: Weights, model: Weights) -> RecordDict:
    """Return the records that a `RecordPacker` has described.

    ``blobs`` has the packer's uint8 arrays, and ``model`` the receiver's arrays.
    """

    def unpack(value: Any) -> Any:
        """Return the value that a description stands for; `RecordPacker` lists the forms."""
        if isinstance(value, list):
            return [unpack(item) for item in value]
        if not isinstance(value, dict):
            return value
        if "array" in value:
            return _to_flower_array(model[value["array"]])
        if "data" in value:
            data = unpack(value["data"])
            return Array(value["dtype"], tuple(value["shape"]), value["stype"], data)
        if "blob" in value:
            return blobs[value["blob"]].tobytes()
        # The remaining form is {"model": NAME}: only the bytes of an array of the model.
        return _to_flower_array(model[value["model"]]).data

    records = {}
    for name, kind, values in packed:
        record_class = _RECORD_CLASSES[kind]
        records[name] = record_class({key: unpack(value) for key, value in values.items()})
    return RecordDict(records)


def encode_packed(tree: Any, blobs: Weights) -> NDArray[np.uint8]:
    """Return JSON values and their blobs as a safetensors file: uint8 of shape (bytes,)."""
    text = _as_bytes(json.dumps(tree).encode())
    file = WeightsFile.encode({**blobs, _TREE: text})
    return np.frombuffer(file.body, np.uint8)


def decode_packed(encoded: NDArray[np.uint8]) -> tuple[Any, Weights]:
    """Undo `encode_packed`, given its uint8 array of shape (bytes,)."""
    blobs = WeightsFile(bytearray(encoded.tobytes())).tensors()
    return json.loads(blobs[_TREE].tobytes()), blobs


def frame_reply(encoded: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Put the length in front of a node's reply, both uint8 of shape (bytes,).

    The coordinator concatenates the replies of all nodes.
    """
    length = _as_bytes(encoded.size.to_bytes(_LENGTH_BYTES, "little"))
    return np.concatenate([length, encoded])


def split_first_reply(framed: NDArray[np.uint8]) -> tuple[NDArray[np.uint8], NDArray[np.uint8]]:
    """Return the first of some framed replies, and the rest. All are uint8 of shape (bytes,)."""
    length = int.from_bytes(framed[:_LENGTH_BYTES].tobytes(), "little")
    end = _LENGTH_BYTES + length
    return framed[_LENGTH_BYTES:end], framed[end:]


def flatten_metrics(metrics: Mapping[str, Any] | None, prefix: str = "") -> dict[str, Any]:
    """Return metrics with an entry ``name[0]``, ``name[1]`` and so on for each item of a list."""
    flat: dict[str, Any] = {}
    for name, value in (metrics or {}).items():
        if isinstance(value, list):
            for position, item in enumerate(value):
                flat[f"{prefix}{name}[{position}]"] = item
        else:
            flat[prefix + name] = value
    return flat


def report_training(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Return training metrics as FedCore names them.

    FedCore puts ``train_`` in front of each, so the app's ``train_loss`` becomes ``loss``. If the
    app has ``loss`` itself, a copy under `APP_LOSS` tells `restore_training` not to rename it.
    """
    reported = flatten_metrics(metrics)
    if "loss" in reported:
        reported[APP_LOSS] = reported["loss"]
    elif "train_loss" in reported:
        reported["loss"] = reported.pop("train_loss")
    return reported


def restore_training(reported: Mapping[str, float]) -> dict[str, float]:
    """Undo the renaming of `report_training`."""
    if APP_LOSS in reported:
        return {name: value for name, value in reported.items() if name != APP_LOSS}
    return {"train_loss" if name == "loss" else name: value for name, value in reported.items()}


def nest_metrics(flat: Mapping[str, float]) -> dict[str, Any]:
    """Undo `flatten_metrics`.

    An item that was withheld becomes NaN, so that the following ones keep their positions.
    """
    nested: dict[str, Any] = {}
    lists: dict[str, dict[int, float]] = {}
    for name, value in flat.items():
        if match := _LIST_ITEM.fullmatch(name):
            list_name, position = match.groups()
            lists.setdefault(list_name, {})[int(position)] = value
        else:
            nested[name] = value
    for name, items in lists.items():
        nested[name] = [items.get(position, math.nan) for position in range(max(items) + 1)]
    return nested


def numeric_metrics(metrics: object, prefix: str = "") -> dict[str, float]:
    """Return the numbers among some metrics, flattened. Anything but a mapping has none."""
    if not isinstance(metrics, Mapping):
        return {}
    return {
        name: float(value)
        for name, value in flatten_metrics(metrics, prefix).items()
        if isinstance(value, int | float | np.number)
    }
