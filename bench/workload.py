"""Measure how evenly updates arrive with each workload policy: ``python -m bench workload``.

Each run has four workers with speeds 1, 1/2, 1/4 and 1/8, and a quorum of 100 %. The spread of a
round is (last - first) / median round trip of its accepted updates. The rows for
docs/explanation/experiments.md are on stderr.
"""

from __future__ import annotations

import csv
import os
import statistics
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from bench.figures import machine, tell
from bench.job import FEDCORE, ROOT

POLICIES = ("deadline", "aimd", "fixed")
SLOW = ("worker-1=2", "worker-2=4", "worker-3=8")
SETTLED = 6
"""First measured round. Before it, the policies have seen five rounds."""
JOB = """\
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {{name: workload-{policy}}}
spec:
  rounds: {rounds}
  task: {{entrypoint: "{entrypoint}", parameters: {{{parameters}}}}}
  workload: {{policy: {policy}, epochs: {epochs}, minEpochs: 0.1, maxEpochs: {most}}}
  quorum: {{percent: 100, roundTimeoutSeconds: 600}}
  workers: {{replicas: 4}}
"""
TASKS = {
    "steady": ("bench.steady_task:SteadyTask", "", 4),
    "numpy": ("fedcore.tasks.mnist:numpy_task", "partition: iid", 30),
}


def spreads(updates: Path) -> dict[int, float]:
    """Return the spread by round."""
    trips: dict[int, list[float]] = {}
    with updates.open(encoding="utf-8") as file:
        for row in csv.DictReader(file):
            if row["result"] == "accepted":
                trips.setdefault(int(row["round"]), []).append(float(row["round_trip_s"]))
    return {
        number: (max(ts) - min(ts)) / statistics.median(ts) for number, ts in sorted(trips.items())
    }


def measure(policy: str, task: str, rounds: int, folder: Path) -> dict[int, float]:
    """Run one job and return its spreads."""
    entrypoint, parameters, epochs = TASKS[task]
    # deadline may give fast workers more than the declared epochs.
    most = epochs * 20 if policy == "deadline" else epochs
    folder.mkdir(parents=True)
    job = folder / "job.yaml"
    job.write_text(
        JOB.format(
            policy=policy,
            rounds=rounds,
            entrypoint=entrypoint,
            parameters=parameters,
            epochs=epochs,
            most=most,
        )
    )
    command = [
        *FEDCORE,
        "run",
        str(job),
        "--run-dir",
        str(folder / "run"),
        "--json",
        "-q",
        "--no-report",
    ]
    command += [part for slow in SLOW for part in ("--slow", slow)]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        command,
        capture_output=True,
        text=True,
        timeout=900,
        check=False,
        env=environment,
        cwd=folder,
    )
    if done.returncode != 0:
        raise SystemExit(f"the run of {policy} ended with {done.returncode}:\n{done.stderr}")
    return spreads(folder / "run" / "updates.csv")


def measure_workload(task: str, rounds: int, repeats: int) -> dict[str, Any]:
    """Alternate between the policies, and return the spreads of each: by round, and from `SETTLED`
    on.
    """
    found: dict[str, list[dict[int, float]]] = {policy: [] for policy in POLICIES}
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as folder:
        for repeat in range(repeats):
            for policy in POLICIES:
                tell(f"repeat {repeat + 1} of {repeats}: {policy}")
                found[policy].append(
                    measure(policy, task, rounds, Path(folder) / f"{policy}-{repeat}")
                )
    policies = {}
    for policy, runs in found.items():
        by_round = {number: statistics.median(run[number] for run in runs) for number in runs[0]}
        settled = [spread for run in runs for number, spread in run.items() if number >= SETTLED]
        policies[policy] = {
            "settled_median": round(statistics.median(settled), 4),
            "settled_max": round(max(settled), 4),
        }
        cells = [
            *(f"{spread:.0%}" for spread in by_round.values()),
            *(f"{spread:.1%}" for spread in policies[policy].values()),
        ]
        tell(f"| `{policy}` | {' | '.join(cells)} |")
    return {
        "bench": "workload",
        "task": task,
        "rounds": rounds,
        "repeats": repeats,
        "policies": policies,
        **machine(),
    }
