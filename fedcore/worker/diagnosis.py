"""Recognize local causes of a worker's failure: a full disk, its state directory, its data path or
its installed code.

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
from fedcore.privacy.errors import AccountingError
from fedcore.tasks.errors import EntrypointError

if TYPE_CHECKING:
    from fedcore.client.exit_status import ExitStatus
    from fedcore.client.options import WorkerOptions


def diagnose(
    status: ExitStatus, error: BaseException, options: WorkerOptions, *, loading: bool
) -> ExitStatus:
    """Return the exit status of a worker that failed with ``error``, with its ``cause`` set if that
    can be determined.

    ``loading`` says whether the task was still being created. Only then is a failure to read a data
    file reported as such: later, which file the task reads may depend on private records.
    """
    if status.reason not in {ExitReason.CRASHED, ExitReason.INVALID}:
        return status
    chain = [error]
    while (origin := chain[-1].__cause__) is not None and origin not in chain:
        chain.append(origin)
    failed = [one for one in chain if isinstance(one, OSError)]
    if full := next((one for one in failed if one.errno in NO_SPACE), None):
        message = f"{PublicCause.DISK_FULL} ({os.strerror(full.errno or 0)}): {status.message}"
        return replace(
            status, reason=ExitReason.DISK_FULL, message=message, cause=PublicCause.DISK_FULL
        )
    if status.cause not in {None, PublicCause.NO_DATA}:
        return status
    files = [
        Path(one.filename).absolute() for one in failed if isinstance(one.filename, str | Path)
    ]

    def is_in(folder: Path | None) -> bool:
        return folder is not None and any(file.is_relative_to(folder.absolute()) for file in files)

    data = options.data_dir
    found = {
        PublicCause.IMPORT: any(isinstance(one, EntrypointError) for one in chain),
        PublicCause.LEDGER: bool(failed) and any(isinstance(one, AccountingError) for one in chain),
        PublicCause.STATE: is_in(options.state_dir) or is_in(options.site_dir),
        PublicCause.DATA: data is not None
        and (not os.access(data, os.R_OK) or (loading and is_in(data))),
    }
    return replace(
        status, cause=next((cause for cause, applies in found.items() if applies), status.cause)
    )
