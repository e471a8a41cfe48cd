"""Read events.jsonl, and answer questions about a run from a few kinds of its events."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, TypeVar, overload

from fedcore.protocol.events import (
    Event,
    ModelDelivered,
    ResultsDelivered,
    ResultsPromised,
    RunContinued,
    RunFinished,
    RunStarted,
    WorkerRegistered,
    parse_event,
)
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import (
    EVENTS,
    SUMMARY,
)
from fedcore.runs.formats.migration import find_line_upgrade
from fedcore.runs.state import RunState

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from fedcore.protocol.start_model import ModelOrigin


_EventT = TypeVar("_EventT", bound=Event)


@overload
def read_events(
    path: Path, kind: type[_EventT], /, *, size_bytes: int | None = None
) -> Iterator[_EventT]: ...
@overload
def read_events(
    path: Path, /, *kinds: type[Event], size_bytes: int | None = None
) -> Iterator[Event]: ...
def read_events(
    path: Path, /, *kinds: type[Event], size_bytes: int | None = None
) -> Iterator[Event]:
    """Yield the events of an events.jsonl, without incomplete or damaged lines.

    A missing file has no events. Those of an earlier format are converted, and an unknown one
    raises `StoredFormatError`.

    With ``kinds``, only events of those classes are read, which is much faster. With
    ``size_bytes``, only that many bytes at the start of the file are read.
    """
    # Skip lines that do not contain the name of a requested kind, which is much cheaper than
    # parsing them. The name is the default of the class's field `event`. Without kinds, the pattern
    # is empty and matches every line.
    quoted_names = [f'"{kind.model_fields["event"].default}"' for kind in kinds]
    name_pattern = re.compile("|".join(quoted_names).encode())
    accepted_kinds = kinds or (Event,)
    upgrade = find_line_upgrade(path.parent)
    try:
        file = path.open("rb")
    except FileNotFoundError:
        return
    with file:
        position = 0
        for stored_line in file:
            position += len(stored_line)
            if size_bytes is not None and position > size_bytes:
                return
            line = upgrade(stored_line)
            if not name_pattern.search(line):
                continue
            event = read_event(line)
            if isinstance(event, accepted_kinds):
                yield event


def read_event(line: bytes) -> Event | None:
    """Return the event of a line, or None if the line is incomplete or damaged."""
    try:
        return parse_event(line) if line.endswith(b"\n") else None
    except ValueError:
        return None


def read_run_id(run_dir: Path) -> str:
    """Return the id of the run in a directory; an empty string if none has started."""
    return next((event.run_id for event in read_events(run_dir / EVENTS, RunStarted)), "")


def read_origin(run_dir: Path) -> ModelOrigin | None:
    """Return where a run has copied its initial model from; None if it has not, or not started."""
    return next((event.started_from for event in read_events(run_dir / EVENTS, RunStarted)), None)


def read_end(run_dir: Path) -> RunFinished | None:
    """Return how a run has succeeded or failed; None if it is new, running or interrupted."""
    ends = list(read_events(run_dir / EVENTS, RunFinished))
    if ends:
        return ends[-1]
    # The disk may have been too full for the last event, but not for the summary.
    try:
        end = RunFinished.model_validate_json((run_dir / SUMMARY).read_bytes())
    except (FileNotFoundError, ValueError):
        return None
    return end if end.phase in {Phase.SUCCEEDED, Phase.FAILED} else None


def find_undelivered(run_dir: Path) -> set[str]:
    """Return the sites that were away when the run succeeded, and still lack its final model."""
    end = read_end(run_dir)
    if end is None or end.phase is not Phase.SUCCEEDED or not end.undelivered:
        return set()
    delivered = {event.site for event in read_events(run_dir / EVENTS, ModelDelivered)}
    return set(end.undelivered) - delivered


def find_without_results(run_dir: Path) -> set[str]:
    """Return the sites that took part with ``fedcore site run`` and have not confirmed results."""
    events = read_events(run_dir / EVENTS, ResultsPromised, ResultsDelivered, WorkerRegistered)
    return RunState.of(events).without_results


def count_continuations(run_dir: Path) -> int:
    """Return the number of the last request to continue the run that was carried out, or 0."""
    events = read_events(run_dir / EVENTS, RunContinued)
    return max((event.continuations for event in events), default=0)
