"""Read the files that the options and the job refer to.

A failure raises `StartupError`, which names the setting and the file.
"""

from __future__ import annotations

import hashlib
import os
import re
from contextlib import ExitStack
from dataclasses import replace
from tempfile import TemporaryFile
from typing import TYPE_CHECKING, BinaryIO

from fedcore._util.text import shorten
from fedcore.aggregation.tensors.compiled_names import match_names
from fedcore.aggregation.tensors.model_file import (
    CheckedLayout,
    StoredFile,
    has_half_precision,
    read_exactly,
    write_widened,
)
from fedcore.aggregation.tensors.safetensors_header import Layout
from fedcore.aggregation.tensors.validation import PIECE_BYTES, Rejected, check_file
from fedcore.coordinator.errors import StartupError
from fedcore.coordinator.storage.spool import SpoolFile, Upload
from fedcore.protocol.auth.tokens import read_key
from fedcore.protocol.sums import parse_totals
from fedcore.runs.trackers import TrackerError, Trackers, find_trackers

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from fedcore.coordinator.server.tls import ServerCertificate

_INITIAL_FIELD = "spec.task.initialWeights"
_MAX_PROBLEM_CHARS = 400
_ADAPTER_NAME = re.compile(r"(\.modules_to_save)?\.default(?=\.|$)")


def read_certificate(certificate: Path | None, key: Path | None) -> ServerCertificate | None:
    """Load the certificate; None without TLS."""
    if certificate is None or key is None:
        return None
    from fedcore.coordinator.server.tls import ServerCertificate

    return ServerCertificate(certificate, key)


def read_token_key(path: Path | None) -> str:
    """Read the key for the workers' tokens; an empty string without a file."""
    if path is None:
        return ""
    try:
        return read_key(path)
    except ValueError as error:
        raise StartupError(f"--token-key: {error}") from None


def open_initial(path: Path, spool: Path, sha256: str | None = None) -> Upload:
    """Copy the job's initial weights into the folder ``spool``, and validate the copy.

    The weights are used only once a worker has registered, and the file may change until then.

    Half-precision tensors are converted to float32. Many checkpoints store in bfloat16 a network
    that trains in float32, and small training steps would be lost in half precision.
    """
    try:
        file, checked = _copy_checked(path, spool, sha256)
    except OSError as error:
        raise StartupError(f"{_INITIAL_FIELD}: {path}: {error.strerror}") from None
    return Upload(
        id="initial",
        session="",
        round=0,
        file=file,
        checked=checked,
        size_bytes=file.position,
        received_at=0.0,
    )


def _copy_checked(path: Path, spool: Path, sha256: str | None) -> tuple[SpoolFile, CheckedLayout]:
    """Return an open, validated copy of the start file, without half precision."""
    with ExitStack() as cleanup:
        with path.open("rb") as source:
            copy = _create_nameless_file(spool)
            cleanup.callback(os.close, copy.descriptor)
            actual = _copy_and_hash(source, copy)
        if sha256 not in {None, actual}:
            raise StartupError(
                f"{_INITIAL_FIELD}: {path} has the SHA-256 {actual}, but initialWeightsSha256 is "
                f"{sha256}"
            )
        checked = check_file(copy.readinto_at, copy.position)
        if isinstance(checked, Rejected):
            raise StartupError(
                f"{_INITIAL_FIELD}: {path} cannot be used: {checked.reason}: {checked.detail}"
            )
        _check_totals(path, checked.layout)
        if not has_half_precision(checked.layout):
            cleanup.pop_all()  # the copy is used as it is, so it stays open
            return copy, checked

        wide_copy = _create_nameless_file(spool)
        widened = write_widened(StoredFile(checked, copy.readinto_at), wide_copy.write)
        start = checked.layout
        layout = replace(widened.layout, lineage=start.lineage, agreed=start.agreed)
        return wide_copy, CheckedLayout(layout)


def _create_nameless_file(folder: Path) -> SpoolFile:
    """Return a new file that lasts until its descriptor is closed."""
    folder.mkdir(parents=True, exist_ok=True)
    with TemporaryFile(dir=folder) as temporary:
        return SpoolFile(os.dup(temporary.fileno()))


def _copy_and_hash(source: BinaryIO, copy: SpoolFile) -> str:
    """Copy as many bytes as a file has now, and return their SHA-256."""
    digest = hashlib.sha256()
    for _ in range(0, os.fstat(source.fileno()).st_size, PIECE_BYTES):
        piece = source.read(PIECE_BYTES)
        digest.update(piece)
        copy.write(memoryview(piece))
    return digest.hexdigest()


def _check_totals(path: Path, layout: Layout) -> None:
    try:
        parse_totals(layout.totals)
    except ValueError as error:
        problem = shorten(str(error), _MAX_PROBLEM_CHARS)
        raise StartupError(
            f"{_INITIAL_FIELD}: {path} cannot be used: fedcore.totals in its header: {problem}"
        ) from None


def merge_layouts(start: Layout, task: Layout) -> Layout:
    """Return the start file's layout with the task's tensor order, and its roles if it has any."""
    start = _rename_adapter(start, task)
    start = start.renamed(match_names(start.names, task.names))
    roles = start.roles
    # A task that trains all its tensors overrules the file's roles too, which a site would refuse.
    if task.roles is not None and (task.roles or start.roles):
        roles = {name: role for name, role in task.roles.items() if name in start.indices}
        # A tensor that the task does not have keeps its role from the file.
        for name, role in (start.roles or {}).items():
            if name not in task.indices:
                roles[name] = role
    return replace(start, roles=roles).replaced(start.tensors, task.names + start.names)


def _rename_adapter(start: Layout, task: Layout) -> Layout:
    """Give the tensors in a file of PEFT's ``save_pretrained`` the names that they have in a model.

    Such a file leaves out the name of the adapter, as in ``lora_A.default.weight``.
    """
    names = {}
    for name in task.names:
        saved_name = _ADAPTER_NAME.sub("", name)
        if name not in start.indices and saved_name not in task.indices:
            names[saved_name] = name
    return start.renamed(names)


def copy_with_layout(source: Upload, layout: Layout, copy: Upload) -> Upload:
    """Fill the empty ``copy`` with the header of ``layout`` and the tensors of ``source``."""
    copy.file.write(memoryview(layout.encode()))
    buffer = memoryview(bytearray(PIECE_BYTES))
    for offset in range(source.checked.layout.header_bytes, source.size_bytes, PIECE_BYTES):
        piece = buffer[: source.size_bytes - offset]
        read_exactly(source.file.readinto_at, offset, piece)
        copy.file.write(piece)
    checked = CheckedLayout(Layout.from_header(layout.encode()))
    return replace(copy, checked=checked, size_bytes=layout.file_bytes)


def read_trackers(names: Sequence[str]) -> Trackers:
    """Create the trackers."""
    try:
        return Trackers(find_trackers(names))
    except TrackerError as error:
        raise StartupError(f"--tracker (or FEDCORE_TRACKERS): {error}") from None
