"""A file with a worker's answer to an order: a line of JSON, followed by the bytes to upload."""

from __future__ import annotations

from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING

from fedcore._util.files.checksums import checksum_buffer, dump_checked, load_checked
from fedcore._util.files.scratch import in_pieces, view_file
from fedcore._util.files.sync import write_atomically
from fedcore.client.lifecycle import Contribution
from fedcore.protocol.messages import UpdateReport

if TYPE_CHECKING:
    from pathlib import Path


def write_answer(path: Path, key: str, answer: Contribution) -> None:
    """Store an answer durably under a key. An update that will be masked has no masks yet."""
    unmasked = answer.body if answer.sealed is None else answer.weights
    body = unmasked or memoryview(b"")
    report = answer.report.model_dump(mode="json", exclude_defaults=True)
    form = {
        "compression": answer.compression,
        "sealed": answer.sealed is not None,
        "body": checksum_buffer(body),
    }
    head = dump_checked({"key": key, "report": report, **form})
    write_atomically(path, chain([head, b"\n"], in_pieces(body)), mode=0o600)


def read_answer(path: Path, key: str) -> Contribution | None:
    """Return the answer in a file, or None if there is none with this key.

    One that was sealed for secure aggregation has only ``weights``, and needs new masks.

    Raises
    ------
    ValueError
        The file is damaged.
    """
    if not path.exists():
        return None
    with path.open("rb") as file:
        head = load_checked(file.readline())
        if head["key"] != key:
            return None
        body = view_file(path)[file.tell() :]
    if checksum_buffer(body) != head["body"]:
        raise ValueError("the checksum does not match")
    report = UpdateReport.model_validate(head["report"])
    answer = Contribution(report, compression=head["compression"])
    if head["sealed"]:
        return replace(answer, weights=body)
    return replace(answer, body=body or None)
