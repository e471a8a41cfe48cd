"""A job whose rounds take minutes to hours, on a virtual clock and with the default constants.

The engine is the real one, and so are the members of masked sums. A worker is a model of the real
one: it trains on while it is cut off, saves every five minutes, and keeps a finished update.
"""

import math
import random
from dataclasses import dataclass, field, replace

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.state import FINAL_STAGES, Stage
from fedcore.protocol.causes import Departure
from fedcore.protocol.messages import OrderKind
from fedcore.worker.saved_work.checkpoint import DEFAULT_INTERVAL_SECONDS
from tests.engine.conftest import ALL_KINDS, Bottle, make_spec
from tests.engine.test_masked_sum import KINDS, Masked

WORKERS = 5
ROUNDS = 3
STEP_SECONDS = 60.0
"""The longest jump of the clock. It stands for the twelve heartbeats in that time."""
LOADING_SECONDS = 30.0


@dataclass(frozen=True)
class Outage:
    """A failure. Its times are in units of an undisturbed round."""

    kind: str
    """``kill``, ``stop`` (with a warning), ``link`` or ``coordinator``."""
    worker: int
    at: float
    lasts: float


@dataclass(frozen=True)
class History:
    """A job and its failures."""

    round_seconds: float
    shares: tuple[float, ...]
    """Each worker's samples and training time, relative to those of the largest."""
    is_masked: bool = False
    outages: tuple[Outage, ...] = ()
    crashes_after: dict[int, float] = field(default_factory=dict)
    """Workers whose every process dies after this many seconds of training."""


def draw(seed):
    """Return a history without failures, and the generator for drawing them."""
    rng = random.Random(seed)
    round_seconds = 600 * 60 ** rng.random()  # ten minutes to ten hours
    smallest = rng.choice([0.05, 0.5, 0.9])
    shares = [1.0, *(rng.uniform(smallest, min(2 * smallest, 1)) for _ in range(WORKERS - 1))]
    rng.shuffle(shares)
    return History(round_seconds, tuple(shares), is_masked=rng.random() < 0.3), rng


def draw_passing_outages(seed):
    """Return a history in which each failure ends within a round's time."""
    history, rng = draw(seed)
    kinds = ["kill", "stop", "link", "kill", "link", "coordinator"]
    outages = [
        Outage(rng.choice(kinds), worker, at=rng.uniform(0, ROUNDS), lasts=0.8 * rng.random() ** 2)
        for worker in rng.sample(range(WORKERS), rng.randint(1, 3))
    ]
    return replace(history, outages=tuple(outages))


@dataclass
class ModelWorker:
    """What a worker knows and has done."""

    index: int
    seconds_needed: float
    attempt: int = 1
    is_dead_until: float = -math.inf
    is_cut_off_until: float = -math.inf
    is_loading_until: float = -math.inf
    is_registered: bool = True
    is_training: bool = False
    round: int = 0
    trained: float = 0.0
    saved: float = 0.0
    trained_in_process: float = 0.0
    trained_in_all: float = 0.0

    @property
    def session(self):
        return f"s{self.index}.{self.attempt}"

    @property
    def is_finished(self):
        return self.trained >= self.seconds_needed - 1e-6

    def train(self, seconds):
        self.trained += seconds
        self.trained_in_process += seconds
        self.trained_in_all += seconds
        if self.is_finished:
            self.saved = self.trained
            self.is_training = False
        elif self.trained - self.saved >= DEFAULT_INTERVAL_SECONDS - 1e-6:
            self.saved = self.trained

    def die(self, until):
        self.trained = self.saved
        self.trained_in_process = 0.0
        self.is_training = self.is_registered = False
        self.attempt += 1
        self.is_dead_until = until
        self.is_loading_until = until + LOADING_SECONDS


