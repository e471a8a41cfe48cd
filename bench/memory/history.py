"""Measure how memory grows with a run's history: ``python -m bench history-memory``."""

from __future__ import annotations

import sys
from typing import Any

from bench.harness.figures import tell
from bench.harness.job import FEDCORE, echo_job, temporary_folder, write_job
from bench.harness.peak_memory import run_for_peaks

_TASK = "bench.memory.scored_task:ScoredTask"
_TINY_MB = 0.001
_SHORT_SHARE = 0.1
_REPORT_WITHOUT_PLOTS = """
import sys
import fedcore.reporting.plots
from fedcore.cli.main import main
fedcore.reporting.plots.draw = lambda history: {}
sys.exit(main())
"""


def measure_history_memory(workers: int, rounds: int) -> dict[str, Any]:
    """Compare the peak memory of each process after so many rounds, and after a tenth of them."""
    short = _measure_run(workers, max(int(_SHORT_SHARE * rounds), 1))
    long = _measure_run(workers, rounds)
    figures: dict[str, Any] = {"workers": workers, "rounds": rounds}
    for name in long:
        figures[name] = {
            "short_mb": round(short[name], 1),
            "long_mb": round(long[name], 1),
            "growth_mb": round(long[name] - short[name], 1),
        }
    return figures


def _measure_run(workers: int, rounds: int) -> dict[str, float]:
    """Run a job, resume it for one more round, and report it. Return the peaks in MB."""
    spec = echo_job(workers, _TINY_MB, rounds, _TASK) | {"evaluation": {"everyRounds": 1}}
    with temporary_folder() as folder:
        job = str(write_job(folder / "job.yaml", spec))
        # A forked process would have the command line of its fork server, which hides its role.
        options = ["--run-dir=run", "--no-report", "--no-fork"]
        run = run_for_peaks(folder, [*FEDCORE, "run", job, *options])
        resume = run_for_peaks(folder, [*FEDCORE, "resume", "run", f"--rounds={rounds + 1}"])
        report = run_for_peaks(folder, [*FEDCORE, "report", "run"])
        page = run_for_peaks(folder, [sys.executable, "-c", _REPORT_WITHOUT_PLOTS, "report", "run"])
    peaks = {
        "run": run["run"],
        "coordinator": run["coordinator"],
        "resume": resume["resume"],
        "resumed_run": resume["run"],
        "resumed_coordinator": resume["coordinator"],
        "report": report["report"],
        "report_without_plots": page["report"],
    }
    tell(f"{rounds} rounds: {peaks}")
    return peaks
