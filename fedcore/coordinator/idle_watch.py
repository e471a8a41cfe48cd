"""Find out what the workers wait for, from the times that the coordinator can observe.

A round lasts as long as its slowest worker's round trip, plus the coordinator's own work. All
workers are idle for that long, apart from their own training. So the parts of that one round trip
are the causes. Workers send no times for this other than that of their training.
"""

from __future__ import annotations

import time
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import dataclass, field
from statistics import fmean
from typing import TYPE_CHECKING, NamedTuple

from fedcore.protocol.events import (
    RoundClosed,
    RoundOpened,
    TaskSent,
    UpdateReceived,
    WorkerLost,
    WorkerRegistered,
)
from fedcore.protocol.idle_time import IdleCause, IdleTime
from fedcore.protocol.reasons import Outcome, Result

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from fedcore.coordinator.server.application import TransferTime
    from fedcore.protocol.events import Event
    from fedcore.spec import Spec

_MAX_IDLE_SHARE = 0.25
_LONG_ROUND_SECONDS = 30.0
"""Shorter rounds consist largely of fixed costs, and have too few heartbeats to be divided."""
_SLOW_LINK_SHARE = 0.5
_SLOW_LINK_SECONDS = 10.0
"""A link that takes that share of the time, and this long in all, matters in short rounds too."""
_BUFFER_BYTES = 4 * 2**20
"""How much of a download may still be in the network's buffers when the coordinator has sent it."""


class _Progress(NamedTuple):
    """A heartbeat, with the time since its order was sent."""

    seconds: float
    done: float


@dataclass(slots=True)
class _Trip:
    """What the coordinator has seen of one order. Times are in seconds."""

    worker: str
    sent_at: float
    evaluates: bool
    was_queued: bool = False
    """Whether the worker has waited in a scheduler's queue before it could train."""
    download_s: float = 0.0
    upload_s: float = 0.0
    disk_s: float = 0.0
    """The part of both transfers in which the coordinator has waited for its disk."""
    first_progress: _Progress | None = None
    """The first heartbeat after the training had begun."""
    seconds: float | None = None
    """The round trip without any wait for other workers; None unless its update was accepted."""
    train_s: float = 0.0
    update_bytes: int = 0

    def accept(self, update: UpdateReceived) -> None:
        if update.own_trip_s is None:  # it was trained before a restart
            return
        self.seconds = update.own_trip_s
        self.update_bytes = update.bytes
        # A worker need not report its time, and may have begun to train before this order.
        at_worker = max(self.seconds - self.download_s - self.upload_s, 0.0)
        self.train_s = min(update.train_s or at_worker, at_worker)

    def divide(self) -> Iterator[tuple[IdleCause, float]]:
        """Yield the parts of an accepted round trip, apart from its training."""
        assert self.seconds is not None
        transfers = self.download_s + self.upload_s
        yield IdleCause.COORDINATOR_DISK, self.disk_s
        yield IdleCause.LINK, transfers - self.disk_s

        # The rest has passed at the worker. Its first progress shows how much of that came before
        # the training. Without any, the training and what followed were shorter than a heartbeat.
        rest = max(self.seconds - transfers - self.train_s, 0.0)
        before = rest
        if self.first_progress is not None:
            began = self.first_progress.seconds - self.first_progress.done * self.train_s
            before = min(max(began - self.download_s, 0.0), rest)
        yield IdleCause.WORKER_DISK, rest - before

        # The end of the download was not observed. Assume that it was as fast as the upload.
        buffered_share = min(_BUFFER_BYTES / max(self.update_bytes, 1), 1.0)
        unobserved = min(buffered_share * self.upload_s, before)
        yield IdleCause.LINK, unobserved
        yield self._cause_before_training, before - unobserved

    @property
    def _cause_before_training(self) -> IdleCause:
        if self.was_queued:
            return IdleCause.SLOW_WORKER
        return IdleCause.EVALUATION if self.evaluates else IdleCause.WORKER_DISK


@dataclass(slots=True)
class _ObservedRound:
    """What the coordinator has seen of the open round. Times are in seconds."""

    trips: dict[str, _Trip] = field(default_factory=dict)
    """By worker."""
    own_work: dict[IdleCause, float] = field(default_factory=lambda: defaultdict(float))
    own_work_while_open: float = 0.0
    lost_worker: str = ""
    """The last one that was lost or restarted."""


