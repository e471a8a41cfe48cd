"""The headers of safetensors files, which a worker uploads as the initial weights."""

from __future__ import annotations

import json
import os

from fedcore.aggregation.tensors import safetensors_header as header
from fedcore.aggregation.tensors import validation
from fedcore.coordinator.input_files import open_initial
from fedcore.coordinator.start_model import receiver
from fedcore.protocol import lineage, sums
from fedcore.protocol.messages import INLINE_LIMIT_BYTES, MAX_MODEL_BYTES, Base

from .calls import coordinator_case
from .cases import WRITTEN_BYTES, Case, FunctionCall, Limit, Repeated, call_with_size, read_size

_ENTRY = b'{"dtype":"F32","shape":[1],"data_offsets":[0,4]}'
_HEADER_TOO_LARGE = "more than 16777216 bytes"
_ENTRY_TOO_LARGE = "has more than 8192 bytes"
_FULL_BYTES = 15 * 2**20


def _as_file(text):
    """Return a file with this header and one value.

    A huge one is cut off, because the coordinator would first check that its disk has room.
    """
    prefix = text.size_bytes.to_bytes(header.PREFIX_BYTES, "little")
    times = min(text.times, WRITTEN_BYTES // max(len(text.unit), 1))
    return text._replace(head=prefix + text.head, times=times, tail=text.tail + bytes(4))


def _padded(size):
    return _as_file(Repeated.of_size(size - header.PREFIX_BYTES, b'{"w":%s}' % _ENTRY, b" "))


SMALLEST_MODEL = _padded(0)
_MODEL_HEADER_BYTES = len(SMALLEST_MODEL.head)


def _upload(server, text):
    return server.upload(server.register(), _as_file(text))


def _long_header(server, size):
    return server.upload(server.register(), _padded(size))


def _long_entry(server, size):
    if size < len(_ENTRY):
        return _long_header(server, 0)
    return _upload(server, Repeated(b'{"w":{"shape":[', b"[],", size // 3, b"[]]}}"))


def _shape(server, sizes):
    return _upload(
        server,
        sizes._replace(
            head=b'{"w":{"dtype":"F32","data_offsets":[0,4],"shape":[' + sizes.head, tail=b"]}}"
        ),
    )


def _many_axes(server, axes):
    return _shape(server, Repeated(b"1", b",1", axes - 1))


def _long_axis(server, length):
    return _shape(server, Repeated(b"%d" % length, b"", 0))


def _much_metadata(server, entries):
    distinct = min(entries, 1_200_000)  # they fill a header, so any further ones are not read
    listed = json.dumps(dict.fromkeys(map(str, range(distinct)), ""), separators=(",", ":"))
    head = b'{"w":%s,"__metadata__":%s' % (_ENTRY, listed.encode()[:-1])
    return _upload(server, Repeated(head, b',"":""', entries - distinct, b"}}"))


def _long_update_header(server, excess):
    session = server.initialize(SMALLEST_MODEL)
    return server.upload(session, _padded(2 * _MODEL_HEADER_BYTES + excess))


def _open_start_file(folder):
    start = open_initial(folder / "start.safetensors", folder / "spool")
    os.close(start.file.descriptor)
    lineage.Lineage.of_start_file(start.checked.layout.lineage)


def _in_start_file(key, make_text):
    """Return the ``prepare`` of a start file with an entry in ``__metadata__``."""

    def prepare(folder, size):
        head, unit, times, tail = make_text(size)
        head, unit, tail = (part.replace(b'"', b'\\"') for part in (head, unit, tail))
        opening = b'{"w":%s,"__metadata__":{"%s":"' % (_ENTRY, key)
        _as_file(Repeated(opening + head, unit, times, tail + b'"}}')).write(
            folder / "start.safetensors"
        )
        return FunctionCall(_open_start_file)

    return prepare


def _totals_with(unit):
    """Return the ``prepare`` of totals in which an unknown member is a long list."""
    head = b'[{"layout":{"name":"a","parts":[{"shape":[]}]},"values":[1],"workers":[],"other":['
    return _in_start_file(
        b"fedcore.totals", lambda size: Repeated(head, unit + b",", size, unit + b"]}]")
    )


def _long_lineage(chars):
    head = b'{"runs":0,"complete":true,"spent":[],"other":['
    return Repeated(head, b"[0],", max(-(-(chars - len(head)) // 4), 0), b"0]}")


def _large_model_in_response(server, size):
    values = -(-size // 4)
    text = b'{"w":{"dtype":"F32","shape":[%d],"data_offsets":[0,%d]}}' % (values, 4 * values)
    prefix = len(text).to_bytes(header.PREFIX_BYTES, "little")
    session = server.initialize(Repeated(prefix + text, bytes(4), values))
    version = server.await_order(session)["base"]["version"]
    answer = server.call("fedcore.weights", session, version)
    return answer if isinstance(answer, str) else ""


def _read_order(folder):
    Base.model_validate({"id": "a", "version": 1, "href": "/", "bytes": str(read_size(folder))})


LIMITS = {
    "The header of a safetensors file": Limit(
        header.MAX_HEADER_BYTES, (coordinator_case("spaces", _long_header, _HEADER_TOO_LARGE),)
    ),
    "The entry of one tensor": Limit(
        header.MAX_ENTRY_BYTES,
        (coordinator_case("lists", _long_entry, _ENTRY_TOO_LARGE, largest=_FULL_BYTES),),
    ),
    "Axes of a tensor": Limit(
        header.MAX_RANK, (coordinator_case("ones", _many_axes, "up to 64 sizes", _ENTRY_TOO_LARGE),)
    ),
    "The length of an axis": Limit(
        header.MAX_EXTENT - 1, (coordinator_case("one", _long_axis, "below 281474976710656"),)
    ),
    "Entries of `__metadata__`": Limit(
        header.MAX_METADATA_ENTRIES,
        (
            coordinator_case(
                "empty", _much_metadata, "more than 100000 entries", _HEADER_TOO_LARGE, 1_200_000
            ),
        ),
    ),
    "Lists and objects in `fedcore.totals`": Limit(
        sums.MAX_TOTALS_COLLECTIONS,
        (
            Case(
                "objects",
                _totals_with(b"{}"),
                "more than 20000 lists and objects",
                _HEADER_TOO_LARGE,
                _FULL_BYTES // 3,
            ),
        ),
    ),
    "JSON values in `fedcore.totals`": Limit(
        sums.MAX_TOTALS_VALUES,
        (
            Case(
                "numbers",
                _totals_with(b"0"),
                "more than 500000 JSON values",
                _HEADER_TOO_LARGE,
                _FULL_BYTES // 2,
            ),
        ),
    ),
    "`fedcore.privacy` in a start file": Limit(
        lineage.MAX_RECORD_CHARS,
        (
            Case(
                "lists",
                _in_start_file(b"fedcore.privacy", _long_lineage),
                "more than 131072 characters",
                _HEADER_TOO_LARGE,
                _FULL_BYTES,
            ),
        ),
    ),
    "The agreed values that come from an earlier job's volume": Limit(
        receiver._VALUES_BYTES,
        shown_by="coordinator/test_start_model.py::test_too_many_values_are_refused_unread",
    ),
    "The header of an update, beyond twice that of the global model": Limit(
        validation._HEADER_SLACK_BYTES,
        (
            coordinator_case(
                "spaces", _long_update_header, "more than 65660 bytes", "the global model allows"
            ),
        ),
    ),
    "A model in the response to `fedcore.weights`": Limit(
        INLINE_LIMIT_BYTES,
        (
            coordinator_case(
                "zeros", _large_model_in_response, "at most 8388608; download it", factor=4
            ),
        ),
    ),
    "A model that a worker downloads": Limit(
        MAX_MODEL_BYTES,
        (Case("an order", call_with_size(_read_order), "less than or equal to 1099511627776"),),
    ),
}
