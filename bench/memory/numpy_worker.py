"""Measure the memory of a worker that masks or compresses: ``python -m bench numpy-memory``.

The task trains in place with numpy, so everything beyond one model is FedCore's. The figure is the
peak above the imports, in sizes of the model, of the workers that have not created the initial
weights.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from bench.harness.echo import EchoTask
from bench.harness.job import SECURE, WAIT_FOR_ALL, run_job, temporary_folder
from fedcore.tasks import Evaluated
from tests.support.memory import resident

if TYPE_CHECKING:
    from fedcore.tasks import Context, Weights

_COMPRESSED = {"transport": {"compression": True}, "aggregation": {"clipNorm": 0.5}}
OPTIONS: dict[str, dict[str, Any]] = {
    "plain": {},
    "secure": SECURE,
    "compressed": _COMPRESSED,
    "secure-compressed": {**SECURE, **_COMPRESSED},
}
"""The fields of each kind of job."""


class MeasuredTask(EchoTask):
    """Writes down the memory of its process."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._report: Path | None = Path(context.parameters["folder"]) / f"memory-{context.index}"
        self._before = resident("VmRSS")

    def initial_weights(self, seed: int) -> Weights:
        self._report = None
        return super().initial_weights(seed)

    def eval_samples(self) -> int:
        return 1

    def evaluate(self, _weights: Weights) -> Evaluated:
        """Evaluate, last after the final round, when the peak has been reached."""
        if self._report is not None:
            self._report.write_text(str(resident("VmHWM") - self._before), "ascii")
        return Evaluated(1, {"loss": 0.0})


def measure_numpy_memory(kind: str, megabytes: float) -> dict[str, Any]:
    """Return a worker's peak memory in this kind of job and in a plain one."""
    return {
        "kind": kind,
        "mb": megabytes,
        "models": _peak_models(kind, megabytes),
        "plain_models": _peak_models("plain", megabytes),
    }


def _peak_models(kind: str, megabytes: float) -> float:
    with temporary_folder() as folder:
        parameters = {"megabytes": str(megabytes), "folder": str(folder)}
        task = {"entrypoint": f"{__name__}:MeasuredTask", "parameters": parameters}
        spec = {"rounds": 3, "task": task, "workers": {"replicas": 3}}
        run_job(folder, spec | WAIT_FOR_ALL | OPTIONS[kind])
        peak_bytes = max(int(file.read_text("ascii")) for file in folder.glob("memory-*"))
    return round(peak_bytes / (megabytes * 1e6), 2)
