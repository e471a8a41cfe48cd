"""Open the run directory of a local run whose job keeps it in object storage."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING

from fedcore.protocol.run_files import STATE
from fedcore.runs.continuation import RunMismatchError, check_same_run
from fedcore.runs.directory import RunDirectoryError, open_run_directory
from fedcore.runs.object_storage.errors import BucketError

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.jobs.interface import Messenger
    from fedcore.runs.directory import RunDirectory
    from fedcore.spec import FederatedJob


def open_working_copy(
    job: FederatedJob, url: str, requested: Path | None, base: Path, messenger: Messenger
) -> RunDirectory:
    """Take over the run at ``url``, and open its directory as `open_run_directory` does.

    A run that has ended is reopened in the bucket too.

    Raises
    ------
    RunDirectoryError
        The directory or the location cannot be used.
    """
    try:
        return _take_over(job, url, requested, base, messenger)
    except (BucketError, OSError) as error:
        raise RunDirectoryError(str(error)) from None


def _take_over(
    job: FederatedJob, url: str, requested: Path | None, base: Path, messenger: Messenger
) -> RunDirectory:
    # These modules need an extra, and raise BucketError without it.
    from fedcore.runs.object_storage.bucket import Bucket
    from fedcore.runs.object_storage.download import INTERACTIVE_RETRY_SECONDS
    from fedcore.runs.object_storage.manifest import Manifest
    from fedcore.runs.object_storage.working_copy import WorkingCopy

    bucket = Bucket(url, INTERACTIVE_RETRY_SECONDS)
    manifest, _ = Manifest.read(bucket)
    has_client_state = requested is not None and (requested / STATE).exists()
    if manifest.run_id and not has_client_state:
        _check_without_client_state(job, url, messenger)

    working_copy = None

    def restore(path: Path) -> None:
        """Fill the run directory from the bucket, as soon as it is locked."""
        nonlocal working_copy
        working_copy = WorkingCopy(bucket, path)
        cleanup.callback(working_copy.close)
        working_copy.take_over(job)
        try:
            check_same_run(job, path)
        except RunMismatchError as error:
            message = error.describe(url, "prefix") if manifest.run_id else str(error)
            raise BucketError(message) from None

    with ExitStack() as cleanup:
        directory = open_run_directory(job, requested, base, restore)
        assert working_copy is not None
        try:
            working_copy.commit()
        except BaseException:
            directory.close()
            raise
    return directory


def _check_without_client_state(job: FederatedJob, url: str, messenger: Messenger) -> None:
    """Warn that the workers lose their state, which a bucket does not contain."""
    # Workers without their ledgers would spend their privacy budgets a second time.
    if job.spec.privacy_plan is not None:
        raise BucketError(
            f"the workers' privacy ledgers are not in {url}; pass the run's original "
            "directory to `fedcore resume`"
        )
    messenger.say(
        f"note: {url} already contains a run; its workers start without the client state of "
        "earlier rounds"
    )
