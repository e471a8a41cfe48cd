"""Compare a round with that of another checkout of FedCore: ``python -m bench against ../before``.

Both run the same job in turn, so that other load on the machine meets both. The other one runs its
own `bench.round` with the packages of this environment.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from bench.figures import machine, spread, tell

_PROGRAM = """
import json, sys, tempfile
import bench.job
if sys.argv[4] == "coordinator":
    bench.job.cpu_seconds = lambda pids, measure=bench.job.cpu_seconds: measure(pids[:1])
from bench.round import run_rounds
with tempfile.TemporaryDirectory() as folder:
    certificate = bench.job.make_certificate(folder) if sys.argv[5] == "True" else None
    print(json.dumps(run_rounds(int(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3]), certificate)))
"""  # noqa: E501


def measure_against(
    other: Path,
    workers: int,
    megabytes: float,
    *,
    rounds: int,
    pairs: int,
    of: str = "all",
    tls: bool = False,
) -> dict[str, Any]:
    """Alternate between the checkouts, and return the ratios of this one to the other.

    Processor time is ``of`` these processes.
    """
    here = Path(__file__).parents[1]
    ours: list[dict[str, float]] = []
    theirs: list[dict[str, float]] = []
    for pair in range(pairs):
        for tree, results in ((here, ours), (other, theirs))[:: 1 if pair % 2 else -1]:
            results.append(_run(tree.resolve(), workers, megabytes, rounds, of, tls=tls))
        tell(
            f"against {pair + 1}/{pairs}: {ours[-1]['cpu_s']:.5f} s of processor time in a round, "
            f"the other {theirs[-1]['cpu_s']:.5f} s"
        )
    both = list(zip(ours, theirs, strict=True))
    return {
        "bench": "against",
        "workers": workers,
        "mb": megabytes,
        "rounds": rounds,
        "pairs": pairs,
        "of": of,
        "tls": tls,
        **{
            name: value
            for key, title in (
                ("cpu_s", "cpu_ratio"),
                ("round_s", "round_ratio"),
                ("peak_rss_mb", "memory_ratio"),
            )
            for name, value in spread(
                title, [our[key] / their[key] for our, their in both], 3
            ).items()
        },
        **spread(
            "added_memory_mb", [our["peak_rss_mb"] - their["peak_rss_mb"] for our, their in both], 1
        ),
        **machine(),
    }


def _run(
    tree: Path, workers: int, megabytes: float, rounds: int, of: str, *, tls: bool
) -> dict[str, float]:
    command = [
        sys.executable,
        "-c",
        _PROGRAM,
        str(workers),
        str(megabytes),
        str(rounds),
        of,
        str(tls),
    ]
    environment = {**os.environ, "PYTHONPATH": f"{tree}{os.pathsep}{tree / 'operator'}"}
    done = subprocess.run(
        command, cwd=tree, env=environment, capture_output=True, text=True, timeout=900, check=False
    )
    if done.returncode:
        raise SystemExit(f"{tree}: {done.stderr[-2000:]}")
    result: dict[str, float] = json.loads(done.stdout.splitlines()[-1])
    return result
