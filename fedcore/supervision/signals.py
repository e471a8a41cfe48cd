"""Handle SIGINT and SIGTERM: in a loop (`SignalWaiter`), or as a KeyboardInterrupt."""

from __future__ import annotations

import os
import signal
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType

_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def shell_exit_code(returncode: int) -> int:
    """Return an exit code as a shell reports it: 128 + n after signal n, where Python has -n."""
    return 128 - returncode if returncode < 0 else returncode


class SignalWaiter:
    """Handles SIGINT and SIGTERM inside a ``with`` block.

    The descriptor ``waiting`` is readable when one has arrived, and when a child has ended
    (SIGCHLD). Look for ended children after calling `drain_stop_requests`, not before, or an end in
    between is missed.
    """

    def __init__(self) -> None:
        self.waiting, self._writing = os.pipe()
        for end in (self.waiting, self._writing):
            os.set_blocking(end, False)
        self._previous_handlers: dict[signal.Signals, Any] = {}
        self._previous_wakeup_fd = -1

    def __enter__(self) -> None:
        self._previous_wakeup_fd = signal.set_wakeup_fd(self._writing, warn_on_full_buffer=False)
        # Python writes a signal to the pipe only if it has a handler, even one that does nothing.
        for number in (*_STOP_SIGNALS, signal.SIGCHLD):
            self._previous_handlers[number] = signal.signal(number, _ignore)
        # The mask is inherited from whatever started this process.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])

    def __exit__(self, *_: object) -> None:
        signal.set_wakeup_fd(self._previous_wakeup_fd)
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)

    def drain_stop_requests(self) -> int:
        """Return the number of SIGINTs and SIGTERMs since the last call."""
        try:
            numbers = os.read(self.waiting, 4096)  # one byte for each signal
        except BlockingIOError:
            return 0
        return sum(numbers.count(number) for number in _STOP_SIGNALS)

    def close(self) -> None:
        """Close the pipe."""
        os.close(self.waiting)
        os.close(self._writing)


def _ignore(_number: int, _frame: FrameType | None) -> None:
    pass


@contextmanager
def interruptible() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP (a closed terminal) like Ctrl-C, unless they are ignored."""
    with handled_by(signal.default_int_handler, signal.SIGTERM, signal.SIGHUP):
        yield


@contextmanager
def handled_by(
    handler: Callable[[int, FrameType | None], object], *numbers: signal.Signals
) -> Iterator[None]:
    """Replace the handlers of these signals temporarily. Ignored signals stay ignored."""
    previous_handlers = {number: signal.getsignal(number) for number in numbers}
    for number, previous in previous_handlers.items():
        if previous is not signal.SIG_IGN:
            signal.signal(number, handler)
    try:
        yield
    finally:
        for number, previous in previous_handlers.items():
            signal.signal(number, previous)
