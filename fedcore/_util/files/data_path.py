"""Paths of data that differ from worker to worker.

In such a path, ``{index}`` stands for a worker's index, and ``{a,b,c}`` for one name per worker.
"""

from __future__ import annotations

import glob
import os
import re
from itertools import count, takewhile
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

INDEX = "{index}"
_NAMES = re.compile(r"\{([^{},]+(?:,[^{},]+)+)\}")


def is_per_worker(path: Path) -> bool:
    """Return whether a path stands for another one at each worker."""
    return INDEX in str(path) or _NAMES.search(str(path)) is not None


def data_of_worker(path: Path | None, index: int) -> Path | None:
    """Return the path of one worker's data, or None if there is no path.

    A list with too few names stays as it is, so the result does not exist.
    """
    return None if path is None else _choose_path(path, index)


def _choose_path(path: Path, index: int) -> Path:
    def choose(listed: re.Match[str]) -> str:
        names = listed[1].split(",")
        return names[index] if index < len(names) else listed[0]

    return Path(_NAMES.sub(choose, str(path).replace(INDEX, str(index))))


def find_matches(pattern: Path) -> list[Path]:
    """Return the paths that match a pattern with ``*``, in alphabetical order.

    If folders match, files are left out: they are more likely a README than a worker's data.
    """
    matches = [Path(match) for match in sorted(glob.glob(str(pattern)))]  # noqa: PTH207 - Path.glob takes no absolute pattern
    return [match for match in matches if match.is_dir()] or matches


def join_paths(paths: list[Path]) -> Path:
    """Return the path that gives each worker one of these absolute paths.

    Unlike a pattern, it keeps its meaning if a folder is added before a worker restarts.

    Raises
    ------
    ValueError
        A name contains a comma or a brace.
    """
    if len(paths) == 1:
        return paths[0]
    parent = Path(os.path.commonpath(paths))
    names = [str(path.relative_to(parent)) for path in paths]
    for name in names:
        if re.search("[{},]", name):
            raise ValueError(f'"{name}" contains a comma or a brace; rename it')
    return parent / f"{{{','.join(names)}}}"


def split_paths(path: Path) -> list[Path]:
    """Return the paths that `join_paths` has joined, or those that exist for ``{index}``."""
    listed = _NAMES.search(str(path))
    if listed is not None:
        indexes: Iterable[int] = range(listed[1].count(",") + 1)
    elif INDEX in str(path):
        indexes = takewhile(lambda index: _choose_path(path, index).exists(), count())
    else:
        return [path]
    return [_choose_path(path, index) for index in indexes]
