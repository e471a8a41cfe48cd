"""Leave notes for the command that has started this process, to be shown when the run ends.

A note may quote the data, so it is not sent to the coordinator. It is appended as a JSON line to
the file that ``FEDCORE_NOTES_FILE`` names, which only ``fedcore run`` sets. A warning without free
text is a caveat instead (`fedcore.protocol.caveats`), which reaches every kind of user.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Literal

NOTES_VARIABLE = "FEDCORE_NOTES_FILE"

NoteKind = Literal["metric_dropped", "task_warning", "must_agree", "failed", "ended"]


def leave_note(kind: NoteKind, text: str = "", file: str = "") -> None:
    """Append a note to a worker's file, by default that of this process if it has one.

    A note that cannot be written is lost.
    """
    file = file or os.environ.get(NOTES_VARIABLE, "")
    if not file:
        return
    line = json.dumps({"kind": kind, "text": text}) + "\n"
    with suppress(OSError), Path(file).open("a", encoding="ascii") as notes:
        notes.write(line)
