"""Waits for a last scrape at the end of a job.

Without it, Prometheus would never see the final values.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping


_SCRAPE_TIMEOUT = "x-prometheus-scrape-timeout-seconds"
_MARGIN_SECONDS = 2.0
"""Allowance for delays that the coordinator cannot see: the network, and the queues on both
sides."""


def linger_seconds(limit_seconds: int, *, monitored: bool, scraped: bool) -> int:
    """Return how long to wait for a last scrape; 0 if nothing scrapes this coordinator."""
    return limit_seconds if monitored or scraped else 0


def seconds_to_spare(headers: Mapping[str, str], took_seconds: float) -> float:
    """Return how much of its timeout a scrape had left; 0 if none.

    Prometheus sends the timeout with each scrape.
    """
    try:
        return max(0.0, float(headers.get(_SCRAPE_TIMEOUT, "inf")) - took_seconds)
    except ValueError:
        return math.inf


class ScrapeTracker:
    """Tracks whether the metrics are scraped, and whether the final ones have been.

    Use it in the event loop's thread.

    Parameters
    ----------
    monitored : bool
        Whether Prometheus is configured to scrape this coordinator, even if it has not done so yet.
    """

    def __init__(self, *, monitored: bool = False) -> None:
        self._monitored = monitored
        self.has_been_scraped = False
        self._spare_seconds = 0.0
        self._fetched = asyncio.Event()

    def linger_seconds(self, limit_seconds: int) -> int:
        """Return how long to wait for a last scrape."""
        return linger_seconds(
            limit_seconds, monitored=self._monitored, scraped=self.has_been_scraped
        )

    def begun(self) -> None:
        """Record the start of a scrape."""
        self.has_been_scraped = True

    def answered(self, *, final: bool, spare_seconds: float = math.inf) -> None:
        """Record the end of a scrape, and whether it included the final values.

        A response that barely met Prometheus's timeout may still have arrived too late. So the wait
        ends only when the spare time of the final scrapes adds up to a safe margin.
        """
        if final:
            self._spare_seconds += spare_seconds
            if self._spare_seconds >= _MARGIN_SECONDS:
                self._fetched.set()

    async def wait(self, seconds: float) -> bool:
        """Wait until the final values have been scraped; return False after ``seconds``."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._fetched.wait(), seconds)
        return self._fetched.is_set()
