"""Find the values that a model was trained with, such as its classes.

Values are *withheld* if the model's file may not have them, as with the hashes of sites. They then
pass only from one run's event log to that of the next.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.protocol.agreed_values import AgreedValues
from fedcore.protocol.events import RunStarted, ValuesAgreed
from fedcore.protocol.run_files import BEST_MODEL, EVENTS, MODEL
from fedcore.runs.event_reader import read_event, read_events

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from fedcore.aggregation.tensors.safetensors_header import Layout

_EVENT_NAME = f'"{ValuesAgreed.model_fields["event"].default}"'.encode()


def read_agreed_values(model: Path, layout: Layout) -> AgreedValues:
    """Return the values of a model, given its file and that file's layout.

    The hashes of sites are not in the file, so they are known only in the run's directory.
    """
    in_header = AgreedValues.of_header(layout.agreed)
    if in_header.hashes or model.name not in {MODEL, BEST_MODEL}:
        return in_header
    return read_logged_values(model.parent)


def read_logged_values(run_dir: Path) -> AgreedValues:
    """Return the values that a run's latest model was trained with."""
    events = list(read_events(run_dir / EVENTS, ValuesAgreed))
    return events[-1].agreed if events else AgreedValues()


def find_withheld_values(lines: Iterable[bytes]) -> AgreedValues | None:
    """Return the values that a run's model lacks, given the lines of its events.jsonl."""
    values = AgreedValues()
    for line in lines:
        event = read_event(line) if _EVENT_NAME in line else None
        if isinstance(event, ValuesAgreed):
            values = event.agreed
    return values if values.is_withheld else None


def read_inherited_values(run_dir: Path) -> AgreedValues | None:
    """Return the withheld values of the model that a run has copied. They precede its start."""
    first = next(read_events(run_dir / EVENTS, ValuesAgreed, RunStarted), None)
    return first.agreed if isinstance(first, ValuesAgreed) else None
