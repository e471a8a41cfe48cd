"""Answer the progress reports of a script's processes."""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING

from fedcore.integrations.scripts.messages import ScriptVerdict

if TYPE_CHECKING:
    from collections.abc import Collection

    from fedcore.integrations.scripts.messages import ScriptProgress
    from fedcore.tasks.task import Work

_SECONDS_BETWEEN_REPORTS = 1.0
_WORK_BETWEEN_REPORTS = 0.01
"""A round that may be stopped early also reports after each such part of its work."""
_MAX_GROWTH = 2.0
"""Two reports in quick succession must not silence a script whose other steps are slow."""


class ProgressJudge:
    """Passes a round's progress on to its `Work`, and decides when to hear of it again."""

    def __init__(self, work: Work) -> None:
        self._work = work
        self._previous: tuple[float, float] | None = None
        """The time and the fraction of the last report."""

    def decide(self, progress: Collection[ScriptProgress]) -> ScriptVerdict:
        """Answer the reports of all processes."""
        fractions = [report.done for report in progress if report.done is not None]
        if not fractions:
            return ScriptVerdict()  # they only offer a checkpoint
        done = min(fractions)
        self._work.report(done)
        should_stop = all(report.can_stop for report in progress) and self._work.should_stop()
        # Once its result is no longer wanted, a script reports each step until it can be stopped.
        if self._work.superseded():
            return ScriptVerdict(should_stop=all(report.can_abandon for report in progress))

        now = time.monotonic()
        reports_to_skip = 0
        if self._previous is not None:
            previous_time, previous_done = self._previous
            skipped = max(report.skipped for report in progress)
            reports_to_skip = self._plan_gap(
                skipped, seconds=now - previous_time, fraction=done - previous_done
            )
        self._previous = (now, done)
        return ScriptVerdict(should_stop, reports_to_skip)

    def _plan_gap(self, skipped: int, seconds: float, fraction: float) -> int:
        """Return how many reports to skip, given the reports, time and work of the last gap."""
        # Scale the last gap so that the next one takes the desired time.
        scale = _MAX_GROWTH
        if seconds > 0:
            scale = min(scale, _SECONDS_BETWEEN_REPORTS / seconds)
        # A script can be stopped only when it reports, so then limit the work in a gap too.
        if self._work.may_stop_early and fraction > 0:
            scale = min(scale, _WORK_BETWEEN_REPORTS / fraction)
        # A gap consists of the skipped reports and the one that is sent.
        last_gap = skipped + 1
        next_gap = math.floor(last_gap * scale)
        return max(next_gap - 1, 0)
