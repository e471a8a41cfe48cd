"""Notice whether the models that a script saves and reloads are local or global.

Most libraries write their files from C++ or Rust, where no hook of Python sees them. But nearly all
formats store the bytes of an array as they are. So the files that have changed are searched for a
*marker*: the bytes of a few weights. Compressed or converted weights are not found.
"""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.files.project import is_tool_folder
from fedcore.protocol.caveats import CaveatKind, CaveatList

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

_MAX_FOLDERS = 200
_MAX_ENTRIES = 200
"""These limit the time spent in a project that contains its data."""
_CHUNK_BYTES = 1 << 20
MARKER_VALUES = 8


def choose_marker_tensor(sizes: Mapping[str, int]) -> str | None:
    """Return the name of the tensor whose first values are the marker, given all sizes.

    It is the last one that is large enough, because the output layer changes in every step.
    """
    return max(
        reversed(list(sizes)), key=lambda name: min(sizes[name], MARKER_VALUES), default=None
    )


class SavedModels:
    """Watches the files in the working directory, and below the paths among ``arguments``.

    ``read_marker`` returns the marker of the model as it is now.
    """

    def __init__(self, read_marker: Callable[[], bytes], arguments: Sequence[str]) -> None:
        self._read_marker = read_marker
        paths = [Path(argument.rpartition("=")[2]) for argument in arguments]
        outside = [path for path in paths if path.is_absolute() or ".." in path.parts]
        self._roots = [Path.cwd(), *(path.absolute() for path in outside)]
        self._stamps = dict(self._list_files())
        self._global_marker = read_marker()
        self._local_markers: set[bytes] = set()
        self._all_global_markers: set[bytes] = set()
        self._has_saved_local = False
        self._has_saved_global = False
        self._has_trained = False

    def after_load(self) -> None:
        """Note the global model."""
        self._global_marker = self._read_marker()
        self._all_global_markers.add(self._global_marker)
        # With one worker or identical sites, the local model has become the global one.
        if self._global_marker in self._local_markers:
            self._has_saved_global |= self._has_saved_local
            self._local_markers.clear()

    def scan(self) -> None:
        """Search the files that have changed since the last call for the model's weights."""
        marker = self._read_marker()
        is_local = marker != self._global_marker
        if is_local:
            self._local_markers.add(marker)
        for path, stamp in self._list_files():
            if self._stamps.get(path) == stamp:
                continue
            self._stamps[path] = stamp
            # The initial model, which a script may save before it trains, is no result.
            if self._has_trained and contains_marker(path, self._global_marker):
                self._has_saved_global = True
            elif is_local and contains_marker(path, marker):
                self._has_saved_local = True
        self._has_trained |= is_local

    def caveats(self) -> CaveatList:
        """Return a caveat if the ended script has reloaded an old model, or saved only local ones.

        A model is recognized by its marker: the bytes of a few of its weights.
        """
        marker = self._read_marker()
        # Read these two before the scan, which counts any model but the latest global one as local.
        has_reloaded = marker in self._local_markers
        has_saved_local = self._has_saved_local
        self.scan()
        caveats = CaveatList()
        if marker != self._global_marker and marker in self._all_global_markers:
            caveats.add(CaveatKind.RELOADED_EARLIER)
        elif has_reloaded:
            caveats.add(CaveatKind.RELOADED_LOCAL)
        elif has_saved_local and not self._has_saved_global:
            caveats.add(CaveatKind.SAVED_LOCAL)
        return caveats

    def _list_files(self) -> Iterator[tuple[Path, tuple[int, int]]]:
        """Yield the path and the stamp of each file, those near the top first."""
        queue = list(self._roots)
        # The queue grows while it is read.
        for folder in islice(queue, _MAX_FOLDERS):
            for path in _list_folder(folder):
                with suppress(OSError):  # another worker may have removed it
                    if path.is_file():
                        yield path, file_stamp(path)
                    # FedCore's own folders have both local and global models.
                    elif path.name != ".fedcore" and not is_tool_folder(path):
                        queue.append(path)


def _list_folder(folder: Path) -> list[Path]:
    """Return the first entries of a folder, or the path itself if it is a file."""
    try:
        with os.scandir(folder) as entries:
            return [Path(entry) for entry in islice(entries, _MAX_ENTRIES)]
    except OSError:
        return [folder] if os.path.isfile(folder) else []  # noqa: PTH113 - never raises


def file_stamp(path: Path) -> tuple[int, int]:
    """Return what changes when a file is written: its time in nanoseconds, and its size."""
    status = path.stat()
    return status.st_ctime_ns, status.st_size  # a copy may keep the time of modification


def contains_marker(path: Path, marker: bytes) -> bool:
    """Return whether a file has a marker. Zeros are in any file, so they do not count."""
    if not any(marker):
        return False
    # The file is not mapped, because another worker may truncate it meanwhile.
    with suppress(OSError), path.open("rb") as file:
        window = b""
        while chunk := file.read(_CHUNK_BYTES):
            window = window[-len(marker) :] + chunk
            if marker in window:
                return True
    return False
