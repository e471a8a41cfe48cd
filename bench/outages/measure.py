"""What six failures cost a job of three rounds, in which one worker has twenty times the data.

A round of three hours becomes a minute, and the interval between checkpoints shrinks with it. The
time that it takes to notice a loss, or to start a process, does not.
"""

from __future__ import annotations

import json
import random
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any, NamedTuple

from bench.harness.figures import tell
from bench.harness.job import ROOT, temporary_folder, write_job
from bench.outages.federation import Federation, kill, stop
from fedcore.worker.saved_work.checkpoint import DEFAULT_INTERVAL_SECONDS

if TYPE_CHECKING:
    from collections.abc import Callable

ROUNDS = 3
STEPS = (10, 10, 10, 10, 200)
"""The steps of each worker in a round."""
LARGE = 4
ROUND_SECONDS = 60.0
_REAL_ROUND_SECONDS = 3 * 3600
_BRIEF_SECONDS = 20.0
"""A worker counts as lost after 15 s."""
_LONGEST_SECONDS = 20 * ROUND_SECONDS


class Failure(NamedTuple):
    """Something that happens once a worker has taken a number of steps in all."""

    worker: int
    after_steps: int
    happen: Callable[[Federation], None]


class Outcome(NamedTuple):
    """What has become of a job."""

    wasted_steps: int
    model: bytes
    seconds: float


def draw_failures(seed: int) -> list[Failure]:
    """Return the six failures, at points of the training that a seed decides."""
    rng = random.Random(seed)
    first, second, third = rng.sample(range(ROUNDS), 3)
    small = rng.randrange(LARGE)

    def at(worker: int, round_index: int, earliest: float, latest: float) -> tuple[int, int]:
        return worker, round((round_index + rng.uniform(earliest, latest)) * STEPS[worker])

    def warn_small(federation: Federation) -> None:
        stop(federation.workers[small])
        federation.start_worker(small)

    return [
        Failure(*at(small, first, 0.2, 0.6), warn_small),
        Failure(*at(LARGE, first, 0.3, 0.6), _cut_briefly),
        Failure(*at(LARGE, second, 0.05, 0.15), _cut_for_long),
        Failure(*at(LARGE, second, 0.88, 0.95), _kill_large),
        Failure(*at(LARGE, third, 0.2, 0.4), _kill_coordinator),
        Failure(*at(LARGE, third, 0.6, 0.8), _stop_and_resume),
    ]


def _cut_briefly(federation: Federation) -> None:
    federation.links[LARGE].cut(_BRIEF_SECONDS)


def _cut_for_long(federation: Federation) -> None:
    federation.links[LARGE].cut(0.7 * ROUND_SECONDS)


def _kill_large(federation: Federation) -> None:
    kill(federation.workers[LARGE])
    federation.start_worker(LARGE)


def _kill_coordinator(federation: Federation) -> None:
    kill(federation.coordinator)
    federation.start_coordinator()


def _stop_and_resume(federation: Federation) -> None:
    federation.stop_all()
    federation.start_all()


def measure_outages(seeds: int, checkout: Path | None) -> dict[str, Any]:
    """Return the share of wasted steps, and whether the model is that of the undisturbed job."""
    checkout = ROOT if checkout is None else checkout.resolve()
    # The steps sleep, so the jobs hardly slow each other down.
    plans = [[], *map(draw_failures, range(seeds))]
    with ThreadPoolExecutor(len(plans)) as pool:
        control, *outcomes = pool.map(lambda failures: _run(checkout, failures), plans)

    needed_steps = ROUNDS * sum(STEPS)
    shares = [outcome.wasted_steps / needed_steps for outcome in outcomes]
    mean_seconds = fmean(outcome.seconds for outcome in outcomes)
    return {
        "wasted": round(fmean(shares), 4),
        "same_model": all(outcome.model == control.model for outcome in outcomes),
        "wasted_by_seed": [round(share, 4) for share in shares],
        "time_ratio": round(mean_seconds / control.seconds, 3),
        "seconds": round(mean_seconds),
        "undisturbed_s": round(control.seconds),
    }


def _run(checkout: Path, failures: list[Failure]) -> Outcome:
    """Run the job with these failures."""
    with temporary_folder() as folder:
        shutil.copy(Path(__file__).with_name("train.py"), folder)
        write_job(folder / "job.yaml", _make_spec(checkout))
        began = time.monotonic()
        with closing(Federation(folder, len(STEPS), checkout)) as federation:
            pending = list(failures)
            while federation.coordinator.poll() is None:
                if time.monotonic() - began > _LONGEST_SECONDS:
                    raise SystemExit("the job does not end")
                for failure in list(pending):
                    if _count_steps(folder, failure.worker) >= failure.after_steps:
                        pending.remove(failure)
                        failure.happen(federation)
                time.sleep(0.1)
            if federation.coordinator.returncode:
                log = (folder / "coordinator.log").read_text("utf-8")
                raise SystemExit(f"the job did not succeed: {log[-2000:]}")
        seconds = time.monotonic() - began

        taken = sum(_count_steps(folder, worker) for worker in range(len(STEPS)))
        wasted = taken - _count_used_steps(federation.run_dir)
        happened = len(failures) - len(pending)
        tell(f"outages: {happened} failures have wasted {wasted} of {taken} steps")
        return Outcome(wasted, (federation.run_dir / "model.safetensors").read_bytes(), seconds)


def _make_spec(checkout: Path) -> dict[str, Any]:
    step_seconds = ROUND_SECONDS / STEPS[LARGE]
    arguments = ["{index}", ",".join(map(str, STEPS)), str(step_seconds)]
    task: dict[str, Any] = {"script": {"path": "train.py", "args": arguments}}
    if "checkpointSeconds" in (checkout / "crds/federatedjobs.yaml").read_text("utf-8"):
        task["checkpointSeconds"] = DEFAULT_INTERVAL_SECONDS * ROUND_SECONDS / _REAL_ROUND_SECONDS
    return {"rounds": ROUNDS, "task": task, "workers": {"replicas": len(STEPS)}}


def _count_steps(folder: Path, worker: int) -> int:
    log = folder / f"steps-{worker}"
    return log.read_bytes().count(b"\n") if log.exists() else 0


def _count_used_steps(run_dir: Path) -> int:
    """Return the steps behind the updates that are in a global model."""
    # A round that a restarted coordinator opens again forgets its updates.
    accepted: dict[int, set[str]] = {}
    for line in (run_dir / "events.jsonl").read_text("utf-8").splitlines():
        event = json.loads(line)
        if event["event"] == "round_opened":
            accepted[event["round"]] = set()
        elif event["event"] == "update" and event["result"] == "accepted":
            accepted[event["round"]].add(event["worker"])
    steps = {f"worker-{index}": count for index, count in enumerate(STEPS)}
    return sum(steps[worker] for workers in accepted.values() for worker in workers)
