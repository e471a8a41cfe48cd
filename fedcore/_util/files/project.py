"""List the files of a project: what ``kubectl fedjob submit`` ships, and what a site approves."""

from __future__ import annotations

import hashlib
import json
import os
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

    from pathspec import GitIgnoreSpec

    _Rules = tuple[tuple[Path, GitIgnoreSpec], ...]
    """Patterns to ignore, each with the folder to which they are relative; outermost first."""


IGNORE_FILES = (".gitignore", ".fedcoreignore")
"""Both have the syntax of Git, and apply to their folder and below. The second overrides the first,
so ``!name`` brings a file back."""
DIGEST_CHARS = 16
"""Hex digits of a SHA-256 that suffice to notice an accidental difference in code."""
CODE_SUFFIXES = (".py", ".pyc", ".so", ".dylib", ".sh")
_IGNORED = (
    ".*",
    "*.key",
    "*.pem",
    "*.crt",
    "*.token",
    "*.log",
    "nohup.out",
    "lightning_logs/",
    "mlruns/",
    "wandb/",
)
"""Hidden files, keys and logs. An ignore file can bring them back."""
_CORRESPONDENCE = ("*.invitation", "*.reply")
"""What an organizer and its sites send each other."""
_TOOL_FOLDERS = frozenset({".git", ".hg", ".svn", ".jj", ".ipynb_checkpoints", "__pycache__"})
_TOOL_MARKERS = frozenset({"pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"})
"""A folder that contains one of these is an environment or a cache."""
_RUN_MARKERS = frozenset({".lock", "runner.lock"})
"""A folder that contains one of these belongs to a run or a site."""


def project_files(folder: Path) -> list[Path]:
    """Return the files of the project in a folder, sorted. Each path starts with ``folder``.

    Left out are version control, virtual environments, caches, run directories, hidden files, keys
    (``*.key``, ``*.pem``), logs, and what one of the `IGNORE_FILES` names. A symbolic link counts
    as what it points to, under its own name.

    Raises
    ------
    ValueError
        A symbolic link leads out of the folder, or an ignore file is invalid.
    OSError
        The folder cannot be read.
    """
    files = list(walk_project(folder))
    real_folder = folder.resolve()
    for path in files:
        if not path.resolve().is_relative_to(real_folder):
            raise ValueError(
                f"{path} is a link to {path.resolve()}, outside the project; "
                "copy it, or list it in .fedcoreignore"
            )
    return sorted(files)


def walk_project(
    folder: Path, *, ignored_code: bool = False, read_ignore_files: bool = True
) -> Iterator[Path]:
    """Yield the files of a project in any order, following all symbolic links.

    Parameters
    ----------
    folder : Path
    ignored_code : bool
        Also yield code that is hidden, ignored or in a run directory, since it can be imported all
        the same.
    read_ignore_files : bool
        Whether the `IGNORE_FILES` apply.
    """
    from pathspec import GitIgnoreSpec

    default_rules = ((folder, GitIgnoreSpec.from_lines(_IGNORED + _CORRESPONDENCE)),)
    walker = _ProjectWalker(ignored_code, read_ignore_files)
    return walker.walk(folder, default_rules, ancestors=frozenset(), is_ignored=False)