class Timeline:
    """Plays a history until the last round has closed, or the job has failed."""

    def __init__(self, history):
        self._history = history
        self.workers = [
            ModelWorker(index, share * history.round_seconds)
            for index, share in enumerate(history.shares)
        ]
        self._masked = None
        self._kinds = ALL_KINDS
        if history.is_masked:
            self._masked = Masked(self._make_bottle, WORKERS, rounds=ROUNDS)
            self._kinds = KINDS
            self.job = self._masked.bottle
        else:
            self.job = self._make_bottle(WORKERS, rounds=ROUNDS)
            self.job.begin()
        self._began = self.now = self.job.now
        for worker in self.workers:
            self._register(worker)
        self._outages = sorted(history.outages, key=lambda outage: outage.at)
        self._coordinator_returns_at = None
        self._earlier_events = []

    @staticmethod
    def _make_bottle(replicas, **parts):
        return Bottle(make_spec(replicas, **parts))

    @property
    def seconds(self):
        return self.now - self._began

    def events(self, name):
        records = [*self._earlier_events, *self.job.records]
        return [record.fields() for record in records if record.event == name]

    def run(self):
        while not self._is_over():
            assert self.seconds < 20 * self._history.round_seconds, "the job does not end"
            self._begin_outages()
            if self._coordinator_returns_at is None:
                self._talk()
            if not self._is_over():
                self._let_time_pass()
        return self

    def _is_over(self):
        return self.job.engine.stage in {*FINAL_STAGES, Stage.ENDED}

    def _start_of(self, outage):
        return self._began + outage.at * self._history.round_seconds

    def _begin_outages(self):
        while self._outages and self._start_of(self._outages[0]) <= self.now + 1e-6:
            outage = self._outages.pop(0)
            worker = self.workers[outage.worker]
            until = self.now + outage.lasts * self._history.round_seconds
            if outage.kind == "coordinator":
                self._coordinator_returns_at = until
            elif outage.kind == "link":
                worker.is_cut_off_until = until
            else:
                if outage.kind == "stop":
                    self._leave(worker)
                worker.die(until)
        for index, seconds in self._history.crashes_after.items():
            if self.workers[index].trained_in_process >= seconds - 1e-6:
                self.workers[index].die(self.now + 10)
        if self._coordinator_returns_at is not None and self.now >= self._coordinator_returns_at:
            self._restart_coordinator()

    def _leave(self, worker):
        worker.saved = worker.trained
        if self._coordinator_returns_at is None:
            departure = Departure.from_wire("left")
            self.job.call(lambda ticket: msg.LeaveJob(worker.session, ticket, departure))

    def _restart_coordinator(self):
        self._coordinator_returns_at = None
        self._earlier_events += self.job.records
        self.job = self.job.restarted(now=self.now)
        if self._masked is not None:
            self._masked.bottle = self.job
        for worker in self.workers:
            worker.is_registered = False

    def _is_connected(self, worker):
        return self.now >= max(worker.is_dead_until, worker.is_cut_off_until)

    def _register(self, worker):
        is_loaded = self.now >= worker.is_loading_until
        samples = round(10_000 * self._history.shares[worker.index]) if is_loaded else 0
        self.job.register(worker.index, worker.attempt, samples=samples, kinds=self._kinds)
        worker.is_registered = is_loaded

    def _talk(self):
        """Let the workers make their calls, until none has anything more to say."""
        connected = list(filter(self._is_connected, self.workers))
        for worker in connected:
            if not worker.is_registered:
                self._register(worker)
        ready = [worker for worker in connected if worker.is_registered]
        while not self._is_over() and any([self._make_call(worker) for worker in ready]):  # noqa: C419 - each has its turn
            pass

    def _make_call(self, worker):
        """Send a heartbeat, or carry out an order. Return whether more may follow at once."""
        job = self.job
        if self._is_over():
            return False
        if worker.is_training:
            done = worker.trained / worker.seconds_needed
            saved = worker.saved / worker.seconds_needed
            reply = job.answers[
                job.beat(worker.index, worker.round, worker.attempt, 0, done, saved)
            ]
            worker.is_training = not reply.superseded
            return reply.superseded

        order = job.answers[job.ask(worker.index, worker.attempt, wait=0)]
        if order.kind is OrderKind.SUM:
            self._masked.work(worker.index, worker.attempt)
            return True
        if order.kind is not OrderKind.TRAIN:
            return False
        if order.round != worker.round:
            worker.round = order.round
            worker.trained = worker.saved = 0.0
        worker.is_training = not worker.is_finished
        if worker.is_finished:
            self._deliver(worker)
        return True

    def _deliver(self, worker):
        if self._masked is None:
            self.job.submit(
                worker.index,
                worker.round,
                attempt=worker.attempt,
                samples=1,
                seconds=worker.trained,
            )
        else:
            self._masked.seconds = worker.trained
            self._masked.work(worker.index, worker.attempt)

    def _let_time_pass(self):
        """Jump to the next thing that happens."""
        times = [self.now + STEP_SECONDS, self._coordinator_returns_at or math.inf]
        times += map(self._start_of, self._outages[:1])
        for worker in self.workers:
            times += [worker.is_dead_until, worker.is_cut_off_until, worker.is_loading_until]
            if worker.is_training:
                times.append(self.now + worker.seconds_needed - worker.trained)
                times.append(self.now + worker.saved + DEFAULT_INTERVAL_SECONDS - worker.trained)
                lifetime = self._history.crashes_after.get(worker.index, math.inf)
                times.append(self.now + lifetime - worker.trained_in_process)
        seconds = min(time for time in times if time > self.now) - self.now

        if self._coordinator_returns_at is None:
            # The connected workers are heard from all the time.
            for worker in filter(self._is_connected, self.workers):
                self.job.engine.members.at(worker.index).last_heard = self.now + seconds
            self.job.wait(seconds)
        self.now += seconds
        for worker in self.workers:
            if worker.is_training:
                worker.train(seconds)
