"""Run the same simulation in FedCore, pfl-research and Flower: ``python -m bench peers``.

Each peer has an environment of its own (docs/benchmarks.md). pfl runs twice: in one process, and
under ``torchrun`` with one per core.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from typing import TYPE_CHECKING, Any

from bench.harness.figures import summarize, tell
from bench.harness.job import ROOT
from bench.simulation.clients import run_simulation

if TYPE_CHECKING:
    from pathlib import Path

_FLOWER_ROUNDS = 4
"""Flower measures fewer rounds than the others, because each takes seconds."""


def measure_peers(
    clients: int,
    per_round: int,
    pfl: Path | None,
    flower: Path | None,
    *,
    rounds: int,
    repeats: int,
) -> dict[str, Any]:
    """Return how many times as fast FedCore's rounds are as each peer's.

    ``ratio`` is their time relative to the fastest peer.
    """
    processes = len(os.sched_getaffinity(0))
    job = [str(clients), str(per_round)]
    commands: dict[str, list[str]] = {}
    if pfl is not None:
        script = ["-m", "bench.simulation.peer_pfl", *job, str(rounds)]
        commands["pfl"] = [str(pfl.absolute()), *script]
        torchrun = [
            "-m",
            "torch.distributed.run",
            "--standalone",
            "--local-addr=127.0.0.1",
            f"--nproc-per-node={processes}",
        ]
        commands["pfl_torchrun"] = [str(pfl.absolute()), *torchrun, *script]
    if flower is not None:
        commands["flower"] = [
            str(flower.absolute()),
            "-m",
            "bench.simulation.peer_flower",
            *job,
            str(_FLOWER_ROUNDS),
        ]

    runs = []
    for _ in range(repeats):
        ours = run_simulation(clients, per_round, rounds)["round_s"]
        theirs = {name: _round_seconds(command) for name, command in commands.items()}
        tell(f"peers: FedCore {ours:.3f} s, {theirs}")
        run = {"ratio": ours / min(theirs.values()), "round_s": ours}
        for name, seconds in theirs.items():
            run[f"{name}_s"] = seconds
            run[f"{name}_speedup"] = seconds / ours
        runs.append(run)
    return {"clients": clients, "per_round": per_round, "processes": processes, **summarize(runs)}


def _round_seconds(command: list[str]) -> float:
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as folder:
        environment = {**os.environ, "PYTHONPATH": str(ROOT), "RAY_TMPDIR": folder}
        done = subprocess.run(
            command, cwd=folder, env=environment, capture_output=True, text=True, check=False
        )
    found = re.search(r"^round_s=(\S+)$", done.stdout, re.MULTILINE)
    if done.returncode or found is None:
        sys.exit(f"{' '.join(command)} failed: {(done.stdout + done.stderr)[-3000:]}")
    return float(found[1])
