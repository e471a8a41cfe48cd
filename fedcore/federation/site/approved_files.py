"""The files that a site approves with a job, and their checksum (docs/reference/site-policy.md,
"Which files are approved").
"""

from __future__ import annotations

import atexit
import importlib.util
import json
import marshal
import os
import uuid
import warnings
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.files.fingerprint import hash_file, strict_fingerprint
from fedcore._util.files.lock import lock_file
from fedcore._util.files.project import is_code, project_digest, walk_project
from fedcore._util.files.sync import write_atomically
from fedcore.aggregation.tensors.kernels import LIBRARY
from fedcore.tasks.project_lookup import Project, distribution_paths, find_user_project

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping

MAX_FILE_BYTES = 2**20
"""A larger file in a project's folder is data, unless it is code."""
OUTPUTS = ".fedcore-outputs"
"""Folder in a project that records which files its workers have created."""
_CHECKPOINTS = (".ckpt", ".h5", ".keras", ".pt", ".pth", ".safetensors")
_NOT_PROJECT = ("job.yaml", "fedcore-site.service", "site.yaml.old")
"""The terms of a job are approved separately, and the others are the site's."""
_SHOWN = 5


@dataclass(frozen=True, slots=True)
class ApprovedFiles:
    """The files that an approval covers. There are none if the entrypoint is not installed."""

    folder: Path | None = None
    digests: dict[str, str] = field(default_factory=dict)
    """SHA-256 of each file, by its path relative to ``folder``."""
    left_out: dict[str, str] = field(default_factory=dict)
    """Why a file of the project is not covered, by its path. Ignored files are not listed."""
    installed: bool = False
    """Whether the files were installed by a package manager."""

    @property
    def sha256(self) -> str:
        """Checksum of the names and contents, or "" if there are no files.

        It does not depend on where the project lies.
        """
        return project_digest(self.digests) if self.digests else ""


def read_approved_files(
    entrypoint: str, search_dir: Path | None = None, own_files: Iterable[Path] = ()
) -> ApprovedFiles:
    """Return the files of an entrypoint's project, without importing it.

    A file is read again only if it has changed.

    Parameters
    ----------
    entrypoint, search_dir
        As for `fedcore.tasks.project_lookup.find_user_project`.
    own_files : iterable of Path
        Files and folders of the site. They are not part of the project, except for code in them.

    Raises
    ------
    ValueError
        A file cannot be read, or an ignore file is invalid.
    """
    project = find_user_project(entrypoint, search_dir)
    if project is None:
        return ApprovedFiles()
    try:
        # FedCore's library differs by machine.
        if (project.folder / project.name).resolve() == Path(__file__).resolve().parents[2]:
            files = {
                relative: path
                for relative, path in _list(project.folder / project.name)
                if path.name != LIBRARY
            }
            return ApprovedFiles(project.folder, _hash_all(files, bytecode=False), installed=True)
        if project.is_installed:
            files = dict(_list_modules(project))
            return ApprovedFiles(project.folder, _hash_all(files), installed=True)
        files, left_out = _list_folder(project.folder, own_files)
        elsewhere = {
            relative: path
            for relative, path in _list_modules(project)
            if not path.is_relative_to(project.folder)
        }
        # Even if it is ignored.
        files |= {
            path.relative_to(project.folder).as_posix(): path
            for path in project.paths
            if path.is_file()
        }
        files |= {_unused(key, files): path for key, path in elsewhere.items()}
        return ApprovedFiles(project.folder, _hash_all(files), left_out)
    except OSError as error:
        raise ValueError(
            f"cannot read the project of {entrypoint}: {error.filename}: {error.strerror}"
        ) from None


def describe_changes(before: Mapping[str, str], after: Mapping[str, str]) -> str:
    """Return which files differ between two sets of digests, such as
    ``helper.py changed, extra.py added``.
    """
    changes = [
        f"{name} {'added' if name not in before else 'removed' if name not in after else 'changed'}"
        for name in sorted(before.keys() | after.keys())
        if before.get(name) != after.get(name)
    ]
    return ", ".join(changes[:_SHOWN]) + (
        f" and {len(changes) - _SHOWN} more" if len(changes) > _SHOWN else ""
    )


# -- a project in a folder -------------------------------------------------------------------------


def _list_folder(folder: Path, own_files: Iterable[Path]) -> tuple[dict[str, Path], dict[str, str]]:
    """Return the files that are covered, and why others are not."""
    own = {
        form
        for path in own_files
        for form in (path.resolve(), path.absolute().parent.resolve() / path.name)
    }
    files = {
        path.relative_to(folder).as_posix(): path
        for path in walk_project(folder, ignored_code=True, also_ignore=own)
    }
    others = {name for name in files if not is_code(name)}
    left_out = dict.fromkeys(_find_outputs(folder, others), "output")
    for name in others - left_out.keys():
        with suppress(FileNotFoundError):
            if name.endswith(_CHECKPOINTS):
                left_out[name] = "checkpoint"
            elif files[name].stat().st_size > MAX_FILE_BYTES:
                left_out[name] = "large file"
    return {
        name: path
        for name, path in files.items()
        if name not in left_out and name not in _NOT_PROJECT
    }, left_out


