"""Measure what compression costs in accuracy: ``python -m bench compression``.

Each run is a masked job with a process for each site. The control is the same job and seed without
compression. The case ``lora`` needs transformers and peft, and downloads distilgpt2.
"""

from __future__ import annotations

from statistics import mean
from typing import Any, NamedTuple

from bench.harness.figures import tell
from bench.harness.job import SECURE, WAIT_FOR_ALL, run_job, temporary_folder
from fedcore.protocol.events import UpdateReceived, VersionEvaluated
from fedcore.protocol.run_files import EVENTS
from fedcore.runs.event_reader import read_events


class Case(NamedTuple):
    entrypoint: str
    parameters: dict[str, str]
    sites: int
    rounds: int


_SKEWED = {"partition": "dirichlet(0.5)", "images": "6000"}
CASES = {
    "digits-4": Case("fedcore.tasks.mnist:numpy_task", _SKEWED, sites=4, rounds=10),
    "digits-30": Case("fedcore.tasks.mnist:numpy_task", _SKEWED, sites=30, rounds=10),
    "batchnorm": Case("bench.network.compression_tasks:batch_norm", _SKEWED, sites=4, rounds=10),
    "lora": Case("bench.network.compression_tasks:lora", {}, sites=3, rounds=4),
}


def measure_compression(name: str, seeds: int) -> dict[str, Any]:
    """Return a case's means over the seeds, and how they differ with compression."""
    control = _mean_figures(name, seeds, compression=False)
    compressed = _mean_figures(name, seeds, compression=True)
    differences = {
        "loss_percent": round(100 * (compressed["loss"] / control["loss"] - 1), 3),
        "upload_ratio": round(compressed["upload_bytes"] / control["upload_bytes"], 3),
    }
    if "accuracy" in control:
        gain = compressed["accuracy"] - control["accuracy"]
        differences["accuracy_points"] = round(100 * gain, 2)
    return {**differences, "compressed": compressed, "control": control}


def _mean_figures(name: str, seeds: int, *, compression: bool) -> dict[str, float]:
    runs = []
    for seed in range(seeds):
        runs.append(_train(CASES[name], seed, compression=compression))
        tell(f"{name}, {compression=}, {seed=}: {runs[-1]}")
    return {figure: round(mean(run[figure] for run in runs), 5) for figure in runs[0]}


def _train(case: Case, seed: int, *, compression: bool) -> dict[str, float]:
    """Return the first loss of a job, its final metrics, and the size of an upload."""
    spec = {
        "seed": seed,
        "rounds": case.rounds,
        "task": {"entrypoint": case.entrypoint, "parameters": case.parameters},
        "workers": {"replicas": case.sites},
        "evaluation": {"everyRounds": case.rounds},
        "transport": {"compression": compression},
    }
    with temporary_folder() as folder:
        run_job(folder, spec | WAIT_FOR_ALL | SECURE)
        events = list(read_events(folder / "run" / EVENTS))

    metrics = {
        event.version: event.metrics for event in events if isinstance(event, VersionEvaluated)
    }
    return {
        "first_loss": metrics[0]["loss"],
        **metrics[case.rounds],
        "upload_bytes": mean(event.bytes for event in events if isinstance(event, UpdateReceived)),
    }
