"""Tell the user about an exception that the coordinator survives, but keeps raising.

Such an error may keep every worker out, while only the coordinator's log says why. It does not end
the job, because an unauthenticated client may have provoked it.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from fedcore._util.text import printable
from fedcore.protocol.events import ErrorRepeated

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

REPEATS = 3
"""An error that is rarer than this is only logged: the client's retry has got past it."""
MAX_REPORTS = 8
_MAX_CHARS = 300


class RepeatedErrors:
    """Counts unexpected exceptions by type, and passes one event for each type to ``report``."""

    def __init__(self, report: Callable[[ErrorRepeated], None]) -> None:
        self._report = report
        self._counts: Counter[type[BaseException]] = Counter()
        self._reports_left = MAX_REPORTS

    def count(self, error: BaseException) -> None:
        """Count an exception that has been logged."""
        kind = type(error)
        self._counts[kind] += 1
        if self._counts[kind] != REPEATS or not self._reports_left:
            return
        self._reports_left -= 1
        text = printable(f"{kind.__name__}: {error}")
        self._report(ErrorRepeated(error=text[:_MAX_CHARS]))

    def handle_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Log and count the exception of a callback. This is an exception handler for asyncio."""
        loop.default_exception_handler(context)
        if "exception" in context:
            self.count(context["exception"])
