"""Wait for something that another thread, a process or a cluster does in its own time."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

# Relative, because `python -m tests.cluster` knows this package only as tests.support.
from .limits import HANG_SECONDS

_Result = TypeVar("_Result")
_SHORTEST_PAUSE_SECONDS = 0.005


def eventually(
    condition: Callable[[], _Result | None],
    what: str = "the condition",
    *,
    seconds: float = HANG_SECONDS,
    log: Path | None = None,
) -> _Result:
    """Call ``condition`` until its result is true, and return that result.

    Wait for the very fact that the test needs: a line in a log does not show that another file has
    been written. Pass ``seconds`` only for work that takes minutes.

    Raises
    ------
    AssertionError
        The time is up. The message names ``what`` and quotes the end of ``log``.
    """
    started = time.monotonic()
    while True:
        asked = time.monotonic()
        if result := condition():
            return result
        answered = time.monotonic()
        waited = answered - started
        if waited >= seconds:
            raise AssertionError(f"waited {seconds:.0f} s for {what}{_quote_end(log)}")
        time.sleep(_pause_seconds(waited, check_seconds=answered - asked))


async def eventually_async(condition: Callable[[], object]) -> None:
    """Let the event loop's other tasks run until ``condition`` is true, or raise TimeoutError."""
    async with asyncio.timeout(HANG_SECONDS):
        while not condition():  # noqa: ASYNC110 - an arbitrary condition has no event
            await asyncio.sleep(_SHORTEST_PAUSE_SECONDS)


def _pause_seconds(waited: float, check_seconds: float) -> float:
    # The longer a wait has lasted, the less a small delay matters.
    after_long_wait = min(waited / 50, 0.1)
    # A costly check, such as kubectl, must leave the processor to the work that it waits for.
    after_costly_check = min(3 * check_seconds, 1.0)
    return max(_SHORTEST_PAUSE_SECONDS, after_long_wait, after_costly_check)


def _quote_end(log: Path | None) -> str:
    if log is None:
        return ""
    if not log.exists():
        return f"; {log} is missing"
    end = log.read_text(encoding="utf-8", errors="replace")[-2000:]
    return f"; {log} ends with\n{end.strip()}"
