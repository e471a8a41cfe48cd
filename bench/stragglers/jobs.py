"""A real job of eight workers, whose slowness is a sleep after each batch."""

from __future__ import annotations

import json
import math
import os
import shutil
import subprocess
import tempfile
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from bench.job import FEDCORE
from bench.stragglers import sites
from bench.stragglers.curves import Curve


@dataclass(frozen=True)
class RealJob:
    """A job for ``fedcore run``, that of ``checkout`` if there is one."""

    scenario: str
    policy: str
    rounds: int
    epoch_seconds: float
    checkout: Path | None = None

    def run(self, seed: int) -> Curve:
        """Run the job to its end."""
        parameters = {"scenario": self.scenario, "epochSeconds": str(self.epoch_seconds)}
        job = {
            "apiVersion": "fedcore.dev/v1alpha1",
            "kind": "FederatedJob",
            "metadata": {"name": "stragglers"},
            "spec": {
                "rounds": self.rounds,
                "seed": seed,
                "task": {"entrypoint": "sites:task", "parameters": parameters},
                "workers": {"replicas": sites.SITES},
                "workload": {"policy": self.policy},
            },
        }
        command = FEDCORE
        if self.checkout is not None:
            command = [str(self.checkout.absolute() / ".venv" / "bin" / "fedcore")]
        with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as folder:
            shutil.copy(sites.__file__, folder)
            Path(folder, "job.yaml").write_text(json.dumps(job), "utf-8")
            done = subprocess.run(
                [*command, "run", "job.yaml", "--run-dir", "run", "--quiet", "--no-report"],
                cwd=folder,
                env={**os.environ, "OMP_NUM_THREADS": "1"},
                capture_output=True,
                text=True,
                check=False,
            )
            if done.returncode != 0:
                raise SystemExit(f"{self} ended with {done.returncode}:\n{done.stderr}")
            return _read_curve(Path(folder, "run"))


def _read_curve(run_dir: Path) -> Curve:
    written_at = {}
    scores = {}
    for line in (run_dir / "events.jsonl").read_text("utf-8").splitlines():
        event = json.loads(line)
        if event["event"] == "checkpoint_written":
            written_at[event["version"]] = datetime.fromisoformat(event["time"])
        elif event["event"] == "evaluated":
            scores[event["version"]] = event["metrics"]

    summary = json.loads((run_dir / "summary.json").read_text("utf-8"))
    curve = Curve(goodput=summary.get("goodput", math.nan))
    for version in range(1, len(written_at)):
        curve.seconds.append((written_at[version] - written_at[0]).total_seconds())
        curve.scores.append(scores[version])
    return curve
