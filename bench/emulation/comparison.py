"""Repeat a measurement within a time limit, in turn with this checkout and with another."""

from __future__ import annotations

import contextlib
import signal
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from bench.harness.checkouts import using_checkout
from bench.harness.figures import summarize, tell
from bench.harness.job import ROOT

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

Figures = dict[str, float]


@contextlib.contextmanager
def time_limit(seconds: int) -> Iterator[None]:
    """Exit in good order if the ``with`` block takes longer."""
    message = f"a run took more than {seconds} s; choose smaller sizes, or raise --timeout-s"
    signal.signal(signal.SIGALRM, lambda *_: sys.exit(message))
    signal.alarm(seconds)
    try:
        yield
    finally:
        signal.alarm(0)


@dataclass(frozen=True)
class Comparison:
    """How often to run, for how long at most, and against which other checkout."""

    checkout: Path | None
    repeats: int
    timeout_seconds: int

    def measure(self, run: Callable[[], Figures], compared: Sequence[str]) -> dict[str, Any]:
        """Return the median and the range of each figure of ``run``.

        With another checkout, ``control`` has its figures, and ``versus_control`` has ours divided
        by its own, for the names in ``compared``.
        """
        if self.checkout is None:
            return summarize([self._run_with(ROOT, run) for _ in range(self.repeats)])

        ours: list[Figures] = []
        theirs: list[Figures] = []
        turns = [(self.checkout, theirs), (ROOT, ours)]
        for _ in range(self.repeats):
            for checkout, runs in turns:
                runs.append(self._run_with(checkout, run))
            turns.reverse()  # take turns at going first

        ratios = [
            {name: own[name] / control[name] for name in compared}
            for own, control in zip(ours, theirs, strict=True)
        ]
        return summarize(ours) | {"control": summarize(theirs), "versus_control": summarize(ratios)}

    def _run_with(self, checkout: Path, run: Callable[[], Figures]) -> Figures:
        with using_checkout(checkout), time_limit(self.timeout_seconds):
            figures = run()
        shown = ", ".join(f"{name} {value:.4g}" for name, value in figures.items())
        tell(f"{checkout}: {shown}")
        return figures
