"""Read the files that the options and the job refer to.

A failure raises `StartupError`, which names the setting and the file.
"""

from __future__ import annotations

import os
from contextlib import ExitStack
from dataclasses import replace
from tempfile import TemporaryFile
from typing import TYPE_CHECKING

from fedcore._util.files.fingerprint import hash_file
from fedcore.aggregation.tensors.model_file import (
    CheckedLayout,
    StoredFile,
    has_half_precision,
    read_exactly,
    write_widened,
)
from fedcore.aggregation.tensors.validation import PIECE_BYTES, Rejected, check_file
from fedcore.coordinator.errors import StartupError
from fedcore.coordinator.storage.spool import SpoolFile, Upload
from fedcore.privacy.client_level.curator import Curator
from fedcore.privacy.errors import AccountingError
from fedcore.protocol.auth.tokens import read_key
from fedcore.runs.trackers import TrackerError, Trackers, find_trackers

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from fedcore.aggregation.tensors.safetensors_header import Layout
    from fedcore.coordinator.server.tls import ServerCertificate
    from fedcore.spec import FederatedJob


def read_certificate(certificate: Path | None, key: Path | None) -> ServerCertificate | None:
    """Load the certificate; None without TLS."""
    if certificate is None or key is None:
        return None
    from fedcore.coordinator.server.tls import ServerCertificate

    return ServerCertificate(certificate, key)


def read_token_key(path: Path | None) -> str:
    """Read the key for the workers' tokens; an empty string without a file."""
    try:
        return "" if path is None else read_key(path)
    except ValueError as error:
        raise StartupError(f"--token-key: {error}") from None


def open_initial(path: Path, spool: Path, sha256: str | None = None) -> Upload:
    """Open and validate the job's initial weights.

    Half-precision tensors are converted to float32, in a copy in the folder ``spool``.

    Many checkpoints store in bfloat16 a network that trains in float32, and small training steps
    would be lost in half precision.
    """
    location = "spec.task.initialWeights"
    with ExitStack() as refused:
        try:
            if sha256 is not None and (found := hash_file(path)) != sha256:
                raise StartupError(
                    f"{location}: {path} has the SHA-256 {found}, but initialWeightsSha256 is "
                    f"{sha256}"
                )
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            refused.callback(os.close, descriptor)
            file = SpoolFile(descriptor, os.fstat(descriptor).st_size)
            checked = check_file(file.readinto_at, file.position)
            if isinstance(checked, Rejected):
                raise StartupError(
                    f"{location}: {path} cannot be used: {checked.reason}: {checked.detail}"
                )
            if has_half_precision(checked.layout):
                spool.mkdir(parents=True, exist_ok=True)
                with TemporaryFile(dir=spool) as copy:
                    wide = SpoolFile(os.dup(copy.fileno()))
                checked, file = (
                    write_widened(StoredFile(checked, file.readinto_at), wide.write),
                    wide,
                )
            else:
                refused.pop_all()
        except OSError as error:
            raise StartupError(f"{location}: {path}: {error.strerror}") from None
    return Upload("initial", "", 0, file, checked, file.position, 0.0)


def merge_layouts(start: Layout, task: Layout) -> Layout:
    """Return the layout of the start file with the task's tensor order, and with its roles if it
    declares any.
    """
    roles = start.roles
    if task.roles:
        roles = {name: role for name, role in task.roles.items() if name in start.indices}
        roles |= {
            name: role for name, role in (start.roles or {}).items() if name not in task.indices
        }
    return replace(start, roles=roles).replaced(start.tensors, (*task.names, *start.names))


def copy_with_layout(source: Upload, layout: Layout, copy: Upload) -> Upload:
    """Write the header of ``layout`` and the tensor data of ``source`` to the empty file of
    ``copy``, and return the checked result.
    """
    copy.file.write(memoryview(layout.encode()))
    buffer = memoryview(bytearray(PIECE_BYTES))
    for offset in range(source.checked.layout.header_bytes, source.size_bytes, PIECE_BYTES):
        piece = buffer[: source.size_bytes - offset]
        read_exactly(source.file.readinto_at, offset, piece)
        copy.file.write(piece)
    checked = check_file(copy.file.readinto_at, layout.file_bytes, any_values=True)
    assert isinstance(checked, CheckedLayout)
    return replace(copy, checked=checked, size_bytes=layout.file_bytes)


def open_curator(job: FederatedJob, ledger: Path, run_id: str, version: int) -> Curator | None:
    """Read the ledger of a job with client-level privacy, and calibrate its noise; None for any
    other job.
    """
    try:
        return (
            None
            if job.spec.client_privacy is None
            else Curator(job.spec, ledger, job.name, run_id, version)
        )
    except AccountingError as error:
        raise StartupError(f"spec.privacy: {error}") from None


def read_trackers(names: Sequence[str]) -> Trackers:
    """Create the trackers."""
    try:
        return Trackers(find_trackers(names))
    except TrackerError as error:
        raise StartupError(f"--tracker (or FEDCORE_TRACKERS): {error}") from None
