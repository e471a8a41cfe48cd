"""Save the client state that belongs to a large update while that update is being uploaded.

An update must not count before its state is durable. So its upload holds back the last byte until
`StateSaver.wait` has returned. The saving reads the task's memory, so the task is not called before
then either.
"""

from __future__ import annotations

import threading
from concurrent import futures
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.worker.stalls import StallTimer

_REPORT_SECONDS = 5.0


class StateSaver:
    """Saves one state at a time, in its own thread. ``timer`` watches each wait for that."""

    def __init__(self, timer: StallTimer) -> None:
        self._timer = timer
        self._pool = futures.ThreadPoolExecutor(1, thread_name_prefix="state-saver")
        self._saving: futures.Future[None] | None = None

    def start(self, save: Callable[[], None]) -> None:
        """Call a function that makes the latest state durable, and return at once."""
        assert self.is_saved(), "the task has run while its state was being saved"
        self._saving = self._pool.submit(save)

    def is_saved(self) -> bool:
        """Return whether the latest state is durable. If saving has failed, raise its error."""
        if self._saving is None:
            return True
        if not self._saving.done():
            return False
        self._saving.result()
        return True

    def wait(self, report_busy: Callable[[], object] = lambda: None) -> None:
        """Wait until `is_saved`, and call ``report_busy`` every few seconds meanwhile."""
        if self.is_saved():
            return
        assert self._saving is not None
        # Most waits are short, so their times must not shorten the limit for hanging.
        is_untimed = threading.Event()
        is_untimed.set()
        with self._timer.watching("saving", None, is_untimed):
            while futures.wait([self._saving], _REPORT_SECONDS).not_done:
                report_busy()
        self._saving.result()

    def close(self) -> None:
        """Let the saving end, because the next process can send a stored answer only with it."""
        self._pool.shutdown()
