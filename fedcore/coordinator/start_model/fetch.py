"""Give a run its own copy of the model that it starts from, so that the source may change or go."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.process.log import log_event
from fedcore.coordinator.errors import StartupError
from fedcore.coordinator.start_model.copy import FIELD, write_copy
from fedcore.coordinator.start_model.receiver import receive_model
from fedcore.protocol.run_files import EVENTS, START_MODEL, VERSIONS
from fedcore.protocol.start_model import CopiedModel, ModelLocation, ModelOrigin
from fedcore.runs.agreed_values import (
    find_withheld_values,
    read_inherited_values,
    read_logged_values,
)
from fedcore.runs.event_reader import read_origin
from fedcore.spec.model_source import is_url

if TYPE_CHECKING:
    import ssl
    from collections.abc import AsyncIterator, Iterable, Iterator

    from fedcore.coordinator.config import CoordinatorOptions
    from fedcore.coordinator.job_file import JobInput
    from fedcore.protocol.agreed_values import AgreedValues

_PIECE_BYTES = 8 * 2**20


async def fetch_start_model(
    options: CoordinatorOptions, job_input: JobInput, tls: ssl.SSLContext | None
) -> CopiedModel:
    """Copy the model that the job names by a URL or by a job, unless the run does not need it.

    Raises
    ------
    StartupError
        The model does not exist, or is not the one that was chosen.
    BucketError
        Its bucket cannot be read.
    OSError
        The run directory cannot be written.
    """
    task = job_input.job.spec.task
    source = task.initial_weights
    assert source is not None
    copy = options.run_dir / START_MODEL
    logged = read_origin(options.run_dir)
    known = CopiedModel(logged, read_inherited_values(options.run_dir))
    if any((options.run_dir / VERSIONS).glob("*.json")):  # the run goes on from a checkpoint
        return known
    if logged is not None and copy.is_file() and hash_file(copy) == logged.sha256:
        return known

    location = job_input.start_model or ModelLocation(url=source if is_url(source) else "")
    # Once a digest is known, no other model is taken, whatever the source has by now.
    if logged is not None:
        sha256 = logged.sha256
    else:
        sha256 = task.initial_weights_sha256 or location.sha256
    log_event("copying_start_model", source=source, job=location.job or None)
    sha256, withheld = await _copy(location, sha256, options, job_input, tls)
    if logged is not None:
        return known
    origin = ModelOrigin(source=source, job=location.job, uid=location.uid, sha256=sha256)
    return CopiedModel(origin, withheld)


async def _copy(
    location: ModelLocation,
    sha256: str,
    options: CoordinatorOptions,
    job_input: JobInput,
    tls: ssl.SSLContext | None,
) -> tuple[str, AgreedValues | None]:
    """Copy the model from where it is. Return its SHA-256, and an earlier job's withheld values."""
    copy = options.run_dir / START_MODEL
    if location.url:
        sha256 = await write_copy(_read_object(location.url, options, job_input), copy, sha256)
        # A URL may grant access to this one object alone.
        if not location.job:
            return sha256, None
        return sha256, await _read_values_beside(location.url, options)
    if location.path:
        sha256 = await write_copy(_read_file(Path(location.path)), copy, sha256)
        values = read_logged_values(Path(location.path).parent)
        return sha256, values if values.is_withheld else None
    if location.port is not None:
        return sha256, await receive_model(options.host, location.port, tls, copy, sha256)
    if sha256 and read_origin(options.run_dir) is not None:
        raise StartupError(
            f"{FIELD}: {copy} is missing or damaged; restore it from a backup, or start a new job"
        )
    raise StartupError(
        f"{FIELD}: only `fedcore run` and the operator can look up a job; name the model's file"
    )


async def _read_file(path: Path) -> AsyncIterator[bytes]:
    try:
        with path.open("rb") as file:
            while piece := await asyncio.to_thread(file.read, _PIECE_BYTES):
                yield piece
    except OSError as error:
        raise StartupError(f"{FIELD}: {path}: {error.strerror}") from None


async def _read_object(
    url: str, options: CoordinatorOptions, job_input: JobInput
) -> AsyncIterator[bytes]:
    # These need an extra.
    from fedcore.coordinator.storage.bucket_wait import wait_for_bucket
    from fedcore.runs.object_storage.bucket import Bucket

    folder, _, name = url.rpartition("/")
    if job_input.uid:  # the operator is told while the store does not answer
        await wait_for_bucket(folder, options, job_input)
    bucket = Bucket(folder, options.bucket_retry_seconds)
    pieces = bucket.read_pieces(name, _PIECE_BYTES)
    try:
        while piece := await asyncio.to_thread(next, pieces, b""):
            yield piece
    finally:
        bucket.stop_retrying()


async def _read_values_beside(url: str, options: CoordinatorOptions) -> AgreedValues | None:
    """Return the withheld values in the event log that a job has published beside its model."""
    from fedcore.runs.object_storage.bucket import Bucket  # needs an extra

    bucket = Bucket(url.rpartition("/")[0], options.bucket_retry_seconds)
    try:
        if await asyncio.to_thread(bucket.tag, EVENTS) is None:
            return None
        lines = _split_lines(bucket.read_pieces(EVENTS, _PIECE_BYTES))
        return await asyncio.to_thread(find_withheld_values, lines)
    finally:
        bucket.stop_retrying()


def _split_lines(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the complete lines of a file, given its pieces."""
    unfinished = b""
    for piece in pieces:
        *lines, unfinished = (unfinished + piece).split(b"\n")
        for line in lines:
            yield line + b"\n"
