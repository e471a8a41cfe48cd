"""The stage STARTING.

The job waits for a quorum of workers and for the validation sites, and a little longer for the
others.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from fedcore._util.text import count, first_names
from fedcore.engine.state import EndRequest, Stage
from fedcore.protocol.reasons import EndReason

if TYPE_CHECKING:
    from fedcore.engine.state import SharedState

MIN_START_WAIT_SECONDS = 2.0
MAX_START_WAIT_SECONDS = 30.0
_MAX_NAMES = 5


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
        workers, and a small quorum says little about how long the rest will take. Workers that have
        registered and are loading their data are awaited for longer.
        """
        if self._quorum_since is None:
            return None
        if self._state.samples_workers:
            wait_seconds = MAX_START_WAIT_SECONDS
        else:
            quorum_took = self._quorum_since - self._started_at
            wait_seconds = min(max(quorum_took, MIN_START_WAIT_SECONDS), MAX_START_WAIT_SECONDS)
        quorum = self._state.spec.quorum
        longest_wait = (
            quorum.timeout_seconds if quorum.grace_seconds is None else quorum.grace_seconds
        )
        loaded_by = self._loading_until(self._quorum_since, longest_wait)
        begins_at = max(self._quorum_since + wait_seconds, loaded_by)
        return begins_at if self.deadline is None else min(begins_at, self.deadline)

    def _loading_until(self, since: float, longest_wait: float) -> float:
        """Return until when to wait for the workers that are loading their training data."""
        deadlines = [-math.inf]
        for worker in self._state.members.registered():
            if worker.trains and worker.preparing:
                limit = self._state.queues.limit_of(worker.index, since, longest_wait)
                deadlines.append(min(worker.silence_deadline, limit))
        return max(deadlines)

    @property
    def _is_ready(self) -> bool:
        """Whether a quorum and all validation sites are live."""
        members = self._state.members
        if members.live_count < self._state.required:
            return False
        return all(members.live_at(index) is not None for index in self._state.validation_slots)

    def restart_clock(self, now: float) -> None:
        """Measure the deadline from now."""
        self._started_at = now

    def check_deadline(self, now: float) -> EndRequest | None:
        """Return an end request if the job could not start in time, else None."""
        state = self._state
        could_begin = self._quorum_since is not None and self._is_ready
        if could_begin or self.deadline is None or now < self.deadline:
            return None

        live = state.members.live_count
        if state.required == 0:  # the job only evaluates
            shortage = "not all workers were ready"
        else:
            shortage = f"{live} of {count(state.required, 'required worker')}"
            if live >= state.required and not self._is_ready:
                shortage += " but not all validation sites"
        if state.awaited_sums:
            absent = sorted(set(range(state.spec.workers.trainers)) - state.awaited_sums.keys())
            names = first_names([state.display_name(index) for index in absent], _MAX_NAMES)
            shortage = f"a sum across sites needs all workers, and lacked {names or 'an answer'}"
        limit = state.spec.startup_deadline_seconds
        message = f"{shortage} after {limit} s (startupDeadlineSeconds)"
        return EndRequest(EndReason.STARTUP_DEADLINE_EXCEEDED, message)

    def advance(self, now: float) -> None:
        """Enter BETWEEN when the wait is over."""
        state = self._state
        if not self._is_ready:
            self._quorum_since = None
            return
        # The wait for the remaining workers is measured from the moment of the quorum.
        if self._quorum_since is None:
            self._quorum_since = now

        accounted_for = state.members.live_count + len(state.given_up_trainers)
        expects_no_more = accounted_for >= state.spec.workers.trainers
        has_waited_enough = self.begins_at is not None and now >= self.begins_at
        if expects_no_more or has_waited_enough:
            state.enter(Stage.BETWEEN)