class IdleWatch:
    """Adds up the workers' idle time by cause, over the rounds since the coordinator started.

    Parameters
    ----------
    spec : Spec
    clock : callable
        Returns the engine's time, in seconds.
    cpu_clock : callable, optional
        Returns the CPU time of this process, in seconds.
    """

    def __init__(
        self,
        spec: Spec,
        clock: Callable[[], float],
        cpu_clock: Callable[[], float] = time.process_time,
    ) -> None:
        self._has_strategy = spec.strategy is not None
        self._has_evaluators = spec.workers.evaluators > 0
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._round = _ObservedRound()
        # All closed rounds.
        self._rounds = 0
        self._seconds = 0.0
        self._idle_seconds = 0.0
        self._by_cause: dict[IdleCause, dict[str, float]] = {}
        """Seconds by worker; the name is empty for those that belong to no single worker."""

    # -- observations ------------------------------------------------------------------------------

    def feed(self, event: Event) -> None:
        """Follow the rounds by their events."""
        match event:
            case RoundOpened():
                self._round = _ObservedRound()
            case WorkerLost() | WorkerRegistered(kind="restart"):
                self._round.lost_worker = event.worker
            case TaskSent():
                self._round.trips[event.worker] = _Trip(event.worker, self._clock(), event.evaluate)
            case UpdateReceived(result=Result.ACCEPTED) if event.worker in self._round.trips:
                self._round.trips[event.worker].accept(event)
            case RoundClosed() if event.outcome is not Outcome.ABORTED:
                self._close_round(event)

    def add_transfer(self, worker: str, transfer: TransferTime) -> None:
        """Count a request that has moved weights."""
        trip = self._round.trips.get(worker)
        if trip is None or trip.seconds is not None:
            return
        if transfer.is_upload:
            trip.upload_s += transfer.seconds
        else:
            trip.download_s += transfer.seconds
        trip.disk_s += transfer.disk_seconds

    def note_progress(self, worker: str, done: float, *, was_queued: bool = False) -> None:
        """Note a heartbeat for the open round, with the fraction of the training that is done."""
        trip = self._round.trips.get(worker)
        if trip is None:
            return
        trip.was_queued |= was_queued
        if trip.first_progress is None and 0 < done <= 1:
            trip.first_progress = _Progress(self._clock() - trip.sent_at, done)

    @contextmanager
    def own_work(self, *, is_round_open: bool) -> Iterator[None]:
        """Time work of the coordinator for which all workers wait."""
        began = self._clock()
        cpu_began = self._cpu_clock()
        yield
        seconds = self._clock() - began
        # A strategy computes in another process, so its time cannot be told from that of the disk.
        busy = seconds if self._has_strategy else min(self._cpu_clock() - cpu_began, seconds)
        self._round.own_work[IdleCause.AGGREGATION] += busy
        self._round.own_work[IdleCause.COORDINATOR_DISK] += seconds - busy
        if is_round_open:
            self._round.own_work_while_open += seconds

    # -- dividing a round --------------------------------------------------------------------------

    def _close_round(self, closed: RoundClosed) -> None:
        accepted = [trip for trip in self._round.trips.values() if trip.seconds is not None]
        if not accepted:
            return
        # 1. The round, up to its new model.
        collecting_seconds = closed.duration_s - self._round.own_work_while_open
        seconds = collecting_seconds + sum(self._round.own_work.values())
        mean_training = fmean(trip.train_s for trip in accepted)
        self._rounds += 1
        self._seconds += seconds
        self._idle_seconds += max(seconds - mean_training, 0.0)

        # 2. The coordinator's own work.
        for cause, part in self._round.own_work.items():
            self._add(cause, part)

        # 3. The slowest round trip. Client-level privacy publishes nothing about single workers,
        #    and those of a simulation are only processes.
        slowest = max(accepted, key=lambda trip: trip.seconds or 0.0)
        shows_workers = not closed.redacted and closed.clients is None
        worker = slowest.worker if shows_workers else ""
        for cause, part in slowest.divide():
            self._add(cause, part, "" if cause is IdleCause.COORDINATOR_DISK else worker)
        if not shows_workers:
            return
        self._add(IdleCause.SLOW_WORKER, slowest.train_s - mean_training, worker)

        # 4. Whoever the round has waited for besides. Other delays get no cause.
        remainder = collecting_seconds - (slowest.seconds or 0.0)
        if self._round.lost_worker:
            self._add(IdleCause.LOST_WORKER, remainder, self._round.lost_worker)
        elif closed.stragglers:
            late = [trip.worker for trip in self._round.trips.values() if trip.seconds is None]
            self._add(IdleCause.SLOW_WORKER, remainder, min(late, default=""))
        elif self._has_evaluators:
            self._add(IdleCause.EVALUATION, remainder)

    def _add(self, cause: IdleCause, seconds: float, worker: str = "") -> None:
        if seconds > 0:
            by_worker = self._by_cause.setdefault(cause, defaultdict(float))
            by_worker[worker] += seconds

    # -- the result --------------------------------------------------------------------------------

    def find_cause(self, *, could_compress: bool) -> IdleTime | None:
        """Return the largest cause of idle time, or None if that is not worth a remark."""
        totals = {cause: sum(parts.values()) for cause, parts in self._by_cause.items()}
        if not totals or self._idle_seconds <= _MAX_IDLE_SHARE * self._seconds:
            return None
        cause = max(totals, key=lambda cause: totals[cause])
        unexplained = self._idle_seconds - sum(totals.values())
        if totals[cause] < unexplained:
            return None

        has_long_rounds = self._seconds >= _LONG_ROUND_SECONDS * self._rounds
        slow_link_seconds = max(_SLOW_LINK_SHARE * self._seconds, _SLOW_LINK_SECONDS)
        has_slow_link = cause is IdleCause.LINK and totals[cause] > slow_link_seconds
        if not has_long_rounds and not has_slow_link:
            return None

        # The slowest worker may train less than the others, so a cause can exceed their idle time.
        cause_seconds = min(totals[cause], self._idle_seconds)
        by_worker = self._by_cause[cause]
        return IdleTime(
            percent=round(100 * self._idle_seconds / self._seconds),
            cause=cause,
            cause_percent=round(100 * cause_seconds / self._seconds),
            worker=max(by_worker, key=lambda worker: by_worker[worker]),
            could_compress=could_compress,
        )
