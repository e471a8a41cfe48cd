"""Handle SIGINT and SIGTERM in a loop (`SignalWaiter`), or as a KeyboardInterrupt (`interruptible`,
`delay_interrupt`).
"""

from __future__ import annotations

import os
import signal
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType

_SIGNALS = (signal.SIGINT, signal.SIGTERM)


class SignalWaiter:
    """Handles SIGINT and SIGTERM inside a ``with`` block.

    The descriptor ``waiting`` is readable when one has arrived, and when a child has ended
    (SIGCHLD). Look for ended children after calling `taken`, not before, or an end in between is
    missed.
    """

    def __init__(self) -> None:
        self.waiting, self._writing = os.pipe()
        for end in (self.waiting, self._writing):
            os.set_blocking(end, False)
        self._before: dict[signal.Signals, Any] = {}
        self._fd_before = -1

    def __enter__(self) -> None:
        self._fd_before = signal.set_wakeup_fd(self._writing, warn_on_full_buffer=False)
        self._before = {
            number: signal.signal(number, _ignore) for number in (*_SIGNALS, signal.SIGCHLD)
        }
        # The mask is inherited from whatever started this process.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])

    def __exit__(self, *_: object) -> None:
        signal.set_wakeup_fd(self._fd_before)
        for number, handler in self._before.items():
            signal.signal(number, handler)

    def taken(self) -> int:
        """Return the number of SIGINTs and SIGTERMs since the last call."""
        try:
            return sum(number in _SIGNALS for number in os.read(self.waiting, 4096))
        except BlockingIOError:
            return 0

    def close(self) -> None:
        """Close the pipe."""
        os.close(self.waiting)
        os.close(self._writing)


def _ignore(_number: int, _frame: FrameType | None) -> None:
    pass


@contextmanager
def interruptible() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP (a closed terminal) like Ctrl-C, unless they are ignored."""
    with _handled_by(signal.default_int_handler, signal.SIGTERM, signal.SIGHUP):
        yield


@contextmanager
def delay_interrupt() -> Iterator[None]:
    """Delay an interrupt until the end of the block, so that a process cannot start without being
    recorded.
    """
    taken: list[int] = []
    try:
        with _handled_by(lambda number, _: taken.append(number), *_SIGNALS, signal.SIGHUP):
            yield
    finally:
        if taken:
            raise KeyboardInterrupt


@contextmanager
def _handled_by(
    handler: Callable[[int, FrameType | None], object], *numbers: signal.Signals
) -> Iterator[None]:
    """Replace the handlers of these signals temporarily. Ignored signals stay ignored."""
    before = {number: signal.getsignal(number) for number in numbers}
    for number, usual in before.items():
        if usual is not signal.SIG_IGN:
            signal.signal(number, handler)
    try:
        yield
    finally:
        for number, usual in before.items():
            signal.signal(number, usual)
