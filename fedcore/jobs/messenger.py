"""The `fedcore.jobs.interface.Messenger` of the commands and of the Python API."""

from __future__ import annotations

import json
import sys
from dataclasses import dataclass

from fedcore._util.text import printable
from fedcore.reporting.views.terminal import in_notebook


@dataclass(frozen=True, slots=True)
class TerminalMessenger:
    """Writes to stderr, and asks in a terminal or a notebook."""

    log_format: str = "text"

    def say(self, text: str) -> None:
        """Show a line, which may quote what a site has written."""
        if self.log_format == "json":
            text = json.dumps({"event": "message", "message": text})
        print(printable(text), file=sys.stderr)

    def confirm(self, question: str) -> bool | None:
        """Ask a question whose default answer is no. Return None if nobody can be asked."""
        in_terminal = sys.stdin.isatty() and sys.stderr.isatty()
        if not (in_terminal or in_notebook()):
            return None
        print(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
        try:
            return input().strip().lower() in {"y", "yes"}
        except EOFError:
            return False
        except NotImplementedError:  # a notebook that is executed without a user
            return None
