"""Retry a worker's requests after a lost connection: the backoff, and when to give up.

A request that fails temporarily is retried with jittered exponential backoff until the coordinator
has not responded for `WorkerOptions.unreachable_seconds`. A worker does not give up while it
trains, or soon afterwards.
"""

from __future__ import annotations

import math
import time
from contextlib import contextmanager
from random import SystemRandom
from typing import TYPE_CHECKING, TypeVar

from tenacity import RetryCallState, Retrying, retry_if_exception_type, wait_exponential
from tenacity.nap import sleep_using_event

from fedcore._util.process.log import log_event
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ASKED_TO_STOP, ExitReason, ExitStatus
from fedcore.client.transport.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from fedcore.client.options import WorkerOptions
    from fedcore.worker.readiness import ReadinessFile
    from fedcore.worker.signals import SignalHandler

T = TypeVar("T")

_BACKOFF = wait_exponential(multiplier=0.1, max=5.0)
_ADVISING_ATTEMPT = 16
"""By this attempt, the coordinator is no longer just starting."""
_RESTART_SECONDS = 30.0
_RESTART_PAUSE_SECONDS = 0.5
"""Longest pause in the first `_RESTART_SECONDS` of an outage, in which a restarted coordinator is
likely to return."""


class Retries:
    """Repeats the requests of a session; several threads may use it.

    Once the worker is stopping, nothing is retried. ``ready`` may expire during an outage.
    """

    def __init__(
        self, options: WorkerOptions, signals: SignalHandler, ready: ReadinessFile
    ) -> None:
        self._options = options
        self._signals = signals
        self._stopping = signals.stopping
        self._ready = ready
        self._answered_at = time.monotonic()
        self._protected_until = -math.inf
        self._retrying = Retrying(
            retry=retry_if_exception_type(TransientError),
            wait=_pause_seconds,
            stop=self._should_give_up,
            sleep=sleep_using_event(self._stopping),
            before_sleep=self._note_outage,
            reraise=True,
        )

    def run(self, attempt: Callable[[], T]) -> T:
        """Repeat an attempt for as long as it raises `TransientError`.

        Raises
        ------
        WorkerExitError
            The coordinator has not responded for too long, or the worker was asked to stop.
        """
        try:
            return self._retrying(attempt)
        except TransientError as error:
            if self._stopping.is_set():
                raise WorkerExitError(ASKED_TO_STOP) from error
            seconds = self._silent_seconds()
            message = f"no answer from {self._options.coordinator} for {seconds:.0f} s: {error}"
            raise WorkerExitError(ExitStatus(ExitReason.UNREACHABLE, message)) from error

    def note_answer(self) -> None:
        """Note that the coordinator has responded, so that the time to give up starts again."""
        self._answered_at = time.monotonic()

    @contextmanager
    def protect_work(self) -> Iterator[None]:
        """Keep trying during this block, and then for as long again as it has taken."""
        began = time.monotonic()
        self._protected_until = math.inf
        try:
            yield
        finally:
            ended = time.monotonic()
            self._protected_until = ended + (ended - began)

    def _should_give_up(self, _state: RetryCallState) -> bool:
        if self._stopping.is_set():
            return True
        if time.monotonic() < self._protected_until:
            return False
        return self._silent_seconds() > self._options.unreachable_seconds

    def _silent_seconds(self) -> float:
        return time.monotonic() - self._answered_at

    def _note_outage(self, state: RetryCallState) -> None:
        self._ready.expire()
        # If the coordinator has gone too, the whole job is being stopped, and a drain is in vain.
        if state.attempt_number > 1 and not _last_error(state).answered:
            self._signals.end_drain()
        # Attempts 1, 2, 4, 8...: a long outage is a few lines.
        if state.attempt_number.bit_count() == 1:
            advice = (
                "check that the coordinator runs, and that this machine can reach "
                f"{self._options.coordinator}; retrying for {self._options.unreachable_seconds:g} s"
            )
            log_event(
                "coordinator_unreachable",
                error=str(_last_error(state)),
                attempts=state.attempt_number,
                silent_s=round(self._silent_seconds(), 1),
                message=advice if state.attempt_number == _ADVISING_ATTEMPT else None,
            )


def _pause_seconds(state: RetryCallState) -> float:
    """Return the time that the coordinator has asked to wait, plus jittered exponential backoff."""
    error = _last_error(state)
    longest = _BACKOFF(state)
    if not error.answered and (state.seconds_since_start or 0.0) < _RESTART_SECONDS:
        longest = min(longest, _RESTART_PAUSE_SECONDS)
    # Tenacity's own jitter draws from the global generator, which the task may be using in another
    # thread.
    return error.retry_after_seconds + SystemRandom().uniform(0, longest)


def _last_error(state: RetryCallState) -> TransientError:
    assert state.outcome is not None
    error = state.outcome.exception()
    assert isinstance(error, TransientError)
    return error
