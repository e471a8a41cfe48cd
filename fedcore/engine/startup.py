"""The stage STARTING: wait for a quorum of workers and the validation sites, and a little longer
for the others.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.engine.state import EndRequest, Stage
from fedcore.protocol.reasons import EndReason

if TYPE_CHECKING:
    from fedcore.engine.state import SharedState

MIN_START_WAIT_SECONDS = 2.0
MAX_START_WAIT_SECONDS = 30.0


class Startup:
    """Decides when enough workers have registered to begin."""

    def __init__(self, state: SharedState, now: float) -> None:
        self._state = state
        self._started_at = now
        self._quorum_since: float | None = None

    @property
    def deadline(self) -> float | None:
        """When the job fails if it has not started; None without a limit."""
        limit = self._state.spec.startup_deadline_seconds
        return self._started_at + limit if limit else None

    @property
    def begins_at(self) -> float | None:
        """When to begin without the workers that are still starting; None without a quorum.

        After the quorum has registered, wait as long again as that took, within fixed bounds. If
        rounds sample their workers, always wait the maximum: a reproducible sample needs all
        workers, and a small quorum says little about how long the rest will take.
        """
        if self._quorum_since is None:
            return None
        took = (
            MAX_START_WAIT_SECONDS
            if self._state.samples_workers
            else self._quorum_since - self._started_at
        )
        wait = min(max(took, MIN_START_WAIT_SECONDS), MAX_START_WAIT_SECONDS)
        return min(self._quorum_since + wait, math.inf if self.deadline is None else self.deadline)

    @property
    def _is_ready(self) -> bool:
        state = self._state
        validators = map(state.members.at, state.validation_slots)
        return state.members.live_count >= state.required and all(
            one is not None and one.live for one in validators
        )

    def check_deadline(self, now: float) -> EndRequest | None:
        """Return an end request if the job could not start in time, else None."""
        state, live = self._state, self._state.members.live_count
        could_begin = self._quorum_since is not None and self._is_ready
        if could_begin or self.deadline is None or now < self.deadline:
            return None
        lacking = f"{live} of {count(state.required, 'required worker')}"
        lacking += (
            " but not all validation sites" if live >= state.required and not self._is_ready else ""
        )
        lacking = lacking if state.required else "not all workers were ready"
        message = (
            f"{lacking} after {state.spec.startup_deadline_seconds} s (startupDeadlineSeconds)"
        )
        return EndRequest(EndReason.STARTUP_DEADLINE_EXCEEDED, message)

    def advance(self, now: float) -> None:
        """Enter BETWEEN when the wait is over."""
        state, live = self._state, self._state.members.live_count
        if not self._is_ready:
            self._quorum_since = None
            return
        if self._quorum_since is None:
            self._quorum_since = now
        begins_at = self.begins_at
        if live + len(state.gone) >= state.spec.workers.trainers or (
            begins_at is not None and now >= begins_at
        ):
            state.enter(Stage.BETWEEN)
