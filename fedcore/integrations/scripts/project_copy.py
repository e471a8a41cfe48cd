"""Run a script a second time, for a baseline or an export, without touching its earlier files.

The second run starts in a copy of the project, so relative paths and those built from ``__file__``
work as before. An absolute path cannot be redirected without privileges, so the kernel denies
writes outside the copy.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.files import disk_space
from fedcore._util.files.project import is_tool_folder
from fedcore._util.process.landlock import landlock_version, restrict_writes
from fedcore.integrations.scripts.checks.saved_models import file_stamp
from fedcore.tasks.context import temporary_state_dir
from fedcore.tasks.errors import TaskSetupError
from fedcore.tasks.project_lookup import Project
from fedcore.tasks.stall_clock_reset import report_progress

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

_SHARE_OF_DISK = 0.2
"""Of the free space, the most that a copy may take. Several workers and the coordinator may share
the disk."""


def require_confinement() -> None:
    """Raise `TaskSetupError` if `confine` would have no effect on this system."""
    if not landlock_version():
        raise TaskSetupError(
            "the baseline of a script needs Linux 5.13 or newer with Landlock, to protect the "
            "files of the federated run"
        )


def copy_project(project: Path, state_dir: Path, data: Path | None) -> Path:
    """Copy a project into the folder ``state_dir``, and return the copy.

    The site's ``data``, environments, run directories and everything outside the project are linked
    instead, so ``../data`` can be read.

    Raises
    ------
    TaskSetupError
        The project is too large or cannot be copied.
    """
    project = project.resolve()
    data = None if data is None else data.resolve()
    copy = state_dir / "copy"
    try:
        copy.mkdir()
        # Keeps the copy out of other copies, and its code out of the checksum that a site has
        # approved.
        (copy / "CACHEDIR.TAG").write_text("Signature: 8a477f597d28d172789f06886806bc55\n", "ascii")
        sizes: dict[Path, int] = {}
        if not Project(project, ()).is_installed:
            sizes = dict(_list_copied(project, data))
        total_bytes = sum(sizes.values())
        if total_bytes > _SHARE_OF_DISK * disk_space.free_bytes(copy):
            raise TaskSetupError(
                f"this needs a copy of the project, whose {total_bytes / 1e9:.1f} GB are too "
                "much for the disk; move the data out of it, and leave a symbolic link"
            )
        # The copy starts at the root of the file system, so that paths with ".." work.
        _copy(Path(project.anchor), copy / "root", {project, *project.parents, *sizes})
    except OSError as error:
        raise TaskSetupError(f"cannot copy the project: {error.strerror}", str(error)) from error
    return copy / "root" / project.relative_to(project.anchor)


def stamp_files(state_dir: Path) -> dict[Path, tuple[int, int]]:
    """Return the time and the size of each file in the copy of `copy_project`, except for links."""
    stamps = {}
    for folder, _, names in os.walk(state_dir / "copy" / "root"):
        for path in (Path(folder, name) for name in names):
            if path.is_file() and not path.is_symlink() and path.suffix != ".pyc":
                stamps[path] = file_stamp(path)
    return stamps


def writable_folders(project: Path, state_dir: Path) -> list[str]:
    """Return where the script may write: ``state_dir``, a new temporary folder, devices, and the
    caches that libraries lock or fill.
    """
    caches = [
        os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"),  # noqa: PTH111 - never raises
        os.environ.get("HF_HOME"),
    ]
    # The temporary folder is not in `state_dir`, whose path may be too long for the sockets of a
    # DataLoader.
    folders = [state_dir.resolve(), temporary_state_dir()]
    for name in ("/dev", "/proc", *caches):
        if not name or not Path(name).is_dir():
            continue
        folder = Path(name).resolve()
        # The project must stay protected even if it lies in a cache.
        if not project.resolve().is_relative_to(folder):
            folders.append(folder)
    return list(map(str, folders))


def confine(writable: Sequence[str]) -> None:
    """Let this process write only to the result of `writable_folders`, if the system can."""
    _state_dir, temporary, *_shared = writable
    os.environ["TMPDIR"] = temporary
    tempfile.tempdir = temporary
    if landlock_version():
        restrict_writes(map(Path, writable))


def explain_denial(error: BaseException, *, is_export: bool) -> str:
    """Return advice to append to a confined script's error, if the confinement may be its cause."""
    # Libraries that write from C++ or Rust report a denial only in their text.
    sounds_denied = "Permission denied" in str(error) or "cannot be opened" in str(error)
    if not isinstance(error, PermissionError) and not sounds_denied:
        return ""
    if is_export:
        return (
            "; an export can write only to its copy of the project, so save to a path inside "
            "the project, and not in the folder of the data"
        )
    return (
        "; a baseline can write only to its copy of the project, so use a relative path, or write "
        "after the loop"
    )


def _list_copied(folder: Path, data: Path | None) -> Iterator[tuple[Path, int]]:
    """Yield the files and folders to copy, with their sizes in bytes."""
    for path in folder.iterdir():
        if path == data or path.is_symlink() or not os.access(path, os.R_OK):
            continue
        with suppress(FileNotFoundError):  # another worker's script may still be running here
            if path.is_file():
                yield path, path.stat().st_size
            elif path.is_dir() and not is_tool_folder(path):
                yield path, 0
                yield from _list_copied(path, data)
                report_progress()


def _copy(source: Path, target: Path, copied: set[Path]) -> None:
    """Copy the paths in ``copied`` that are at or below ``source``, and link the others."""
    if source.is_symlink() and (linked := Path(os.path.realpath(source))) in copied:
        target.symlink_to(os.path.relpath(linked, source.parent))  # it must not lead back
    elif source not in copied:
        target.symlink_to(source)
    elif source.is_dir():
        target.mkdir()
        if os.access(source, os.R_OK):
            children = list(source.iterdir())
        else:
            # A folder above the project may not be listable.
            children = [path for path in copied - {source} if path.parent == source]
        for path in children:
            with suppress(FileNotFoundError):
                _copy(path, target / path.name, copied)
    else:
        shutil.copy2(source, target)
        report_progress()
