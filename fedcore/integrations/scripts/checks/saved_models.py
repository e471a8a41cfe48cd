"""Notice whether the models that a script saves and reloads are local or global.

Most libraries write their files from C++ or Rust, where no hook of Python sees them. But nearly all
formats store the bytes of an array as they are. So the files that have changed are searched for a
*marker*: the bytes of a few weights. Compressed or converted weights are not found.
"""

from __future__ import annotations

import os
from collections import deque
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.files.project import is_tool_folder
from fedcore.integrations.scripts.opened_files import list_written, watch_savers
from fedcore.protocol.caveats import CaveatKind, CaveatList

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

_MAX_FOLDERS = 200
_MAX_ENTRIES = 200
"""These limit the time spent in a project that contains its data."""
_CHUNK_BYTES = 1 << 20
MARKER_VALUES = 8
_MAX_OLD_MARKERS = 100
"""Files that are written after the loop are searched for so many of the latest local models."""


def choose_marker_tensor(sizes: Mapping[str, int]) -> str | None:
    """Return the name of the tensor whose first values are the marker, given all sizes.

    It is the last one that is large enough, because the output layer changes in every step.
    """
    return max(
        reversed(list(sizes)), key=lambda name: min(sizes[name], MARKER_VALUES), default=None
    )


class SavedModels:
    """Watches the files in the working directory, those below the paths among ``arguments``,
    and any others that the script is seen to write.

    ``read_marker`` returns the marker of the model as it is now.
    """

    def __init__(self, read_marker: Callable[[], bytes], arguments: Sequence[str]) -> None:
        self._read_marker = read_marker
        paths = [Path(argument.rpartition("=")[2]) for argument in arguments]
        outside = [path for path in paths if path.is_absolute() or ".." in path.parts]
        self._roots = [Path.cwd(), *(path.absolute() for path in outside)]
        self._stamps = dict(self._list_files())
        self._global_marker = read_marker()
        self._local_markers: list[bytes] = []
        self._all_global_markers: set[bytes] = set()
        self._has_trained = False
        # What each file holds now. A file without a known model is in neither set.
        self._local_files: set[Path] = set()
        self._global_files: set[Path] = set()
        self._once_global_files: set[Path] = set()
        self._saved_markers: deque[bytes] = deque(maxlen=_MAX_OLD_MARKERS)
        """Those of the local models at the calls of a saver since the last scan."""
        watch_savers(self._note_save)

    def _note_save(self) -> None:
        """Note the model that is being saved, which training may change before the next scan."""
        marker = self._read_marker()
        if marker != self._global_marker:
            self._saved_markers.append(marker)

    def after_load(self) -> None:
        """Note the global model."""
        self._global_marker = self._read_marker()
        self._all_global_markers.add(self._global_marker)
        # With one worker or identical sites, the local model has become the global one.
        if self._global_marker in self._local_markers:
            self._global_files |= self._local_files
            self._local_files.clear()
            self._local_markers.clear()

    def scan(self) -> None:
        """Search the files that have changed since the last call for the model's weights."""
        marker = self._read_marker()
        is_local = marker != self._global_marker
        new_markers = [*self._saved_markers, marker] if is_local else [*self._saved_markers]
        self._saved_markers.clear()
        self._local_markers += new_markers
        self._judge_changed_files(new_markers)
        self._has_trained |= is_local

    def _judge_changed_files(self, local_markers: Sequence[bytes]) -> None:
        """Note whether each changed file holds the global model, one of these, or neither."""
        for path, stamp in self._list_files():
            if self._stamps.get(path) == stamp:
                continue
            self._stamps[path] = stamp
            self._local_files.discard(path)
            self._global_files.discard(path)
            # The initial model, which a script may save before it trains, is no result.
            if self._has_trained and contains_marker(path, self._global_marker):
                self._global_files.add(path)
                self._once_global_files.add(path)
            elif _contains_any(path, local_markers):
                self._local_files.add(path)

    def caveats(self) -> CaveatList:
        """Return a caveat if the ended script has reloaded an old model, or left a local one.

        A model is recognized by its marker: the bytes of a few of its weights.
        """
        marker = self._read_marker()
        # The script may have kept its best local model in memory, and saved it only now.
        self._judge_changed_files(self._local_markers[-_MAX_OLD_MARKERS:])
        misleading_files = self._find_misleading_files()
        caveats = CaveatList()
        if marker != self._global_marker and marker in self._all_global_markers:
            caveats.add(CaveatKind.RELOADED_EARLIER)
        elif marker in self._local_markers:
            caveats.add(CaveatKind.RELOADED_LOCAL)
        elif misleading_files:
            caveats.add(CaveatKind.SAVED_LOCAL, *sorted({path.name for path in misleading_files}))
        return caveats

    def _find_misleading_files(self) -> list[Path]:
        """Return the files with a local model that someone would take for the job's result."""
        local_files = [path for path in self._local_files if path.exists()]
        if not any(path.exists() for path in self._global_files):
            return local_files
        # Beside a global model, the checkpoints of single epochs are harmless. But people prefer a
        # file called "best", and trust one to which the script also saves global models.
        return [
            path
            for path in local_files
            if "best" in path.name.lower() or path in self._once_global_files
        ]

    def _list_files(self) -> Iterator[tuple[Path, tuple[int, int]]]:
        """Yield the path and the stamp of each file, those near the top first."""
        for path in list_written():
            with suppress(OSError):
                if path.is_file():
                    yield path, file_stamp(path)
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
    return _contains_any(path, [marker])


def _contains_any(path: Path, markers: Iterable[bytes]) -> bool:
    wanted = {marker for marker in markers if any(marker)}
    if not wanted:
        return False
    overlap = max(map(len, wanted))
    # The file is not mapped, because another worker may truncate it meanwhile.
    with suppress(OSError), path.open("rb") as file:
        window = b""
        while chunk := file.read(_CHUNK_BYTES):
            window = window[-overlap:] + chunk
            if any(marker in window for marker in wanted):
                return True
    return False
