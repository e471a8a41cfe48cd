"""Measure simulated clients: ``python -m bench simulate``.

The job is that of `bench.simulation.small_clients`. The control does the same training in as many
processes, in a plain loop without coordinator, transfers, checks and sums.
"""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import time
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np
import psutil
import torch
from torch import nn

from bench.harness.figures import cpu_seconds, family_mb, summarize, tell
from bench.harness.job import FEDCORE, ROOT, temporary_folder, write_job
from bench.simulation.small_clients import BATCH, WARM_UP, images, network, sgd, sizes, train_epoch
from fedcore.protocol.events import CheckpointWritten, RoundOpened
from fedcore.protocol.run_files import EVENTS
from fedcore.runs.event_reader import read_events
from fedcore.tasks.torch.task import TorchTask

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.tasks import Context


_SAMPLE_SECONDS = 0.1


def task(context: Context) -> TorchTask:
    """Return the task of one client."""
    counts = sizes(context.replicas, float(context.parameters["dirichlet"]))
    data = images(context.index, counts[context.index])
    return TorchTask(
        module=network,
        optimizer=sgd,
        loss=nn.functional.cross_entropy,
        train_data=data,
        batch_size=BATCH,
    )


def train_plainly(
    clients: int, per_process: int, rounds: int, seed: int, alpha: float = 0.0
) -> tuple[float, float]:
    """Train so many clients in each round, and return the seconds for a round, and its processor
    seconds.
    """
    torch.set_num_threads(1)
    random = np.random.default_rng(seed)
    model = network()
    cached_images = lru_cache(1000)(images)
    counts = sizes(clients, alpha)
    base = {name: value.clone() for name, value in model.state_dict().items()}
    began = used = 0.0
    for number in range(WARM_UP + rounds):
        if number == WARM_UP:
            began = time.monotonic()
            used = time.process_time()
        for client in random.integers(0, clients, per_process).tolist():
            model.load_state_dict(base)
            train_epoch(model, *cached_images(client, counts[client]))
    return (time.monotonic() - began) / rounds, (time.process_time() - used) / rounds


def control_seconds(
    clients: int, per_round: int, rounds: int, processes: int, alpha: float
) -> tuple[float, float]:
    """Return the seconds for a round of the plain loops, which run at the same time, and the
    processor seconds of all.
    """
    with multiprocessing.get_context("spawn").Pool(processes) as pool:
        loops = [
            (clients, per_round // processes, rounds, seed, alpha) for seed in range(processes)
        ]
        seconds, used = zip(*pool.starmap(train_plainly, loops, chunksize=1), strict=True)
    return max(seconds), sum(used)


def run_simulation(
    clients: int, per_round: int, rounds: int, *, alpha: float = 0.0
) -> dict[str, float]:
    """Return the duration and CPU time of a round, the time to start, and the peak memory."""
    last_version = WARM_UP + rounds
    spec = {
        "rounds": 10 * last_version,  # it must still be running when its memory is read
        "task": {"entrypoint": f"{__name__}:task", "parameters": {"dirichlet": str(alpha)}},
        "evaluation": {"everyRounds": 0},
        "quorum": {"workersPerRound": per_round},
        "workers": {"replicas": clients},
    }
    command = [*FEDCORE, "run", "job.yaml", "--simulate", "--run-dir=run", "--quiet", "--no-report"]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    with temporary_folder() as folder, (folder / "log").open("w") as log:
        write_job(folder / "job.yaml", spec)
        events = folder / "run" / EVENTS
        launched_at = time.time()
        with subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log) as job:
            cpu_by_time = _watch(job, events, last_version)
            # Reading the memory stalls the processes. It grows with their caches of clients, so it
            # is highest now.
            peak_mb = family_mb(job.pid)
            job.terminate()
        if not _has_version(events, last_version):
            raise SystemExit(f"the job did not succeed: {(folder / 'log').read_text()[-2000:]}")
        opened = {event.round: event.time for event in read_events(events, RoundOpened)}
        written = {event.version: event.time for event in read_events(events, CheckpointWritten)}

    # Interpolate the CPU time at both ends. It would seem to fall when a process exits.
    began = opened[WARM_UP + 1].timestamp()
    ended = written[last_version].timestamp()
    cpu_totals = np.maximum.accumulate(list(cpu_by_time.values()))
    cpu_before, cpu_after = np.interp([began, ended], list(cpu_by_time), cpu_totals)
    return {
        "round_s": (ended - began) / rounds,
        "cpu_s": float(cpu_after - cpu_before) / rounds,
        "ready_s": opened[1].timestamp() - launched_at,
        "peak_mb": peak_mb,
    }


def _watch(job: subprocess.Popen[bytes], events: Path, last_version: int) -> dict[float, float]:
    """Return the CPU seconds of a job's processes by Unix time, until it has this version."""
    cpu_by_time: dict[float, float] = {}
    pids: list[int] = []
    has_begun = False
    while job.poll() is None:
        # From the first round on, the processes remain the same.
        if not has_begun:
            has_begun = events.exists() and b"round_opened" in events.read_bytes()
            pids = _family(job.pid)
        cpu_by_time[time.time()] = cpu_seconds(pids)
        if has_begun and _has_version(events, last_version):
            break
        time.sleep(_SAMPLE_SECONDS)
    return cpu_by_time


def _has_version(events: Path, version: int) -> bool:
    return (
        events.exists()
        and f'"checkpoint_written","version":{version},'.encode() in events.read_bytes()
    )


def _family(parent: int) -> list[int]:
    try:
        return [parent, *(child.pid for child in psutil.Process(parent).children(recursive=True))]
    except psutil.Error:
        return []


def measure_simulate(
    clients: int, per_round: int, *, rounds: int, repeats: int, alpha: float
) -> dict[str, Any]:
    """Alternate between simulation and control, and return the results.

    With ``alpha``, the clients differ in size.
    """
    processes = len(os.sched_getaffinity(0))
    pairs = []
    for _ in range(repeats):
        ours = run_simulation(clients, per_round, rounds, alpha=alpha)
        control, control_cpu = control_seconds(clients, per_round, rounds, processes, alpha)
        tell(f"simulate: {ours['round_s']:.3f} s, control {control:.3f} s")
        ratios = {"ratio": ours["round_s"] / control, "cpu_ratio": ours["cpu_s"] / control_cpu}
        pairs.append({**ratios, **ours, "control_s": control})
    setup = {"clients": clients, "per_round": per_round, "dirichlet": alpha, "processes": processes}
    return setup | summarize(pairs)