class _ProjectWalker(NamedTuple):
    """The recursion of `walk_project`, with its options."""

    with_ignored_code: bool
    reads_ignore_files: bool

    def walk(
        self, folder: Path, rules: _Rules, ancestors: frozenset[Path], *, is_ignored: bool
    ) -> Iterator[Path]:
        """Yield the files in and below a folder.

        ``ancestors`` are the real paths of the folders around it, and empty for the project's own.
        In a folder that ``is_ignored``, only code is yielded.
        """
        real_folder = folder.resolve()
        is_root = not ancestors
        # Stop at a symbolic link that leads back to an enclosing folder.
        if real_folder in ancestors:
            return
        # Skip a subfolder that cannot be entered, such as lost+found.
        if not is_root and not os.access(folder, os.X_OK):
            return
        with os.scandir(folder) as scan:
            entries = list(scan)
        names = {entry.name for entry in entries}

        # A subfolder that is a virtual environment is skipped entirely. A subfolder that is a run
        # directory is treated as ignored.
        if not is_root and _is_environment(folder, names):
            return
        if not is_root and names & _RUN_MARKERS:
            is_ignored = True
        if is_ignored and not self.with_ignored_code:
            return
        # This folder's ignore files apply to everything in and below it.
        if self.reads_ignore_files and not is_ignored:
            rules += _rules_in(folder, names)

        for entry in entries:
            path = folder / entry.name
            if entry.is_dir():
                yield from self._walk_subfolder(
                    path, rules, ancestors | {real_folder}, is_excluded=is_ignored
                )
            elif self._includes_file(path, rules, is_excluded=is_ignored) and entry.is_file():
                yield path

    def _walk_subfolder(
        self, path: Path, rules: _Rules, ancestors: frozenset[Path], *, is_excluded: bool
    ) -> Iterator[Path]:
        if _has_tool_name(path.name):
            return
        is_ignored = is_excluded or _matches(rules, path, is_folder=True)
        if self.with_ignored_code or not is_ignored:
            yield from self.walk(path, rules, ancestors, is_ignored=is_ignored)

    def _includes_file(self, path: Path, rules: _Rules, *, is_excluded: bool) -> bool:
        if self.with_ignored_code and is_code(path.name):
            return True
        return not is_excluded and not _matches(rules, path, is_folder=False)


def _is_environment(folder: Path, names: set[str]) -> bool:
    """Return whether a folder with these entries is an environment or a cache."""
    claims_to_be = folder.name == "node_modules" or not names.isdisjoint(_TOOL_MARKERS)
    # With code in it, the folder is a package, whatever it claims to be.
    return claims_to_be and not any(map(is_code, names))


def _has_tool_name(name: str) -> bool:
    # Kubernetes keeps the files of a volume in "..data" and "..<time>", and links to them.
    if name.startswith(".."):
        return True
    return name in _TOOL_FOLDERS or name.endswith((".egg-info", ".dist-info"))


def is_tool_folder(folder: Path) -> bool:
    """Return whether a folder belongs to version control, an environment, a cache or FedCore."""
    if folder.name in _TOOL_FOLDERS:
        return True
    return any((folder / name).exists() for name in _TOOL_MARKERS | _RUN_MARKERS)


def project_digest(files: Mapping[str, str]) -> str:
    """Return one SHA-256 for the checksums of files, given by their relative paths."""
    return hashlib.sha256(json.dumps(sorted(files.items())).encode()).hexdigest()


def is_code(name: str) -> bool:
    """Return whether a file name is that of a module, a shared library or a shell script."""
    return name.lower().endswith(CODE_SUFFIXES)


def _rules_in(folder: Path, names: set[str]) -> _Rules:
    """Return the rules of the ignore files among the entries of a folder."""
    return tuple((folder, _read_rules(folder / name)) for name in IGNORE_FILES if name in names)


def _read_rules(file: Path) -> GitIgnoreSpec:
    from pathspec import GitIgnoreSpec

    try:
        return GitIgnoreSpec.from_lines(file.read_text("utf-8-sig", "replace").splitlines())
    except ValueError as error:
        raise ValueError(f"{file}: {error}") from None


def _matches(rules: _Rules, path: Path, *, is_folder: bool) -> bool:
    """Return whether the rules ignore a path. The innermost ones that mention it decide."""
    suffix = "/" if is_folder else ""
    for folder, patterns in reversed(rules):
        relative_path = path.relative_to(folder).as_posix() + suffix
        is_ignored = patterns.check_file(relative_path).include
        if is_ignored is not None:
            return is_ignored
    return False
