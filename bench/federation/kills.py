"""Kill a hub and its sites at random while they work through a queue of jobs, and check that
nothing is lost or repeated.

All jobs use TLS and secure aggregation, and bring their code. Three in four belong to one study,
which each site approves exactly once, so a lost approval would leave them waiting. The study allows
exactly these jobs, and one more has to be refused. Every fourth job is a study of its own, and
lacks one approval until the large study is over. Kills follow the progress rather than the clock,
so that a slow machine gets as many as a fast one.
"""

from __future__ import annotations

import random
import time
from collections import Counter
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import numpy as np
from safetensors.numpy import load_file

from bench.harness.figures import tell
from fedcore.protocol.events import (
    CheckpointWritten,
    Event,
    ModelDelivered,
    RoundOpened,
    RunFinished,
    RunStarted,
)
from fedcore.protocol.run_files import EVENTS, MODEL, REPORT, RESULTS, SUMMARY
from fedcore.runs.event_reader import read_events
from tests.support.local_federation import HUB, LocalFederation, write_project

if TYPE_CHECKING:
    from fedcore_studies.federation.hub.jobs import HubJob

_SITES = ("a", "b", "c")
_ROUNDS = 4
_SIZE = 1000
_STALL_SECONDS = 900
_STEPS_PER_KILL = 4
"""On average. A step is an approval, a checkpoint or the end of a job."""
_TASK = """
import time
import numpy as np
from fedcore.tasks import Trained

class task:
    def __init__(self, context):
        self.index = context.index
        self.number = int(context.parameters["number"])

    def samples(self):
        return 100 * (self.index + 1)

    def initial_weights(self, seed):
        return {{"w": np.zeros({size}, "f4")}}

    def train(self, weights, work):
        time.sleep(0.5)
        target = np.random.default_rng([self.number, self.index]).random({size}, "f4")
        return Trained({{"w": (weights["w"] + target) / 2}}, self.samples())

    def finish(self, weights):
        time.sleep(1)
"""


def measure_federation(count: int, seed: int, keep: Path | None) -> dict[str, Any]:
    """Return the figures of one trial. Raise RuntimeError if a check fails."""
    with (
        TemporaryDirectory() as temporary,
        closing(LocalFederation((keep or Path(temporary)).absolute(), _SITES)) as federation,
    ):
        started = time.monotonic()
        held_numbers = range(3, count, 4)
        terms = {
            "name": "soak",
            "dataset": "default",
            "sites": _SITES,
            "kinds": ["code"],
            "arguments": {"number": [f"0..{count}"]},
            "jobs": count - len(held_numbers),
            "rounds": _ROUNDS,
            "until": "2999-01-01",
        }
        jobs = [
            _add_job(federation, number, None if number in held_numbers else terms)
            for number in range(count)
        ]
        held_jobs = [jobs[number] for number in held_numbers]
        kills, ends = _work_through(federation, jobs, held_jobs, random.Random(seed))
        _check_refused(federation, _add_job(federation, count, terms))
        errors = [_check(federation, job, number, ends[job.id]) for number, job in enumerate(jobs)]
        return {
            "jobs": count,
            "jobs_on_one_approval": terms["jobs"],
            "held_for_approval": len(held_jobs),
            "kills": dict(sorted(kills.items())),
            "coordinator_restarts": sum(end.resume for end in ends.values()),
            "late_deliveries": sum(_count_events(job, ModelDelivered) for job in jobs),
            "largest_error": max(errors),
            "seconds": round(time.monotonic() - started),
        }


def _add_job(federation: LocalFederation, number: int, terms: dict[str, Any] | None) -> HubJob:
    study: dict[str, Any] = {"purpose": "Try the hub.", "contact": "Study office"}
    if terms is not None:
        study["terms"] = terms
    task = {"entrypoint": "task:task", "parameters": {"number": str(number)}}
    spec = {"study": study, "rounds": _ROUNDS, "task": task}
    files = {"task.py": _TASK.format(size=_SIZE)}
    return federation.add_job(write_project(federation.folder / f"job-{number}", spec, files))


def _check_refused(federation: LocalFederation, excess: HubJob) -> None:
    """Check that no crash has made a site forget how many jobs the study has had."""
    for name in {HUB, *_SITES} - federation.processes.keys():
        federation.start(name)
    deadline = time.monotonic() + _STALL_SECONDS
    while not excess.read_status().has_ended:
        _require(time.monotonic() < deadline, f"{excess.id} has not ended")
        time.sleep(0.5)
    for site in _SITES:
        record = federation.record(site, excess)
        assert record is not None
        exceeded = [difference.term for difference in record.verdict.differences]
        _require(
            record.started_at is None and exceeded == ["jobs"],
            f"{site} has not refused {excess.id}, which exceeds the study's allowance",
        )


