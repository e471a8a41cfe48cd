"""Estimate how long a job will go on training."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.engine.state import FINAL_STAGES, rounded

if TYPE_CHECKING:
    from fedcore.coordinator.metrics.recent_rounds import RecentRounds
    from fedcore.engine.engine import Engine
    from fedcore.protocol.progress_response import RoundOutlook


def run_seconds_left(
    engine: Engine, outlook: RoundOutlook | None, recent: RecentRounds
) -> float | None:
    """Return the time until the last round closes, if none stops the job early.

    None if that is unknown. ``outlook`` is that of the open round.
    """
    if engine.end is not None or engine.stage in FINAL_STAGES:
        return 0.0
    left_in_round = 0.0 if outlook is None else outlook.left_s
    later_rounds = engine.spec.rounds - engine.current_round

    # Until a round has closed, the first one stands for the others.
    round_seconds = recent.usual_seconds
    if round_seconds is None:
        if outlook is None or left_in_round is None:
            return None
        round_seconds = recent.seconds_before_restart + outlook.open_s + left_in_round

    # If the end of this round is unknown, the later rounds still give a lower bound.
    if left_in_round is None and not later_rounds:
        return None
    return rounded((left_in_round or 0.0) + later_rounds * round_seconds)
