"""Find the symbolic links in a dataset that confined code could not follow.

Such a link dangles in the sandbox, and most loaders skip it silently, so a job would train on a
part of the data. Its target is not simply shown: whoever can write to the dataset could link to
any file of the site.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from fedcore.tasks.stall_clock_reset import report_progress

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence


class BrokenLink(NamedTuple):
    """A link, and the path on its way that the sandbox lacks."""

    link: Path
    target: Path

    def __str__(self) -> str:
        if not os.access(self.target, os.F_OK):
            return f"{self.link} links to {self.target}, which does not exist or cannot be read"
        return f"{self.link} links to {self.target}, which is not in the dataset's linkTargets"


def find_broken_link(
    data: Path,
    link_targets: Sequence[Path],
    shared: Sequence[Path] = (),
    hidden: Sequence[Path] = (),
) -> BrokenLink | None:
    """Return the first link in ``data`` or ``link_targets`` that would dangle in the sandbox.

    Links may also lead to ``shared``, which all code may read, but not to ``hidden``. This lists
    every folder of the dataset, and enters no link.
    """
    # The sandbox has the data only under its real path, and a granted path under both its names.
    granted = [*link_targets, *shared]
    visible = _as_prefixes([data.resolve(), *granted, *map(Path.resolve, granted)])
    covered = _as_prefixes(map(Path.resolve, hidden))

    for folder in data, *link_targets:
        for link in _list_links(folder.resolve()):
            # The path that a link names may itself pass through a link, so both have to be there.
            named = os.path.normpath(link.parent / link.readlink())
            real = os.path.realpath(link)
            for target in named, real:
                prefix = f"{target}/"
                is_shown = prefix.startswith(visible) and not prefix.startswith(covered)
                if not is_shown or not os.access(target, os.F_OK):
                    return BrokenLink(link, Path(target))
    return None


def _as_prefixes(paths: Iterable[Path]) -> tuple[str, ...]:
    """Return the paths as text with a final slash, which is quick to compare with many links."""
    return tuple(os.path.normpath(path).rstrip("/") + "/" for path in paths)


def _list_links(folder: Path) -> Iterator[Path]:
    try:
        entries = os.scandir(folder)
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return  # the code cannot list it either, with or without a sandbox
    with entries:
        for entry in entries:
            report_progress()
            if entry.is_symlink():
                yield Path(entry)
            elif entry.is_dir():
                yield from _list_links(Path(entry))