class RandomKiller:
    """Kills the hub or a site every few steps, and starts it again after a pause."""

    def __init__(self, federation: LocalFederation, draw: random.Random) -> None:
        self.kills = Counter[str]()
        self._federation = federation
        self._draw = draw
        self._start_at = dict.fromkeys((HUB, *_SITES), 0.0)
        self._kill_at: float | None = None
        self._next_step = 1.0

    def advance(self, steps: int) -> None:
        """Start and kill whatever is due, given the number of steps that the jobs have made."""
        now = time.monotonic()
        running = self._federation.processes
        for name, process in running.items():
            _require(process.poll() is None, f"{name} has exited by itself")
        for name, start_at in self._start_at.items():
            if name not in running and now >= start_at:
                self._federation.start(name)

        # A random delay lets a kill fall anywhere between two steps.
        if self._kill_at is None and steps >= self._next_step:
            self._kill_at = now + self._draw.uniform(0, 3)
            self._next_step += self._draw.expovariate(1 / _STEPS_PER_KILL)

        if self._kill_at is not None and now >= self._kill_at and running:
            # The hub is twice as likely as a site.
            victim = self._draw.choice([name for name in (HUB, HUB, *_SITES) if name in running])
            self._federation.kill(victim, children=self._draw.random() < 0.5)
            self.kills[victim] += 1
            self._start_at[victim] = now + self._draw.uniform(0, 3)
            self._kill_at = None


def _work_through(
    federation: LocalFederation, jobs: list[HubJob], held_jobs: list[HubJob], draw: random.Random
) -> tuple[Counter[str], dict[str, RunFinished]]:
    """Return the number of kills by process, and each job's end as it was first seen."""
    killer = RandomKiller(federation, draw)
    late_site = {job.id: draw.choice(_SITES) for job in held_jobs}
    pending = [(site, job) for job in (jobs[0], *held_jobs) for site in _SITES]
    approvals = 0
    ends: dict[str, RunFinished] = {}
    deadline = time.monotonic() + _STALL_SECONDS
    while len(ends) < len(jobs) or not all(_is_delivered(federation, job) for job in jobs):
        time.sleep(0.5)
        _require(time.monotonic() < deadline, f"no job has ended for {_STALL_SECONDS} s")

        # 1. Kill and restart processes.
        checkpoints = sum(_count_events(job, CheckpointWritten) for job in jobs)
        killer.advance(approvals + checkpoints + len(ends))

        # 2. Give one approval. Each held job lacks one until the large study is over.
        due = pending
        is_study_over = len(ends) >= len(jobs) - len(held_jobs)
        if not is_study_over:
            due = [(site, job) for site, job in pending if site != late_site.get(job.id)]
            for job in held_jobs:
                has_started = (job.path / EVENTS).stat().st_size > 0
                _require(not has_started, f"{job.id} has started without approval")
        if due and federation.approve(*due[0]):
            pending.remove(due[0])
            approvals += 1

        # 3. Note the jobs that have ended.
        for job in [job for job in jobs if job.id not in ends]:
            for end in read_events(job.path / EVENTS, RunFinished):
                ends[job.id] = end
                deadline = time.monotonic() + _STALL_SECONDS
                tell(f"{job.id}: {end.phase} after {killer.kills.total()} kills")
    return killer.kills, ends


def _is_delivered(federation: LocalFederation, job: HubJob) -> bool:
    has_report = (job.path / REPORT).exists()
    return has_report and all(federation.delivered(site, job) for site in _SITES)


def _count_events(job: HubJob, kind: type[Event]) -> int:
    return len(list(read_events(job.path / EVENTS, kind)))


def _check(federation: LocalFederation, job: HubJob, number: int, end: RunFinished) -> float:
    """Check the files of a job at the hub and the sites, and return the distance of its model from
    a plain loop's.
    """
    events = list(read_events(job.path / EVENTS, RunStarted, RoundOpened, RunFinished))
    _require(
        end.exit_code == 0 and (job.path / REPORT).exists(),
        f"{job.id} has failed, or has no report: {end.message}",
    )
    _require(
        events[-1] == end and all(isinstance(event, RoundOpened) for event in events[1:-1]),
        f"{job.id} has run again",
    )
    targets = np.array(
        [np.random.default_rng([number, index]).random(_SIZE, "f4") for index in range(len(_SITES))]
    )
    model = load_file(job.path / MODEL)["w"]
    expected = np.zeros(_SIZE)
    for _ in range(_ROUNDS):
        expected = np.average((expected + targets) / 2, axis=0, weights=[100, 200, 300])
    error = float(np.abs(model - expected).max())
    _require(error < 1e-5, f"the model of {job.id} is off by {error}")
    for site in _SITES:
        folder = federation.delivered(site, job)
        assert folder is not None
        for file in folder / MODEL, folder / RESULTS / REPORT, folder / RESULTS / SUMMARY:
            _require(file.exists(), f"{file} is missing")
        _require(
            np.array_equal(load_file(folder / MODEL)["w"], model), f"{folder} has another model"
        )
    return error


def _require(condition: object, problem: str) -> None:
    if not condition:
        raise RuntimeError(problem)
