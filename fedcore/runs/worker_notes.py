"""Read the notes of a local run's workers: dropped metrics, and warnings and errors of tasks.

`fedcore._util.process.notes` writes them. They lie beside the logs, and are as private.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, NamedTuple

from pydantic import BaseModel

from fedcore._util.process.notes import NoteKind  # noqa: TC001 - pydantic reads the annotations

if TYPE_CHECKING:
    from pathlib import Path

NOTES_SUFFIX = ".notes"


class _WorkerNote(BaseModel):
    kind: NoteKind
    text: str


class WorkerText(NamedTuple):
    """The text of a note, and the worker that has left it."""

    worker: str
    text: str


def find_notes(logs: Path, kind: NoteKind) -> list[WorkerText]:
    """Return the distinct notes of one kind, by worker and then in the order of writing."""
    texts = []
    for worker, notes in _read_notes(logs).items():
        texts += [WorkerText(worker, note.text) for note in notes if note.kind == kind]
    return list(dict.fromkeys(texts))


def find_fatal_error(logs: Path) -> WorkerText | None:
    """Return the error of the first worker whose last attempt has ended with one."""
    for worker, notes in _read_notes(logs).items():
        exits = [note for note in notes if note.kind in {"failed", "ended"}]
        if exits and exits[-1].kind == "failed" and exits[-1].text:
            return WorkerText(worker, exits[-1].text)
    return None


def _read_notes(logs: Path) -> dict[str, list[_WorkerNote]]:
    """Return the notes of each worker, by its name."""
    files = sorted(logs.glob(f"worker-*{NOTES_SUFFIX}"))
    return {file.stem: _read_file(file) for file in files}


def _read_file(file: Path) -> list[_WorkerNote]:
    try:
        lines = file.read_bytes().splitlines()
    except OSError:
        return []
    notes = []
    for line in lines:
        try:
            # pydantic's own parser refuses the surrogates in the name of an undecodable file.
            notes.append(_WorkerNote.model_validate(json.loads(line)))
        except ValueError:
            continue  # the worker was killed while it wrote this line
    return notes
