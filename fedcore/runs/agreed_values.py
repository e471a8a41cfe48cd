"""Find the values that a model was trained with, such as its classes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.protocol.agreed_values import AgreedValues
from fedcore.protocol.events import ValuesAgreed
from fedcore.protocol.run_files import BEST_MODEL, EVENTS, MODEL
from fedcore.runs.event_reader import read_events

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.aggregation.tensors.safetensors_header import Layout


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
