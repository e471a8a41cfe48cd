"""The headers of safetensors files, which a worker uploads as the initial weights."""

from __future__ import annotations

import json

from fedcore.aggregation.tensors import safetensors_header as header
from fedcore.aggregation.tensors import validation
from fedcore.protocol.messages import INLINE_LIMIT_BYTES, MAX_MODEL_BYTES

from .calls import coordinator_case
from .cases import WRITTEN_BYTES, Limit, Repeated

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
        shown_by="test_input_limits.py::test_a_large_model_is_not_sent_in_a_response",
    ),
    "A model that a worker downloads": Limit(
        MAX_MODEL_BYTES,
        shown_by="worker/test_distrust.py::test_a_value_out_of_bounds_ends_the_worker_and_is_named",
    ),
}
