"""The entry point of the coordinator's process: locks the run, and returns the exit code.

If the coordinator cannot start, it says why on stderr and in its termination message.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from fedcore.coordinator.errors import StartupError, UnwritableError
from fedcore.coordinator.input_files import read_certificate
from fedcore.coordinator.serving import Coordinator
from fedcore.http_server.limits import raise_file_limit
from fedcore.protocol.format_number import StoredFormatError
from fedcore.protocol.progress_response import BUCKET_UNAVAILABLE
from fedcore.protocol.reasons import PREFIX_IN_USE, EndReason
from fedcore.runs.formats.migration import check_format
from fedcore.runs.locks import RunDirectoryLockedError, lock_run_dir
from fedcore.runs.object_storage.errors import (
    BucketError,
    BucketUnavailableError,
    PrefixInUseError,
    SupersededError,
)
from fedcore.spec.loading import InvalidJobError

if TYPE_CHECKING:
    from fedcore.coordinator.config import CoordinatorOptions
    from fedcore.coordinator.site_service_interface import MakeSiteService


EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_TERMINATED = 143
_MAX_MESSAGE_CHARS = 512


class _Refusal(NamedTuple):
    """Why the coordinator exits without having ended its job."""

    message: str
    reason: str = "InvalidJob"
    exit_code: int = EXIT_USAGE
    """A supervisor restarts the process after `EXIT_FAILED`, but not after `EXIT_USAGE`."""


def run(options: CoordinatorOptions, make_sites: MakeSiteService) -> int:
    """Coordinate one job until its end, and return the exit code.

    ``make_sites`` creates the service for sites. It is called only once the job has any.
    """
    raise_file_limit()
    try:
        certificate = read_certificate(options.tls_cert, options.tls_key)
    except StartupError as error:
        return _refuse(options, _Refusal(str(error)))

    try:
        options.run_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        check_format(options.run_dir)
        lock = lock_run_dir(options.run_dir)
    except StoredFormatError as error:
        return _refuse(options, _Refusal(str(error)))
    except RunDirectoryLockedError as error:
        message = f"{error} (RunDirectoryLocked); choose another --run-dir"
        return _refuse(options, _Refusal(message, "RunDirectoryLocked"))
    except OSError as error:
        message = f"{options.run_dir}: cannot be used as a run directory: {error.strerror}"
        return _refuse(options, _Refusal(message))

    try:
        return _coordinate(Coordinator(options, make_sites, certificate))
    except (
        InvalidJobError,
        StartupError,
        UnwritableError,
        BucketError,
        StoredFormatError,
    ) as error:
        return _refuse(options, _refusal_for(error))
    finally:
        os.close(lock)


def _coordinate(coordinator: Coordinator) -> int:
    exit_code = asyncio.run(coordinator.run())
    if exit_code is None:
        exit_code = EXIT_TERMINATED
    # A tracker that hangs would keep the process from exiting. Everything else is on disk.
    if coordinator.trackers.stuck:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(exit_code)
    return exit_code


def _refusal_for(error: Exception) -> _Refusal:
    """Return the message, reason and exit code for an error that has stopped the coordinator."""
    match error:
        case InvalidJobError():
            return _Refusal("\n".join(str(problem) for problem in error.problems))
        case UnwritableError():
            return _Refusal(str(error), str(EndReason.CHECKPOINT_FAILED), EXIT_FAILED)
        case BucketUnavailableError():
            return _Refusal(str(error), BUCKET_UNAVAILABLE, EXIT_FAILED)
        case PrefixInUseError():
            return _Refusal(str(error), PREFIX_IN_USE)
        case SupersededError():
            # Another coordinator has taken over the run. The default exit code prevents a restart,
            # which would take the run back.
            return _Refusal(str(error), "Superseded")
        case _:
            return _Refusal(str(error))


def _refuse(options: CoordinatorOptions, refusal: _Refusal) -> int:
    """Report a refusal to the user and to the supervisor, and return its exit code."""
    print(f"error: {refusal.message}", file=sys.stderr)
    if options.termination_file is not None:
        message = {
            "schema": 1,
            "final": False,
            "reason": refusal.reason,
            "message": refusal.message[:_MAX_MESSAGE_CHARS],
        }
        with suppress(OSError):
            options.termination_file.write_text(json.dumps(message))
    return refusal.exit_code