def _unused(name: str, taken: Collection[str]) -> str:
    return f"{name} (elsewhere)" if name in taken else name


def record_outputs(files: ApprovedFiles, own_files: Iterable[Path] = ()) -> None:
    """Treat files that appear in the project from now until this process ends as its outputs,
    unless they are code.

    The record lies in the project, since the outputs outlast the job. If the folder is read-only,
    there can be no outputs.
    """
    if files.folder is None or files.installed:
        return
    folder, inputs = files.folder, files.folder / OUTPUTS / f"{uuid.uuid4().hex}.inputs"
    try:
        inputs.parent.mkdir(exist_ok=True)
        (inputs.parent / ".gitignore").write_text("*\n", "ascii")
        lock = lock_file(inputs.with_suffix(".lock"))
        write_atomically(inputs, json.dumps([*files.digests, *files.left_out, *_NOT_PROJECT]))
    except OSError:
        return

    def finish() -> None:
        with suppress(OSError, ValueError):
            if lock is not None:
                os.close(lock)
            _list_folder(folder, own_files)

    atexit.register(finish)


def _find_outputs(folder: Path, names: set[str]) -> set[str]:
    """Return those of the names that appeared while a worker was running.

    A running worker has a list of the files that it found. When it has ended, that is replaced by a
    list of the files that are new.
    """
    outputs: set[str] = set()
    for inputs in list((folder / OUTPUTS).glob("*.inputs")):
        with suppress(FileNotFoundError):  # another process has just replaced it
            new = names - _read_names(inputs)
            outputs |= new
            with suppress(OSError):
                if (lock := lock_file(inputs.with_suffix(".lock"))) is not None:
                    try:
                        if inputs.exists() and (unrecorded := new - _recorded_outputs(folder)):
                            write_atomically(
                                inputs.with_suffix(".outputs"), json.dumps(sorted(unrecorded))
                            )
                        inputs.unlink(missing_ok=True)
                        inputs.with_suffix(".lock").unlink()
                    finally:
                        os.close(lock)
    return outputs | (names & _recorded_outputs(folder))


def _recorded_outputs(folder: Path) -> set[str]:
    return {name for file in (folder / OUTPUTS).glob("*.outputs") for name in _read_names(file)}


def _read_names(file: Path) -> set[str]:
    try:
        return set(json.loads(file.read_bytes()))
    except (ValueError, TypeError):
        raise ValueError(f"{file} is damaged; delete it") from None


# -- an installed distribution ---------------------------------------------------------------------


def _list_modules(project: Project) -> Iterator[tuple[str, Path]]:
    """Yield the files of an installed project, or those of an editable one that lie outside its
    folder.
    """
    for path in distribution_paths(project):
        if project.is_installed or not path.is_relative_to(project.folder):
            yield from _list(path)


def _list(module: Path) -> Iterator[tuple[str, Path]]:
    for path in walk_project(module, ignored_code=True) if module.is_dir() else [module]:
        yield path.relative_to(module.parent).as_posix(), path


# -- contents --------------------------------------------------------------------------------------


def _hash_all(files: Mapping[str, Path], *, bytecode: bool = True) -> dict[str, str]:
    digests = {}
    for name, path in sorted(files.items()):
        with suppress(FileNotFoundError):  # deleted since it was listed
            digests[name] = _hash(path, strict_fingerprint(path))
            if bytecode and name.endswith(".py"):
                cached = Path(importlib.util.cache_from_source(str(path)))
                if cached.is_file() and _replaces_source(
                    cached, path, strict_fingerprint(cached), strict_fingerprint(path)
                ):
                    digests[f"{name} (other bytecode in __pycache__)"] = _hash(
                        cached, strict_fingerprint(cached)
                    )
    return digests


@lru_cache(maxsize=2**18)
def _hash(path: Path, _fingerprint: object) -> str:
    return hash_file(path)


@lru_cache(maxsize=2**16)
def _replaces_source(cached: Path, source: Path, *_fingerprints: object) -> bool:
    """Return whether Python would run this bytecode although it is not that of the source.

    PEP 552 describes the header.
    """
    data, text, status = cached.read_bytes(), source.read_bytes(), source.stat()
    flags, key = int.from_bytes(data[4:8], "little"), data[8:16]
    timestamp = b"".join(
        (number & 0xFFFFFFFF).to_bytes(4, "little")
        for number in (int(status.st_mtime), status.st_size)
    )
    accepted = {0: timestamp, 1: key, 2: timestamp, 3: importlib.util.source_hash(text)}
    if data[:4] != importlib.util.MAGIC_NUMBER or accepted.get(flags) != key:
        return False
    try:
        with warnings.catch_warnings(action="ignore"):
            return bool(
                marshal.loads(data[16:]) != compile(text, source, "exec", dont_inherit=True)  # noqa: S302 - it is not run
            )
    except (SyntaxError, ValueError, EOFError, TypeError):
        return True
