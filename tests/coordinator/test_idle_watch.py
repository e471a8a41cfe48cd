"""The cause of idle time that the coordinator finds, against rounds whose phases are known."""

import math
import random
from dataclasses import dataclass, replace
from statistics import fmean

import pytest

from fedcore.coordinator.idle_watch import IdleWatch
from fedcore.coordinator.server.application import TransferTime
from fedcore.protocol.events import (
    RoundClosed,
    RoundOpened,
    TaskSent,
    UpdateReceived,
    WorkerRegistered,
)
from fedcore.protocol.idle_time import IdleCause
from fedcore.spec import Spec

HEARTBEAT_SECONDS = 5
LARGE_MODEL_BYTES = 10**9


@dataclass
class Site:
    """The seconds of a worker's phases, in their order."""

    download: float = 0
    evaluate: float = 0
    train: float = 60
    save: float = 0
    upload: float = 0
    held_by_disk: float = 0
    """Further time of its upload."""
    buffered: float = 0
    """Further time of its download, which the coordinator does not see."""
    is_queued: bool = False
    is_late: bool = False
    restarts: bool = False

    @property
    def began(self):
        return self.download + self.buffered + self.evaluate

    @property
    def trip(self):
        return self.began + self.train + self.save + self.upload + self.held_by_disk


class Job:
    """Plays rounds to a watch, on a clock of its own."""

    def __init__(self, model_bytes=LARGE_MODEL_BYTES, **sections):
        self.now = 0.0
        self.cpu_seconds = 0.0
        self.model_bytes = model_bytes
        job = {"task": {"entrypoint": "a:b"}, "rounds": 9, "workers": {"replicas": 4}} | sections
        self.watch = IdleWatch(Spec.model_validate(job), lambda: self.now, lambda: self.cpu_seconds)

    def play(self, *sites, disk=0, cpu=0, held_sum=0, wait=0, evaluate=True, **closing):
        """Play a round that stays open for ``wait`` seconds after its last update."""
        opened_at = self.now
        self.watch.feed(RoundOpened(round=1, required=1))
        for index, site in enumerate(sites):
            self.now = opened_at
            self._play_order(f"worker-{index}", site, evaluate)
        counted = [site for site in sites if not site.is_late]
        self.now = opened_at + max(site.trip for site in counted) + wait
        with self.watch.own_work(is_round_open=True):
            self.now += held_sum
        duration = self.now - opened_at
        with self.watch.own_work(is_round_open=False):
            self.now += disk + cpu
            self.cpu_seconds += cpu
        counts = {"required": 1, "accepted": len(counted), "stragglers": len(sites) - len(counted)}
        closed = RoundClosed(round=1, outcome="full", duration_s=duration, **counts, **closing)
        self.watch.feed(closed)
        return self.watch.find_cause(could_compress=True)

    def _play_order(self, worker, site, evaluate):
        sent_at = self.now
        if site.restarts:
            self.watch.feed(WorkerRegistered(worker=worker, attempt=2, kind="restart", samples=1))
        self.watch.feed(TaskSent(round=1, worker=worker, attempt=1, epochs=1, evaluate=evaluate))
        self.watch.add_transfer(worker, TransferTime(False, site.download, 0))
        for second in range(0, math.ceil(site.began + site.train + site.save), HEARTBEAT_SECONDS):
            self.now = sent_at + second
            done = min(max((second - site.began) / site.train, 0), 1)
            self.watch.note_progress(worker, done, was_queued=site.is_queued)
        if site.is_late:
            return
        upload = TransferTime(True, site.upload + site.held_by_disk, site.held_by_disk)
        self.watch.add_transfer(worker, upload)
        times = {"round_trip_s": site.trip, "train_s": site.train}
        self.watch.feed(
            UpdateReceived(
                round=1, worker=worker, result="accepted", bytes=self.model_bytes, **times
            )
        )


