"""The output of the checks, and how they wait."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal, TypeAlias

START_SECONDS = 240
"""Time for pods to start. It is enough for an autoscaler to add a node, and less than the five
minutes that helm waits."""
_POLL_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class CheckResult:
    """One line of the output."""

    level: Literal["ok", "waiting", "warning", "error"]
    text: str


Report: TypeAlias = Callable[[CheckResult], None]


class CheckError(Exception):
    """A check cannot go on. The message has the cause and its remedy."""


class Countdown:
    """The time that a check waits for one thing, from now."""

    def __init__(self, seconds: float) -> None:
        self._clock = asyncio.get_running_loop().time
        self._deadline = self._clock() + seconds

    async def wait(self) -> bool:
        """Pause before the next request; return False if the time is up."""
        await asyncio.sleep(_POLL_SECONDS)
        return self._clock() < self._deadline
