"""Call trackers without blocking.

Each has its own thread and a short queue, and is disabled after repeated failures.
"""

from __future__ import annotations

import re
import threading
import time
from collections import deque
from typing import TYPE_CHECKING, Any

from fedcore._util.process.log import log_event

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from fedcore.runs.trackers.protocol import RoundRow, RunInfo, Summary, Tracker
    from fedcore.runs.trackers.registry import Maker

CALL_SECONDS = 30.0
"""Time limit of a call. While a call exceeds it, all further calls fail too."""
MAX_CONSECUTIVE_FAILURES = 5
"""Number of consecutive failures after which a tracker is disabled."""
WAITING = 64
"""Length of the queue, because short rounds may be faster than a tracker on the network."""
END_SECONDS = 10.0
"""Time for remaining calls after the end of a run."""
INTERRUPTED_SECONDS = 3.0
"""Time for remaining calls after an interruption."""
_CREDENTIALS = re.compile(r"(?<=//)[^/\s@]+@")
"""Matches credentials in URLs, which errors may contain."""


class Trackers:
    """Forwards calls to several trackers without ever raising or blocking.

    Parameters
    ----------
    makers : Mapping
        Constructor of each tracker by name, called in the tracker's thread.
    clock : callable
        Monotonic clock in seconds.
    """

    def __init__(
        self, makers: Mapping[str, Maker] | None = None, clock: Callable[[], float] = time.monotonic
    ) -> None:
        makers = makers or {}
        self._deliveries = {name: _Delivery(name, make, clock) for name, make in makers.items()}

    @property
    def errors(self) -> dict[str, int]:
        """Number of failed calls by tracker."""
        return {name: delivery.errors() for name, delivery in self._deliveries.items()}

    @property
    def stuck(self) -> bool:
        """Whether a call is still running. If so, the interpreter may not exit normally either."""
        return any(delivery.stuck for delivery in self._deliveries.values())

    def on_run_start(self, run: RunInfo) -> None:
        """Start all trackers. It must be the first call."""
        for delivery in self._deliveries.values():
            delivery.start(run)

    def log_round(self, row: RoundRow) -> None:
        """Log a round."""
        for delivery in self._deliveries.values():
            delivery.offer("log_round", row)

    def on_run_end(self, summary: Summary) -> None:
        """Log the result of the run."""
        for delivery in self._deliveries.values():
            delivery.offer("on_run_end", summary)

    def close(self, seconds: float) -> None:
        """Wait for remaining calls, at most ``seconds`` for all trackers together.

        Unfinished calls count as failed.
        """
        deadline = time.monotonic() + seconds
        for delivery in self._deliveries.values():
            delivery.finish()
        for delivery in self._deliveries.values():
            delivery.wait(max(0.0, deadline - time.monotonic()))


class _Delivery:
    """A tracker with its thread and queue."""

    def __init__(self, name: str, make: Maker, clock: Callable[[], float]) -> None:
        """Prepare the queue and the thread. ``make`` creates the tracker later, in that thread."""
        self._name = name
        self._make = make
        self._clock = clock
        self._run: RunInfo | None = None
        self._tracker: Tracker | None = None
        """None until its ``on_run_start`` has succeeded."""
        self._changed = threading.Condition()
        self._waiting: deque[tuple[str, Any]] = deque()
        """The queued calls, each as the name of a tracker's method and its argument."""
        self._running_since: float | None = None
        """When the running call began; None between calls."""
        self._is_overdue = False
        """Whether the running call has taken too long, and has been counted as failed."""
        self._errors = 0
        self._consecutive_failures = 0
        self._has_ended = False
        """Whether the run has ended, so that no more calls are accepted."""
        self._is_off = False
        """Whether the tracker was turned off after too many failures."""
        # A daemon thread, because a call that hangs must not keep the process alive.
        self._thread = threading.Thread(target=self._deliver, name=f"tracker-{name}", daemon=True)

    def errors(self) -> int:
        with self._changed:
            self._check_time_limit()
            return self._errors

    @property
    def stuck(self) -> bool:
        return self._thread.is_alive()

    def start(self, run: RunInfo) -> None:
        self._run = run
        self._thread.start()
        self.offer("on_run_start", run)

    def offer(self, method: str, argument: Any) -> None:
        with self._changed:
            self._check_time_limit()
            if self._has_ended or self._is_off:
                return
            if self._is_overdue or len(self._waiting) >= WAITING:
                self._count_failure("the tracker is too slow")
                return
            self._waiting.append((method, argument))
            self._changed.notify()

    def finish(self) -> None:
        with self._changed:
            self._has_ended = True
            self._changed.notify()

    def wait(self, seconds: float) -> None:
        if self._run is None:
            return
        self._thread.join(seconds)
        with self._changed:
            unfinished = len(self._waiting)
            if self._running_since is not None and not self._is_overdue:
                unfinished += 1
            if unfinished:
                self._waiting.clear()
                self._errors += unfinished
                self._is_overdue = True
                log_event("tracker_not_told", at="warning", tracker=self._name, calls=unfinished)

    # -- in the tracker's thread -------------------------------------------------------------------

    def _deliver(self) -> None:
        """Make the queued calls one by one, until the run has ended or the tracker is off."""
        while (call := self._next()) is not None:
            method, argument = call
            error: BaseException | None = None
            try:
                self._call(method, argument)
            except BaseException as raised:  # noqa: BLE001 - a tracker must never affect the run
                error = raised
            with self._changed:
                # A call that took too long has already been counted as a failure while it was
                # running.
                was_counted = self._is_overdue
                self._is_overdue = False
                self._running_since = None
                if error is None:
                    self._consecutive_failures = 0
                elif not was_counted:
                    self._count_failure(f"{type(error).__name__}: {error}")

    def _next(self) -> tuple[str, Any] | None:
        with self._changed:
            self._changed.wait_for(lambda: self._waiting or self._has_ended or self._is_off)
            if not self._waiting:
                return None
            self._running_since = self._clock()
            return self._waiting.popleft()

    def _call(self, method: str, argument: Any) -> None:
        # If the start has failed, it is repeated before any other call.
        if self._tracker is None:
            assert self._run is not None
            tracker = self._make()
            tracker.on_run_start(self._run)
            self._tracker = tracker
        if method != "on_run_start":
            getattr(self._tracker, method)(argument)

    # -- with the lock held ------------------------------------------------------------------------

    def _check_time_limit(self) -> None:
        """Count a call that exceeds its time limit as failed, once."""
        if self._running_since is None or self._is_overdue:
            return
        if self._clock() - self._running_since > CALL_SECONDS:
            self._is_overdue = True
            self._count_failure(f"no response for {CALL_SECONDS:g} s")

    def _count_failure(self, why: str) -> None:
        """Count a failure, and turn the tracker off after too many in a row."""
        # The message is logged, so remove any credentials from it.
        why = _CREDENTIALS.sub("", why)
        self._errors += 1
        self._consecutive_failures += 1
        if self._consecutive_failures == 1:  # log only the first of several consecutive failures
            log_event("tracker_failed", at="warning", tracker=self._name, error=why)
        if self._consecutive_failures >= MAX_CONSECUTIVE_FAILURES and not self._is_off:
            self._is_off = True
            self._waiting.clear()
            self._changed.notify()
            log_event(
                "tracker_off",
                at="warning",
                tracker=self._name,
                failures=self._consecutive_failures,
                error=why,
            )
