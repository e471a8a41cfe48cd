"""Bring a run directory to the newest format: in memory to read it, and on disk to continue it.

A step converts each file by itself, and leaves one that it has already converted unchanged. So a
reader may meet a migration at any point, and after a kill, the next attempt repeats the step.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.files.checksums import load_checked
from fedcore._util.files.sync import write_atomically
from fedcore._util.installation import ExtensionError
from fedcore.protocol.format_number import (
    StoredFormatError,
    damaged_file,
    read_format,
    replace_file,
    unknown_format,
    write_format,
)
from fedcore.protocol.run_files import EVENTS, MODEL, RUN_FORMAT, VERSIONS
from fedcore.runs.formats import format_1

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from pathlib import Path
    from typing import Any


class _Step(NamedTuple):
    """What turns one format into the next."""

    list_conversions: Callable[[Path], Mapping[str, Callable[[bytes], bytes]]] = lambda _run_dir: {}
    """Returns what converts a file, by the pattern of its path. Damage raises ValueError."""
    event_line: Callable[[bytes], bytes] | None = None


_STEPS = {1: _Step(format_1.list_conversions, format_1.upgrade_event_line), 2: _Step(), 3: _Step()}
"""By the format that they read."""
_KNOWN = {*_STEPS, RUN_FORMAT}
_CHECKPOINT_SCHEMAS = range(3, RUN_FORMAT + 1)
"""A checkpoint states the format that has written it, but 3 for formats 1 and 2."""


def find_format(run_dir: Path) -> int:
    """Return the format of a run directory, or raise `StoredFormatError`."""
    stated = read_format(run_dir, _KNOWN, _advice(run_dir))
    if stated is not None:
        return stated
    return 1 if format_1.is_format_1(run_dir) else 2


def check_format(run_dir: Path) -> None:
    """Raise `StoredFormatError` unless a run and its checkpoints have a format that is known."""
    is_format_1 = find_format(run_dir) == 1
    for path, state in _read_checkpoints(run_dir):
        if state["schema"] not in _CHECKPOINT_SCHEMAS:
            raise unknown_format(path, state["schema"], state["fedcore"], _advice(run_dir))
        if format_1.is_old_checkpoint(state) and not is_format_1:
            raise StoredFormatError(
                f"{path} has format 1, unlike the rest of its run. Nothing was changed. Restore "
                "the whole directory from one backup"
            )


def read_run_file(run_dir: Path, name: str) -> bytes:
    """Return a file of a run as the newest format has it. A damaged one is returned as it is.

    Raises OSError and `StoredFormatError`.
    """
    steps = _list_steps(run_dir)  # first, because a migration may end meanwhile
    content = (run_dir / name).read_bytes()
    for step in steps:
        for pattern, convert in step.list_conversions(run_dir).items():
            if PurePosixPath(name).match(pattern):
                with suppress(ValueError):
                    content = convert(content)
    return content


def find_line_upgrade(run_dir: Path) -> Callable[[bytes], bytes]:
    """Return what gives a line of a run's events.jsonl the newest format."""
    conversions = [step.event_line for step in _list_steps(run_dir) if step.event_line]

    def upgrade(line: bytes) -> bytes:
        for convert in conversions:
            line = convert(line)
        return line

    return upgrade


def migrate_run(run_dir: Path) -> None:
    """Give a run directory the newest format, also a new one. The caller holds its lock.

    Raises
    ------
    StoredFormatError
        Its format is unknown, or a file that has to be converted is damaged.
    OSError
        It cannot be written.
    """
    check_format(run_dir)
    for number in range(find_format(run_dir), RUN_FORMAT):
        step = _STEPS[number]
        # Convert all files before the first is replaced, so that a refusal changes nothing.
        converted = dict(_convert_files(run_dir, step))
        if converted or step.event_line:
            write_format(run_dir, number)  # its files are about to look like those of the next
        for path, content in converted.items():
            replace_file(path, content)
        if step.event_line and (run_dir / EVENTS).exists():
            with (run_dir / EVENTS).open("rb") as log:
                write_atomically(run_dir / EVENTS, map(step.event_line, log))
        write_format(run_dir, number + 1)


def _list_steps(run_dir: Path) -> list[_Step]:
    return [_STEPS[number] for number in range(find_format(run_dir), RUN_FORMAT)]


def _convert_files(run_dir: Path, step: _Step) -> Iterator[tuple[Path, bytes]]:
    for pattern, convert in step.list_conversions(run_dir).items():
        for path in sorted(run_dir.glob(pattern)):
            try:
                yield path, convert(path.read_bytes())
            except ExtensionError as error:
                raise StoredFormatError(f"{path} cannot be migrated: {error}") from None
            except ValueError:
                raise StoredFormatError(f"{damaged_file(path)}, or delete it") from None


def _read_checkpoints(run_dir: Path) -> Iterator[tuple[Path, dict[str, Any]]]:
    """Yield the JSON file of each intact checkpoint, with its content."""
    for path in sorted((run_dir / VERSIONS).glob("*.json")):
        with suppress(FileNotFoundError, ValueError):  # pruned meanwhile, or damaged
            yield path, load_checked(path.read_bytes())


def _advice(run_dir: Path) -> str:
    return (
        "Use that version, or start a new run with task.initialWeights from its model: "
        f"{run_dir / MODEL}, or if it has not ended, the newest in {run_dir / VERSIONS}"
    )