@pytest.mark.parametrize("seed", range(40))
def test_the_largest_cause_and_its_share_are_found_in_random_rounds(seed):
    draw = random.Random(seed)

    def seconds():
        return draw.choice([0, draw.uniform(0, 30), draw.uniform(0, 300)])

    job = Job()
    costs = dict.fromkeys(IdleCause, 0.0)
    total = 0
    for _ in range(draw.randint(1, 4)):
        sites = [
            Site(seconds(), seconds(), 30 + seconds(), seconds(), seconds(), seconds())
            for _ in range(draw.randint(1, 5))
        ]
        disk, cpu, held_sum = seconds(), seconds(), seconds()
        found = job.play(*sites, disk=disk, cpu=cpu, held_sum=held_sum)
        last = max(sites, key=lambda site: site.trip)
        total += last.trip + disk + cpu + held_sum
        costs[IdleCause.LINK] += last.download + last.upload
        costs[IdleCause.EVALUATION] += last.evaluate
        costs[IdleCause.WORKER_DISK] += last.save
        costs[IdleCause.SLOW_WORKER] += last.train - fmean(site.train for site in sites)
        costs[IdleCause.COORDINATOR_DISK] += last.held_by_disk + disk + held_sum
        costs[IdleCause.AGGREGATION] += cpu

    idle_percent = 100 * sum(costs.values()) / total
    if idle_percent <= 25:
        assert found is None
        return
    assert found.cause is max(costs, key=costs.get)
    assert found.percent == round(idle_percent)
    assert found.cause_percent == pytest.approx(100 * costs[found.cause] / total, abs=1)


@pytest.mark.parametrize(
    ("sites", "options", "expected"),
    [
        pytest.param([Site(upload=19)], {}, None, id="under a quarter"),
        pytest.param([Site(), Site(upload=40)], {}, ("link", "worker-1"), id="one link"),
        pytest.param([Site(held_by_disk=40)], {}, ("coordinator_disk", ""), id="held uploads"),
        pytest.param([Site(evaluate=40)], {}, ("evaluation", "worker-0"), id="evaluation"),
        pytest.param(
            [Site(evaluate=40)], {"evaluate": False}, ("worker_disk", "worker-0"), id="loading"
        ),
        pytest.param(
            [Site(evaluate=40, is_queued=True)], {}, ("slow_worker", "worker-0"), id="a queue"
        ),
        pytest.param(
            [Site(), Site(is_late=True)], {"wait": 40}, ("slow_worker", "worker-1"), id="late"
        ),
        pytest.param([Site(upload=25)], {"wait": 300}, None, id="an unknown delay"),
        pytest.param(
            [Site(), Site(restarts=True)], {"wait": 300}, ("lost_worker", "worker-1"), id="restart"
        ),
        pytest.param([Site(train=1, evaluate=9)], {}, None, id="short rounds"),
        pytest.param([Site(train=1, upload=12)], {}, ("link", "worker-0"), id="short, slow link"),
        pytest.param([Site(train=1, upload=2)], {}, None, id="a short job"),
        pytest.param([Site(upload=40)], {"redacted": True}, ("link", ""), id="private clients"),
        pytest.param([Site(), Site(train=600)], {"clients": 9}, None, id="a simulation"),
    ],
)
def test_what_is_named(sites, options, expected):
    found = Job().play(*sites, **options)
    assert (found and (found.cause, found.worker)) == expected


def test_a_download_that_fits_in_the_buffers_is_not_taken_for_evaluation():
    site = Site(buffered=33, upload=30)
    assert Job(model_bytes=2 * 10**6).play(site).cause is IdleCause.LINK
    evaluating = replace(site, evaluate=90)
    assert Job(model_bytes=2 * 10**6).play(evaluating).cause is IdleCause.EVALUATION


def test_the_time_of_a_strategys_process_is_not_blamed_on_the_disk():
    assert Job(strategy={"entrypoint": "a:b"}).play(Site(), disk=60).cause is IdleCause.AGGREGATION


def test_a_round_that_waits_for_evaluators_is_held_up_by_evaluation():
    job = Job(workers={"replicas": 4, "evaluators": 1})
    assert job.play(Site(), wait=60).cause is IdleCause.EVALUATION
