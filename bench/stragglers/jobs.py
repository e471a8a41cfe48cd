"""A real job in which a worker's slowness is a sleep after each batch."""

from __future__ import annotations

import json
import shutil
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any

from bench.harness.job import run_job, temporary_folder
from bench.stragglers import sites
from bench.stragglers.curves import Curve
from bench.stragglers.within_epochs import SCRIPTS

if TYPE_CHECKING:
    from pathlib import Path


@dataclass(frozen=True)
class RealJob:
    """A job for ``fedcore run``."""

    scenario: str
    policy: str
    rounds: int
    epoch_seconds: float
    as_script: bool

    def run(self, seed: int) -> Curve:
        """Run the job to its end."""
        parameters = {"scenario": self.scenario, "epochSeconds": str(self.epoch_seconds)}
        task: dict[str, Any] = {"entrypoint": "sites:task", "parameters": parameters}
        if self.as_script:
            arguments = [*parameters.values(), "{index}", "{seed}"]
            task = {"script": {"path": "digits.py", "args": arguments}}
        spec = {
            "rounds": self.rounds,
            "seed": seed,
            "task": task,
            "workers": {"replicas": len(sites.SCENARIOS[self.scenario].sizes)},
            "workload": {"policy": self.policy},
        }
        with temporary_folder() as folder:
            shutil.copy(sites.__file__, folder)
            shutil.copy(SCRIPTS / "digits.py", folder)
            run_job(folder, spec, OMP_NUM_THREADS="1")
            return _read_curve(folder / "run")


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
    curve = Curve(goodput=summary["goodput"])
    for version in range(1, len(written_at)):
        curve.seconds.append((written_at[version] - written_at[0]).total_seconds())
        curve.scores.append(scores[version])
    return curve
