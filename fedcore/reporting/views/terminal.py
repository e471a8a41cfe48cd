"""Capabilities of the terminal or notebook."""

from __future__ import annotations

import os
import re
import sys
from shutil import get_terminal_size
from textwrap import fill
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence


_MIN_WIDTH = 40
_MAX_WIDTH = 120
_COMMAND = re.compile(r"`[^`\n]*`")
_UNBREAKABLE_SPACE = "\0"


def can_draw() -> bool:
    """Return whether stderr is a terminal on which the live view can be drawn."""
    return sys.stderr.isatty() and os.environ.get("TERM", "dumb") != "dumb"


def in_notebook() -> bool:
    """Return whether this process is the kernel of a notebook."""
    if "IPython" not in sys.modules:
        return False
    return hasattr(sys.modules["IPython"].get_ipython(), "kernel")


def wrapped(text: str) -> str:
    """Wrap paragraphs to the width of the terminal, if there is one.

    A command in backticks stays on one line, to be copied.
    """
    if not sys.stdout.isatty():
        return text
    width = max(_MIN_WIDTH, min(get_terminal_size().columns, _MAX_WIDTH))
    text = _COMMAND.sub(lambda command: command[0].replace(" ", _UNBREAKABLE_SPACE), text)
    paragraphs = [
        fill(paragraph, width, break_long_words=False, break_on_hyphens=False)
        for paragraph in text.split("\n\n")
    ]
    return "\n\n".join(paragraphs).replace(_UNBREAKABLE_SPACE, " ")


def align(rows: Sequence[Sequence[object]]) -> str:
    """Return a table as text, with the first column aligned left and the others right."""
    texts = [list(map(str, row)) for row in rows]
    widths = [max(map(len, column)) for column in zip(*texts, strict=True)]
    lines = []
    for row in texts:
        cells = [text.rjust(width) for text, width in zip(row, widths, strict=True)]
        cells[0] = row[0].ljust(widths[0])
        lines.append("  ".join(cells).rstrip())
    return "\n".join(lines)
