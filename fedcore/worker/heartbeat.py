"""Send heartbeats while the worker is busy.

The responses tell it as soon as its round is over and its work is no longer needed.

One thread sends them on its own connection. During a round, the coordinator responds when the round
is over or a heartbeat interval has passed. The first heartbeat is sent after 0.2 s, so short orders
send none. Work outside of a round, such as an upload, cannot be superseded, so it sends its first
one after half an interval.
"""

from __future__ import annotations

import math
import threading
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event, log_failure
from fedcore.client.activity import Activity
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason
from fedcore.worker.errors import SessionLostError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.worker.session import Session


_FIRST_SECONDS = 0.2
_MIN_INTERVAL_SECONDS = 0.1


class HeartbeatThread:
    """Sends heartbeats during each `activity`."""

    def __init__(self, session: Session) -> None:
        """Start the thread, which sleeps until there is an activity."""
        self._session = session
        self._changed = threading.Condition()
        self._activity: Activity | None = None
        self._first_beat_at = 0.0
        """When the activity needs its first heartbeat."""
        self._thread_wakes_at = math.inf
        """When the thread will next wake up by itself. It is notified only if that is too late,
        because waking it for every activity would slow down short rounds.
        """
        self._stopping = False
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="heartbeat", daemon=True)
        self._thread.start()

    @contextmanager
    def activity(self, round_number: int | None) -> Iterator[Activity]:
        """Send heartbeats until the block ends; the worker must be registered."""
        activity = Activity(round_number)
        if round_number is None:
            delay = self._session.welcome.heartbeat_seconds / 2
        else:
            delay = _FIRST_SECONDS
        with self._changed:
            self._activity = activity
            self._first_beat_at = time.monotonic() + delay
            if self._stopping:
                activity.superseded.set()
            # Waking the thread takes time, so do it only if it would oversleep.
            if self._first_beat_at < self._thread_wakes_at:
                self._changed.notify()
        try:
            yield activity
        finally:
            with self._changed:
                self._activity = None
            activity.ended.set()

    def hurry_work(self) -> None:
        """Let the current activity save its state, and end early if it may do partial work."""
        with self._changed:
            if self._activity is not None and not self._activity.is_hurried:
                self._activity.checkpoint_requests += 1
                self._activity.is_hurried = True

    def stop_work(self) -> None:
        """Supersede the current activity and all later ones, because the worker is stopping."""
        with self._changed:
            self._stopping = True
            if self._activity is not None:
                self._activity.checkpoint_requests += 1  # first, so that it saves, then stops
                self._activity.superseded.set()

    def close(self) -> None:
        """Stop the thread. The caller has already canceled its requests."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        self._thread.join(_FIRST_SECONDS)

    def _run(self) -> None:
        """Send the heartbeats of one activity after the other, until `close` is called.

        After an error, wait for the end of the activity, which gets no further heartbeats.
        """
        while (activity := self._wait_until_due()) is not None:
            try:
                self._send_heartbeats(activity)
            except WorkerExitError as error:
                # The worker's own next call raises the same error; until then its work is useless.
                log_event("task_abandoned", reason=str(error.status.reason))
                activity.superseded.set()
                if error.status.reason is ExitReason.UNREACHABLE:
                    # Close the session to end the main thread's request: a proxy may have accepted
                    # an update and never respond.
                    self._session.close(str(error.__cause__))
                activity.ended.wait()
            except Exception as error:  # noqa: BLE001 - the thread must survive a bug, or the worker would be considered lost
                log_failure("heartbeat_failed", error)
                activity.ended.wait()
        self._session.disconnect()

    def _wait_until_due(self) -> Activity | None:
        """Wait until an activity needs a heartbeat, and return it; None after `close`."""
        with self._changed:
            while not self._closed:
                now = time.monotonic()
                if now < self._first_beat_at:
                    # Sleep for at most `_FIRST_SECONDS`. If this activity ends meanwhile, the
                    # thread then wakes by itself in time for the next activity's first heartbeat.
                    self._thread_wakes_at = min(self._first_beat_at, now + _FIRST_SECONDS)
                    self._changed.wait(self._thread_wakes_at - now)
                elif self._activity is None:
                    self._thread_wakes_at = math.inf
                    self._changed.wait()
                else:
                    return self._activity
            return None

    def _send_heartbeats(self, activity: Activity) -> None:
        while not activity.ended.is_set():
            began = time.monotonic()
            next_at = began + self._send_heartbeat(activity)
            activity.ended.wait(max(0.0, next_at - time.monotonic()))

    def _send_heartbeat(self, activity: Activity) -> float:
        """Send one heartbeat, and return the seconds from its start to the next one."""
        interval = self._session.welcome.heartbeat_seconds
        try:
            # Work outside of a round, or superseded work, has no progress to report, so only show
            # that the worker is alive.
            if activity.round is None or activity.superseded.is_set():
                self._session.ping()
                return interval
            reply = self._session.heartbeat(
                activity.round, activity.done, wait=True, saved=activity.saved.done
            )
        except SessionLostError as error:
            self._session.renew(error.session)
            return _MIN_INTERVAL_SECONDS
        activity.follow(reply)
        # The coordinator has already delayed its response by one interval.
        return _MIN_INTERVAL_SECONDS
