"""The upload of a simulation process if the aggregation needs each client's reply.

It is a safetensors file with two tensors of bytes: ``files`` has the replies one after the other,
each a safetensors file of its own, and ``index`` describes them in JSON.
"""

from __future__ import annotations

import json
from functools import partial
from typing import TYPE_CHECKING, Annotated, NamedTuple

import numpy as np
from pydantic import Field, TypeAdapter

from fedcore.aggregation.tensors.errors import UpdateRefusedError
from fedcore.aggregation.tensors.model_file import ClientReply, UpdateFile
from fedcore.aggregation.tensors.validation import Rejected, check_file
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.protocol.messages import MAX_SAMPLES

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.aggregation.tensors.model_file import BaseVersion, ReadAt


class _Entry(NamedTuple):
    client: int
    weight: Annotated[int, Field(ge=1, le=MAX_SAMPLES)]
    samples: int
    metrics: dict[str, float]
    size_bytes: Annotated[int, Field(ge=1)]


class ReplyBundle:
    """Collects replies in memory."""

    def __init__(self) -> None:
        self._entries: list[_Entry] = []
        self._files = bytearray()

    def add(self, *replies: ClientReply) -> None:
        """Copy replies that are in memory."""
        for reply in replies:
            assert reply.memory is not None
            self._files += reply.memory
            size_bytes = reply.memory.nbytes
            self._entries.append(
                _Entry(
                    reply.index, reply.samples, reply.reported_samples, reply.metrics, size_bytes
                )
            )

    def encode(self) -> memoryview:
        """Return the body of the upload."""
        index = np.frombuffer(json.dumps(self._entries).encode(), np.uint8)
        files = np.frombuffer(self._files, np.uint8)
        return WeightsFile.encode({"index": index, "files": files}).body


def read_bundle(bundle: UpdateFile, base: BaseVersion) -> Iterator[ClientReply]:
    """Yield the replies in an upload. They are read from its file, which has to stay open.

    Raises
    ------
    UpdateRefusedError
        The upload is not a bundle of replies with the layout of ``base``.
    """
    layout = bundle.checked.layout
    problem = f"the upload of {bundle.worker} is not a bundle of replies"
    try:
        index = layout.tensor("index")
        files = layout.tensor("files")
        text = bundle.copy_values(index, 0, index.values).tobytes()
        entries = TypeAdapter(list[_Entry]).validate_json(text)
    except (KeyError, ValueError):
        raise UpdateRefusedError(problem) from None
    if sum(entry.size_bytes for entry in entries) != files.nbytes:
        raise UpdateRefusedError(problem)

    start = layout.header_bytes + files.offset
    for entry in entries:
        read_at = partial(_read_from, bundle.readinto_at, start)
        # The worker has checked the values, as it does for a sum.
        checked = check_file(read_at, entry.size_bytes, base, any_values=True)
        if isinstance(checked, Rejected):
            raise UpdateRefusedError(f"{problem}: {checked.detail}")
        name = f"client-{entry.client}"
        yield ClientReply(
            checked, read_at, name, entry.weight, entry.client, entry.samples, entry.metrics
        )
        start += entry.size_bytes


def _read_from(read_at: ReadAt, start: int, offset: int, buffer: memoryview) -> int:
    return read_at(start + offset, buffer)
