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


def can_draw() -> bool:
    """Return whether stderr is a terminal on which the live view can be drawn."""
    return sys.stderr.isatty() and os.environ.get("TERM", "dumb") != "dumb"


def in_notebook() -> bool:
    """Return whether this process is the kernel of a notebook."""
    shell = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    return hasattr(shell, "kernel")


def wrapped(text: str) -> str:
    """Wrap paragraphs to the width of the terminal, if there is one.

    A command in backticks stays on one line, to be copied.
    """
    if not sys.stdout.isatty():
        return text
    width = max(40, min(get_terminal_size().columns, 120))
    paragraphs = re.sub(r"`[^`\n]*`", lambda command: command[0].replace(" ", "\0"), text).split(
        "\n\n"
    )
    return "\n\n".join(
        fill(one, width, break_long_words=False, break_on_hyphens=False) for one in paragraphs
    ).replace("\0", " ")


def align(rows: Sequence[Sequence[object]]) -> str:
    """Return a table as text, with the first column aligned to the left and the others to the
    right.
    """
    texts = [list(map(str, row)) for row in rows]
    widths = [max(map(len, column)) for column in zip(*texts, strict=True)]
    return "\n".join(
        "  ".join([row[0].ljust(widths[0]), *map(str.rjust, row[1:], widths[1:])]).rstrip()
        for row in texts
    )
