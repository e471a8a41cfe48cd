"""Notice which settings files a script reads, and where it writes.

A settings file counts as code, unless the script also writes it: then it is an output, or a
checkpoint of its own. Python reports each ``open`` to an audit hook (PEP 578). The savers of
PyTorch and safetensors open their files in compiled code, so `watch_savers` wraps them.
"""

from __future__ import annotations

import hashlib
import os
import sys
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedcore.protocol.settings_files import MAX_SETTINGS_FILES, MAX_SETTINGS_PATH_CHARS

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

_SUFFIXES = (".json", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".gin")
_MAX_BYTES = 2**20
"""A larger file is data."""
_NO_SETTINGS = {"data", "dataset", "datasets", "site-packages"}
"""Names of folders."""
_MAX_WRITTEN = 200
_SAVERS = (
    ("torch.serialization", "_open_zipfile_writer", 0),
    ("safetensors.torch", "serialize_file", 1),
    ("safetensors.numpy", "serialize_file", 1),
)
"""The module, the function that it calls to write a file, and the position of the path."""


class _OpenedFiles:
    def __init__(self, arguments: Sequence[str], data: str | None, marks: Path) -> None:
        self._project = Path.cwd()
        self._named = {_absolute(argument.rpartition("=")[2]) for argument in arguments}
        self._data = None if data is None else _absolute(data)
        self._marks = marks
        self.digests: dict[str, str] = {}
        """Of the settings files, when they were first read."""
        self.written: dict[Path, None] = {}
        """The latest files that were opened for writing."""
        self.before_save: Callable[[], None] = lambda: None

    def note_reading(self, path: Path) -> None:
        name = self._name_settings(path)
        if name is None or name in self.digests or len(self.digests) == MAX_SETTINGS_FILES:
            return
        if path.is_file() and path.stat().st_size <= _MAX_BYTES:
            self.digests[name] = ""  # the next line comes here again
            content = path.read_bytes().replace(b"\r\n", b"\n")
            self.digests[name] = hashlib.sha256(content).hexdigest()[:16]

    def note_writing(self, path: Path) -> None:
        # FedCore's own folders have both local and global models.
        if ".fedcore" in path.parts:
            return
        self.written.pop(path, None)
        self.written[path] = None
        if len(self.written) > _MAX_WRITTEN:
            del self.written[next(iter(self.written))]
        # The mark is on disk before the file changes, so a later process knows of it too.
        name = self._name_settings(path)
        if name is not None:
            self._marks.mkdir(exist_ok=True)
            self._mark(name).touch()

    def is_output(self, name: str) -> bool:
        return self._mark(name).exists()

    def _mark(self, name: str) -> Path:
        return self._marks / hashlib.sha256(os.fsencode(name)).hexdigest()

    def _name_settings(self, path: Path) -> str | None:
        """Return the name by which workers compare a settings file; None for any other file."""
        if path.suffix not in _SUFFIXES or (self._data and path.is_relative_to(self._data)):
            return None
        if path.is_relative_to(self._project):
            path = path.relative_to(self._project)
            if any(part in _NO_SETTINGS or part.startswith(".") for part in path.parent.parts):
                return None
        elif path not in self._named:
            return None
        name = path.as_posix()
        return name if len(name) <= MAX_SETTINGS_PATH_CHARS and name.isprintable() else None


_watched: ContextVar[_OpenedFiles | None] = ContextVar("opened_files", default=None)


def watch(arguments: Sequence[str], data: str | None, marks: Path) -> None:
    """Watch this thread from now on. The folder ``marks`` has to survive a restart."""
    _watched.set(_OpenedFiles(arguments, data, marks))
    _install_hook()


def read_settings() -> dict[str, str]:
    """Return a checksum of each settings file that the script has read so far, by its path."""
    files = _watched.get()
    if files is None:
        return {}
    return {name: digest for name, digest in files.digests.items() if not files.is_output(name)}


def list_written() -> list[Path]:
    """Return the latest files that the script has opened for writing, wherever they are."""
    files = _watched.get()
    return [] if files is None else list(files.written)


def watch_savers(before_save: Callable[[], None]) -> None:
    """Track the files that PyTorch and safetensors write, and call ``before_save`` before each."""
    files = _watched.get()
    if files is not None:
        files.before_save = before_save
    for module_name, name, position in _SAVERS:
        saver = getattr(sys.modules.get(module_name), name, None)
        if saver is not None and not hasattr(saver, "__wrapped__"):
            setattr(sys.modules[module_name], name, _watching(saver, position))


def _watching(saver: Callable[..., Any], position: int) -> Callable[..., Any]:
    @wraps(saver)
    def save(*arguments: Any, **options: Any) -> Any:
        files = _watched.get()
        if files is not None:
            files.before_save()
        if position < len(arguments):
            _note(arguments[position], writes=True)
        return saver(*arguments, **options)

    return save


@cache  # a hook cannot be removed
def _install_hook() -> None:
    sys.addaudithook(_on_event)


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open":
        target, _mode, flags = arguments
        _note(target, writes=bool(flags & (os.O_WRONLY | os.O_RDWR)))
    elif event == "os.rename":
        _note(arguments[1], writes=True)


def _note(target: object, *, writes: bool) -> None:
    files = _watched.get()
    if files is None or not isinstance(target, str | os.PathLike):
        return
    # A failure is for the script's own call to report.
    with suppress(OSError, ValueError):
        if writes:
            files.note_writing(_absolute(target))
        elif str(target).endswith(_SUFFIXES):  # checked first, since a dataset opens many files
            files.note_reading(_absolute(target))


def _absolute(path: str | os.PathLike[str]) -> Path:
    return Path(os.path.abspath(path))  # noqa: PTH100 - it removes "..", and keeps links
