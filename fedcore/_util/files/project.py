"""List the files that make up a project: what ``kubectl fedjob submit`` ships, and what a site
approves.
"""

from __future__ import annotations

import hashlib
import json
import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping
    from pathlib import Path

    from pathspec import GitIgnoreSpec

    _Rules = tuple[tuple[Path, GitIgnoreSpec], ...]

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
_LETTERS = ("*.invitation", "*.reply")
"""What an organizer and its sites send each other."""
_TOOL_FOLDERS = frozenset({".git", ".hg", ".svn", ".jj", ".ipynb_checkpoints", "__pycache__"})
_TOOL_MARKERS = frozenset({"pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"})
"""A folder that contains one of these is an environment or a cache."""
_RUN_MARKERS = frozenset({".lock", "runner.lock", "sweep.lock"})
"""A folder that contains one of these belongs to a run, a sweep or a site."""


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
    files, inside = list(walk_project(folder)), folder.resolve()
    for path in files:
        if not path.resolve().is_relative_to(inside):
            raise ValueError(
                f"{path} is a link to {path.resolve()}, outside the project; copy it, or list it "
                f"in {IGNORE_FILES[1]}"
            )
    return sorted(files)


def walk_project(
    folder: Path, *, ignored_code: bool = False, also_ignore: Collection[Path] = ()
) -> Iterator[Path]:
    """Yield the files of a project in any order, following all symbolic links.

    Parameters
    ----------
    folder : Path
    ignored_code : bool
        Also yield code that is hidden, ignored or in a run directory, since it can be imported all
        the same.
    also_ignore : collection of Path
        Further files and folders to ignore, without symbolic links in their paths.
    """
    from pathspec import GitIgnoreSpec

    def walk(here: Path, rules: _Rules, above: frozenset[Path], *, ignored: bool) -> Iterator[Path]:
        real = here.resolve()
        # A loop of links, or a folder such as lost+found.
        if real in above or (above and not os.access(here, os.X_OK)):
            return
        with os.scandir(here) as found:
            entries = list(found)
        names = {entry.name for entry in entries}
        if (
            above
            and (names & _TOOL_MARKERS or here.name == "node_modules")
            and not any(map(is_code, names))
        ):
            return  # with code in it, the folder is a package, whatever it claims to be
        ignored = ignored or bool(above and names & _RUN_MARKERS)
        if ignored and not ignored_code:
            return
        if not ignored:
            rules += tuple(
                (here, _read_rules(here / name)) for name in IGNORE_FILES if name in names
            )
        for entry in entries:
            name = entry.name
            if entry.is_dir():
                # Kubernetes keeps the files of a volume in "..data" and "..<time>", and links to
                # them.
                if (
                    name not in _TOOL_FOLDERS
                    and not name.startswith("..")
                    and not name.endswith((".egg-info", ".dist-info"))
                ):
                    left_out = (
                        ignored
                        or real / name in also_ignore
                        or _is_ignored(here / name, "/", rules)
                    )
                    if ignored_code or not left_out:
                        yield from walk(here / name, rules, above | {real}, ignored=left_out)
                continue
            needed = ignored_code and is_code(name)
            if (
                needed
                or not (
                    ignored or real / name in also_ignore or _is_ignored(here / name, "", rules)
                )
            ) and entry.is_file():
                yield here / name

    return walk(
        folder,
        ((folder, GitIgnoreSpec.from_lines(_IGNORED + _LETTERS)),),
        frozenset(),
        ignored=False,
    )


def is_tool_folder(folder: Path) -> bool:
    """Return whether a folder belongs to version control, an environment, a cache, a run, a sweep
    or a site.
    """
    return folder.name in _TOOL_FOLDERS or any(
        (folder / name).exists() for name in _TOOL_MARKERS | _RUN_MARKERS
    )


def project_digest(files: Mapping[str, str]) -> str:
    """Return one SHA-256 for the checksums of files, given by their relative paths."""
    return hashlib.sha256(json.dumps(sorted(files.items())).encode()).hexdigest()


def is_code(name: str) -> bool:
    """Return whether a file name is that of a module, a shared library or a shell script."""
    return name.lower().endswith(CODE_SUFFIXES)


def _read_rules(file: Path) -> GitIgnoreSpec:
    from pathspec import GitIgnoreSpec

    try:
        return GitIgnoreSpec.from_lines(file.read_text("utf-8-sig", "replace").splitlines())
    except ValueError as error:
        raise ValueError(f"{file}: {error}") from None


def _is_ignored(path: Path, suffix: str, rules: _Rules) -> bool:
    """Return the verdict of the innermost rules that mention a path.

    ``suffix`` is ``/`` for a folder.
    """
    for folder, patterns in reversed(rules):
        if (
            verdict := patterns.check_file(path.relative_to(folder).as_posix() + suffix).include
        ) is not None:
            return verdict
    return False
