"""Notice that a script runs PyTorch modules, as in a long validation without any step.

A hook on all modules would slow down each layer of each step. So a thread looks at the script's
stack now and then. If the script is in another module than before, it has not hung.
"""

from __future__ import annotations

import sys
import threading
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

_SECONDS_BETWEEN_LOOKS = 0.25
_MODULE_CALL = "_call_impl"
"""The method of ``torch.nn.Module`` through which each forward pass goes."""


class ForwardWatch:
    """Watches the thread that creates it, and calls ``on_progress`` from a thread of its own."""

    def __init__(self, on_progress: Callable[[], None]) -> None:
        self._on_progress = on_progress
        self._watched_thread = threading.get_ident()
        self._last_module: int | None = None
        self._is_stopped = threading.Event()

    def start(self) -> None:
        """Call `look` regularly, until `stop` is called or the watched thread has ended."""
        threading.Thread(target=self._run, name="fedcore-forward-watch", daemon=True).start()

    def stop(self) -> None:
        """End the watch."""
        self._is_stopped.set()

    def _run(self) -> None:
        while not self._is_stopped.wait(_SECONDS_BETWEEN_LOOKS):
            self.look()

    def look(self) -> None:
        """Report progress if the script has entered or left a module since the last look."""
        module = self._find_running_module()
        if module != self._last_module:
            self._last_module = module
            self._on_progress()

    def _find_running_module(self) -> int | None:
        """Return the ID of the innermost module on the script's stack, or None if there is none."""
        frame = sys._current_frames().get(self._watched_thread)  # noqa: SLF001 - documented, despite its name
        if frame is None:
            self.stop()
        while frame is not None and frame.f_code.co_name != _MODULE_CALL:
            frame = frame.f_back
        return None if frame is None else id(frame.f_locals.get("self"))
