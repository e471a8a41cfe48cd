"""Read a run from an ``s3://`` location, for the commands that take a run directory."""

from __future__ import annotations

import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from fedcore.protocol.run_files import SUMMARY, VERSIONS
from fedcore.reporting.write_report import NoRunError
from fedcore.runs.event_reader import read_run_id
from fedcore.runs.object_storage.errors import BucketError

if TYPE_CHECKING:
    from fedcore.runs.object_storage.manifest import Manifest

S3 = "s3://"


def download(url: str, folder: Path, *, models: bool) -> Manifest:
    """Copy a run into an empty folder, and return its manifest; see `download_run`.

    Raises
    ------
    NoRunError
        There is no run, or it cannot be read.
    """
    try:
        from fedcore.runs.object_storage.download import download_run  # needs an extra

        return download_run(url, folder, models=models)
    except BucketError as error:
        raise NoRunError(str(error)) from None


def copy_from_bucket(url: str, run_dir: Path) -> Path:
    """Copy a run with its models to a directory, and return the directory.

    The directory may contain an earlier copy of the same run.

    Raises
    ------
    NoRunError
        There is no run, it cannot be read, or the directory cannot be used.
    """
    try:
        run_dir.parent.mkdir(parents=True, exist_ok=True)
        # Download beside the directory, so that a failure leaves an earlier copy intact.
        with TemporaryDirectory(dir=run_dir.parent, prefix=f".{run_dir.name}-") as name:
            fetched = Path(name)
            download(url, fetched, models=True)
            if run_dir.exists() and not _is_copy(run_dir, fetched):
                raise NoRunError(f"{run_dir} is not a copy of {url}; rename or delete it")
            if not (fetched / SUMMARY).exists():
                print(
                    f"note: the run in {url} has not ended; this is its latest state",
                    file=sys.stderr,
                )
            run_dir.mkdir(mode=0o700, exist_ok=True)
            # The run may have been continued since an earlier copy was made.
            (run_dir / SUMMARY).unlink(missing_ok=True)
            files = [path for path in fetched.rglob("*") if path.is_file()]
            for file in files:
                target = run_dir / file.relative_to(fetched)
                target.parent.mkdir(exist_ok=True)
                file.replace(target)
    except OSError as error:
        raise NoRunError(f"{url} cannot be copied to {run_dir}: {error}") from None
    return run_dir


def _is_copy(run_dir: Path, fetched: Path) -> bool:
    """Return whether a directory is an earlier download of the fetched run."""
    is_original = (run_dir / VERSIONS).exists()  # a download has no checkpoints
    return not is_original and read_run_id(run_dir) == read_run_id(fetched)
