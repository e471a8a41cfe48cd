"""Open the run directory of a local run whose job keeps it in object storage."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from typing import TYPE_CHECKING

from fedcore.protocol.run_files import STATE
from fedcore.runs.continuation import RunMismatchError, check_same_run
from fedcore.runs.directory import RunDirectoryError, open_run_directory
from fedcore.runs.object_storage.errors import BucketError

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.runs.directory import RunDirectory
    from fedcore.spec import FederatedJob


def open_working_copy(
    job: FederatedJob, url: str, requested: Path | None, base: Path
) -> RunDirectory:
    """Like `open_run_directory`, but take over the run at ``url`` first, and reopen it there if it
    has ended.

    Raises
    ------
    RunDirectoryError
        The directory or the location cannot be used.
    """
    with ExitStack() as stack:
        try:
            from fedcore.runs.object_storage.bucket import Bucket
            from fedcore.runs.object_storage.download import INTERACTIVE_RETRY_SECONDS
            from fedcore.runs.object_storage.manifest import Manifest
            from fedcore.runs.object_storage.working_copy import WorkingCopy

            bucket = Bucket(url, INTERACTIVE_RETRY_SECONDS)
            has_run = bool(Manifest.read(bucket)[0].run_id)
            if has_run and not (requested is not None and (requested / STATE).exists()):
                _check_without_client_state(job, url)
            copies: list[WorkingCopy] = []

            def restore(path: Path) -> None:
                copies.append(WorkingCopy(bucket, path))
                stack.callback(copies[0].close)
                copies[0].take_over(job)
                try:
                    check_same_run(job, path)
                except RunMismatchError as error:
                    raise BucketError(
                        error.describe(url, "prefix") if has_run else str(error)
                    ) from None

            directory = open_run_directory(job, requested, base, restore)
            with ExitStack() as failed:
                failed.callback(directory.close)
                copies[0].commit()
                failed.pop_all()
        except (BucketError, OSError) as error:
            raise RunDirectoryError(str(error)) from None
    return directory


def _check_without_client_state(job: FederatedJob, url: str) -> None:
    """Refuse or warn, because the bucket has only what belongs to the coordinator."""
    if job.spec.privacy_plan is not None:
        raise BucketError(
            f"the workers' privacy ledgers are not in {url}; continue the run with its original "
            "--run-dir"
        )
    print(
        (
            f"note: {url} already contains a run; its workers start without the client state of "
            "earlier rounds"
        ),
        file=sys.stderr,
    )
