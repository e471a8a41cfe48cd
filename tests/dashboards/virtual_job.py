"""A job on a virtual clock, with the series that the coordinator's own code exports for it."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from datetime import UTC, datetime

from fedcore.coordinator.metrics.counters import Counters
from fedcore.coordinator.metrics.gauges import WorkerSelection, job_series, timed_series
from fedcore.protocol.messages import OrderKind
from fedcore.protocol.reasons import Rejection
from tests.engine.conftest import Bottle, make_spec

START = 60
"""Unix time. The histories of promtool begin at 0, which as a timestamp would mean "never"."""
SHARES = (0.5, 0.7, 0.8, 1.0)
"""Each worker's round trip as a share of the round."""
_HEARTBEAT_SECONDS = 12
"""Rarer than a real worker's, to save time, but often enough not to be lost."""


@dataclass
class Work:
    """The order that a worker is carrying out."""

    round: int
    began: float
    seconds: float


class VirtualJob:
    """Four workers that report their progress, and a scrape at fixed intervals.

    Tests change ``seconds``, ``silent`` and ``rejected`` between calls of `run_until`.
    """

    def __init__(self, name, round_seconds, scrape_seconds, rounds, **parts):
        self.name = name
        self.seconds = [share * round_seconds for share in SHARES]
        """How long each worker takes for its next order."""
        self.silent = set()
        """Workers that send nothing."""
        self.rejected = set()
        """Workers whose updates fail a check."""
        self.samples = defaultdict(dict)
        """Values by series and by Unix time."""
        self.scrape_seconds = scrape_seconds
        self._next_scrape = START
        self._counters = Counters()
        self._selection = WorkerSelection()
        self._work = {}
        self._bottle = Bottle(make_spec(len(SHARES), rounds, **parts), now=float(START))
        self._bottle.begin()
        for index, seconds in enumerate(self.seconds):
            self._work[index] = Work(1, START, seconds)

    def run_until(self, seconds):
        """Go on until so many seconds after the start."""
        bottle = self._bottle
        while bottle.now < START + seconds:
            self._act()
            self._count_events()
            if bottle.now >= self._next_scrape:
                self._scrape()
            ends = [work.began + work.seconds for work in self._work.values()]
            heartbeat = bottle.now + _HEARTBEAT_SECONDS
            upcoming = min(end for end in (*ends, heartbeat, self._next_scrape) if end > bottle.now)
            bottle.wait(upcoming - bottle.now)
            bottle.now = upcoming

    def _act(self):
        speaking = [index for index in range(len(SHARES)) if index not in self.silent]
        for index in speaking:
            if index in self._work:
                self._train(index)
        for index in speaking:
            if index not in self._work:
                self._ask(index)

    def _train(self, index):
        bottle = self._bottle
        work = self._work[index]
        if bottle.now < work.began + work.seconds:
            bottle.beat(index, work.round, done=(bottle.now - work.began) / work.seconds)
            return
        rejection = Rejection.NON_FINITE if index in self.rejected else None
        bottle.submit(
            index,
            work.round,
            seconds=work.seconds,
            rejection=rejection,
            train_loss=1 / work.round,
            eval_samples=50,
            metrics={"accuracy": 0.9},
        )
        del self._work[index]

    def _ask(self, index):
        order = self._bottle.task(index)
        if getattr(order, "kind", None) is OrderKind.TRAIN:
            self._work[index] = Work(order.round, self._bottle.now, self.seconds[index])

    def _count_events(self):
        bottle = self._bottle
        time = datetime.fromtimestamp(bottle.now, UTC)
        for event in bottle.records:
            self._counters.take(event.model_copy(update={"time": time}))
        bottle.records.clear()
        bottle.effects.clear()
        bottle.answers.clear()

    def _scrape(self):
        engine = self._bottle.engine
        history = self._counters.history
        now = self._next_scrape
        self._next_scrape += self.scrape_seconds
        gauges = [
            *job_series(engine, history, resumes=0),
            *timed_series(engine, history, self._selection, now, now),
        ]
        for metric, label_values, value in gauges:
            labels = dict(zip(metric.label_names, label_values, strict=True))
            self.samples[self._series(metric.name, labels)][now] = float(value)
        for family in self._counters.registry.collect():
            if family.type == "counter" and family.name.startswith("fedcore_"):
                for sample in family.samples:
                    self.samples[self._series(sample.name, sample.labels)][now] = sample.value
        self.samples[self._series("process_start_time_seconds", {})][now] = START

    def _series(self, name, labels):
        labels = {"namespace": "lab", "federatedjob": self.name, "instance": self.name, **labels}
        pairs = ",".join(f'{label}="{value}"' for label, value in labels.items())
        return f"{name}{{{pairs}}}"
