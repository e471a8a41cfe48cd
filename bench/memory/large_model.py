"""Two rounds of a large model, with the coordinator in a control group that limits its memory.

The limit covers the page cache too, and there is no swap. Creating the group needs root.
"""

from __future__ import annotations

import shutil
import tempfile
import threading
import time
from contextlib import closing
from typing import TYPE_CHECKING, Any

import numpy as np
from safetensors import safe_open

from bench.harness.checkouts import using_checkout
from bench.harness.job import ROOT, SECURE, echo_job, start_coordinator, start_workers
from bench.harness.memory_limit import limiting_memory
from bench.memory.noisy_task import draw_change, draw_model, samples_of
from fedcore._util.files.fingerprint import hash_file

if TYPE_CHECKING:
    from pathlib import Path

ROUNDS = 2
_TASK = "bench.memory.noisy_task:NoisyTask"
KINDS: dict[str, dict[str, Any]] = {
    "plain": {},
    "masked": SECURE,
    "compressed": {"transport": {"compression": True}},
    "fedadam": {"aggregation": {"serverOptimizer": "fedadam"}},
    "private": {"privacy": {"unit": "client", "epsilon": 8, "delta": 1e-5, "clip": 1}},
}


def measure_large_model(
    kind: str, workers: int, megabytes: float, limit_mb: int, checkout: Path | None
) -> dict[str, Any]:
    """Return the memory, disk space and time of the job, and compare it with another checkout's."""
    with using_checkout(ROOT), limiting_memory(limit_mb) as launcher:
        figures = _run(kind, workers, megabytes, launcher)
    result = {"kind": kind, "workers": workers, "mb": megabytes, "limit_mb": limit_mb, **figures}
    if checkout is None:
        return result
    with using_checkout(checkout):
        other = _run(kind, workers, megabytes, launcher=[])
    return result | {
        "same_bytes": figures["sha256"] == other["sha256"],
        "time_ratio": round(figures["rounds_s"] / other["rounds_s"], 2),
        "other_peak_mb": other["peak_mb"],
    }


def _run(kind: str, workers: int, megabytes: float, launcher: list[str]) -> dict[str, Any]:
    spec = echo_job(workers, megabytes, ROUNDS, _TASK) | KINDS[kind]
    spec["coordinator"] = {"checkpoint": {"keep": 2}}
    began = time.monotonic()
    with (
        closing(_DiskWatch()) as disk,
        start_coordinator(spec, launcher=launcher) as coordinator,
    ):
        with start_workers(coordinator, workers, entrypoint=_TASK):
            coordinator.finish()
            seconds = time.monotonic() - began
            coordinator.process.wait()
        model = coordinator.run_dir / "model.safetensors"
        if kind == "plain":
            _require_mean(model, workers, megabytes)
        return {
            "peak_mb": round(coordinator.peak_rss_mb),
            "disk_models": round(disk.peak_bytes / 1e6 / megabytes, 1),
            "rounds_s": round(coordinator.seconds(1, ROUNDS), 1),
            "job_s": round(seconds),
            "sha256": hash_file(model),
        }


def _require_mean(model: Path, workers: int, megabytes: float) -> None:
    """Exit unless a model is that of a plain loop, within the rounding of float32."""
    samples = [samples_of(index) for index in range(workers)]
    total_change = sum(
        np.average([draw_change(index, number) for index in range(workers)], 0, samples)
        for number in range(1, ROUNDS + 1)
    )
    with safe_open(model, "numpy") as file:
        for name, initial in draw_model(megabytes):
            expected = initial + np.resize(total_change, initial.size)
            if not np.allclose(file.get_tensor(name), expected, rtol=0, atol=1e-7):
                raise SystemExit(f"{name} is not the mean of the workers' weights")


class _DiskWatch:
    """Notes how far the free space of the temporary folder falls, also through unnamed files."""

    def __init__(self) -> None:
        self.peak_bytes = 0
        self._is_closed = threading.Event()
        threading.Thread(target=self._watch, daemon=True).start()

    def close(self) -> None:
        self._is_closed.set()

    def _watch(self) -> None:
        at_start = shutil.disk_usage(tempfile.gettempdir()).free
        while not self._is_closed.wait(0.2):
            used_bytes = at_start - shutil.disk_usage(tempfile.gettempdir()).free
            self.peak_bytes = max(self.peak_bytes, used_bytes)
