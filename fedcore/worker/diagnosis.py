"""Recognize local causes of a worker's failure, such as a full disk or a wrong data path.

These errors can surface anywhere, including inside the task, so they are recognized from the chain
of exceptions that led to the exit.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.files.sync import NO_SPACE
from fedcore.client.exit_status import ExitReason, PublicCause
from fedcore.protocol.errors import AccountingError
from fedcore.tasks.errors import EntrypointError, is_out_of_device_memory

if TYPE_CHECKING:
    from fedcore.client.exit_status import ExitStatus
    from fedcore.client.options import WorkerOptions


def diagnose(
    status: ExitStatus, error: BaseException, options: WorkerOptions, *, loading: bool
) -> ExitStatus:
    """Return the exit status of a worker that failed with ``error``, with its cause if known.

    ``loading`` says whether the task was still being created. Only then is a failure to read a data
    file reported as such: later, which file the task reads may depend on private records.
    """
    if status.reason not in {ExitReason.CRASHED, ExitReason.INVALID}:
        return status
    chain = list_origins(error)
    for origin in chain:
        if isinstance(origin, OSError) and origin.errno in NO_SPACE:
            return _blame_full_disk(status, origin)
    # Keep a cause that was set where the error occurred. The exception is a lack of samples, which
    # may have a deeper cause, such as a wrong data path.
    if status.cause not in {None, PublicCause.NO_DATA}:
        return status
    cause = _find_cause(chain, options, loading=loading)
    return replace(status, cause=cause or status.cause)


def list_origins(error: BaseException) -> list[BaseException]:
    """Return an exception, the one from which it was raised, and so on."""
    chain = []
    origin: BaseException | None = error
    while origin is not None and origin not in chain:
        chain.append(origin)
        origin = origin.__cause__
    return chain


def _blame_full_disk(status: ExitStatus, error: OSError) -> ExitStatus:
    specifics = f"({os.strerror(error.errno or 0)}): {status.message}"
    return replace(
        status,
        reason=ExitReason.DISK_FULL,
        message=f"{PublicCause.DISK_FULL} {specifics}",
        cause=PublicCause.DISK_FULL,
        specifics=specifics,
    )


def _find_cause(
    chain: list[BaseException], options: WorkerOptions, *, loading: bool
) -> PublicCause | None:
    """Return the local cause that a chain of exceptions points to, or None."""
    os_errors = [error for error in chain if isinstance(error, OSError)]
    if any(isinstance(error, EntrypointError) for error in chain):
        return PublicCause.IMPORT
    if any(map(is_out_of_device_memory, chain)):
        return PublicCause.GPU_MEMORY
    # An `AccountingError` points to the privacy ledger's file only if an `OSError` comes with it.
    # On its own, it means that the privacy budget does not fit.
    if os_errors and any(isinstance(error, AccountingError) for error in chain):
        return PublicCause.LEDGER
    if concerns(os_errors, options.state_dir) or concerns(os_errors, options.site_dir):
        return PublicCause.STATE
    data = options.find_data(options.index or 0)
    if data is not None and not os.access(data, os.R_OK):
        return PublicCause.DATA
    if loading and concerns(os_errors, data):
        return PublicCause.DATA
    return None


def concerns(errors: list[OSError], folder: Path | None) -> bool:
    """Return whether one of the errors names a file in the folder."""
    if folder is None:
        return False
    files = [Path(error.filename) for error in errors if isinstance(error.filename, str | Path)]
    return any(file.absolute().is_relative_to(folder.absolute()) for file in files)
