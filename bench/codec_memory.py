"""Measure the memory of a worker that masks or compresses:
``python -m bench worker-memory --secure``, ``--compressed`` or ``--secure-compressed``.

The task trains in place with numpy, so everything beyond one model is FedCore's. The figure is the
peak above the imports, in sizes of the model, of the workers that have not created the initial
weights.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bench.echo import EchoTask
from bench.figures import machine, tell
from bench.job import ROOT
from fedcore.tasks import Evaluated
from tests.support.memory import resident

if TYPE_CHECKING:
    from fedcore.tasks import Context, Weights

_SECURE = {"security": {"secureAggregation": {"mode": "required"}}}
_COMPRESSED = {"transport": {"compression": True}, "aggregation": {"clipNorm": 0.5}}
OPTIONS: dict[str, dict[str, Any]] = {
    "plain": {},
    "secure": _SECURE,
    "compressed": _COMPRESSED,
    "secure-compressed": {**_SECURE, **_COMPRESSED},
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


def measure_codec_memory(kind: str, megabytes: float) -> dict[str, Any]:
    """Return a worker's peak memory in a job of three rounds, as ``models``, and relative to that
    without masks or compression.
    """
    models, plain = (_peak_bytes(one, megabytes) / (megabytes * 1e6) for one in (kind, "plain"))
    tell(
        f"worker memory, in models of {megabytes:g} MB: {models:.2f} with {kind}, and {plain:.2f} "
        "without"
    )
    figures = {
        "models": round(models, 2),
        "plain_models": round(plain, 2),
        "ratio": round(models / plain, 2),
    }
    return {"bench": "worker-memory", "kind": kind, "mb": megabytes, **figures, **machine()}


def _peak_bytes(kind: str, megabytes: float) -> int:
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as name:
        task = {
            "entrypoint": "bench.codec_memory:MeasuredTask",
            "parameters": {"megabytes": str(megabytes), "folder": name},
        }
        spec = {
            "rounds": 3,
            "task": task,
            "workers": {"replicas": 3},
            "quorum": {"percent": 100, "roundTimeoutSeconds": 3600},
        }
        spec |= {"workload": {"policy": "fixed", "epochs": 1}, **OPTIONS[kind]}
        job = {
            "apiVersion": "fedcore.dev/v1alpha1",
            "kind": "FederatedJob",
            "metadata": {"name": "worker-memory"},
            "spec": spec,
        }
        (folder := Path(name)).joinpath("job.yaml").write_text(json.dumps(job), "utf-8")
        command = [
            sys.executable,
            "-m",
            "fedcore.cli.main",
            "run",
            folder / "job.yaml",
            "--run-dir",
            folder / "run",
            "--no-report",
        ]
        subprocess.run([*map(str, command), "--quiet"], check=True, cwd=ROOT, stdout=sys.stderr)
        return max(int(file.read_text("ascii")) for file in folder.glob("memory-*"))
