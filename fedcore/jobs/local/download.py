"""Download a run from an ``s3://`` location, and update the copy of a run on this machine."""

from __future__ import annotations

from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from fedcore.protocol.run_files import BEST_MODEL, EVENTS, MODEL, SUMMARY, VERSIONS
from fedcore.reporting.write_report import NoRunError
from fedcore.runs.event_reader import read_run_id
from fedcore.runs.object_storage.errors import BucketError

if TYPE_CHECKING:
    from collections.abc import Iterator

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


@contextmanager
def updating_copy(run_dir: Path) -> Iterator[Path]:
    """Yield an empty folder for the files of a run, and then move them to a directory.

    The directory must be new or empty, or have an earlier copy of the same run. That stays intact
    if the block fails.

    Raises
    ------
    NoRunError
        The directory cannot be used.
    """
    try:
        run_dir.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=run_dir.parent, prefix=f".{run_dir.name}-") as name:
            yield Path(name)
            _replace_files(Path(name), run_dir)
    except OSError as error:
        raise NoRunError(f"the run cannot be copied to {run_dir}: {error}") from None


def _replace_files(fetched: Path, run_dir: Path) -> None:
    run_dir.mkdir(mode=0o700, exist_ok=True)
    if any(run_dir.iterdir()) and not _is_copy(run_dir, fetched):
        raise NoRunError(f"{run_dir} contains other files; rename it, or choose another directory")
    # If the job has been resumed, an earlier model must not pass for its current one.
    for name in (MODEL, BEST_MODEL, SUMMARY):
        (run_dir / name).unlink(missing_ok=True)
    for file in sorted(fetched.rglob("*")):
        target = run_dir / file.relative_to(fetched)
        if file.is_dir():
            target.mkdir(exist_ok=True)
        else:
            file.replace(target)


def _is_copy(run_dir: Path, fetched: Path) -> bool:
    """Return whether a directory is an earlier copy of the fetched run."""
    # Only the original has checkpoints.
    if (run_dir / VERSIONS).exists() or not (run_dir / EVENTS).exists():
        return False
    return read_run_id(run_dir) == read_run_id(fetched)
