"""Time boosting or a logistic regression at three sites: ``python -m bench tables``.

Both sides are whole commands, run in turn on the same cores. The control is one of these:

- ``pooled``: XGBoost's ``hist`` or statsmodels on all rows, against ``fedcore run``
- ``tenth``: ``fedcore run`` on a tenth of the rows. It also reports a worker's peak memory,
  relative to its columns as float64
"""

from __future__ import annotations

import subprocess
import sys
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np
import polars as pl
import psutil

from bench.harness.figures import summarize, tell
from bench.harness.job import FEDCORE, temporary_folder, write_job
from tests.support.memory import resident

if TYPE_CHECKING:
    from pathlib import Path

_SITES = 3
_COLUMNS = [f"x{number}" for number in range(28)]
_READ_POOLED = """
import polars
table = polars.read_parquet("site-*.parquet")
labels = table["y"].to_numpy()
features = table.drop("y").to_numpy()
"""
_FIT_POOLED = {
    "boosting": """
import xgboost
parameters = {"objective": "binary:logistic", "max_depth": 6, "tree_method": "hist"}
xgboost.train(parameters, xgboost.QuantileDMatrix(features, labels), 50)
""",
    "logistic": """
import statsmodels.api as sm
sm.Logit(labels, sm.add_constant(features)).fit(disp=False).bse
""",
}
_RUN_JOB = [*FEDCORE, "run", "job.yaml", "--no-report", "--quiet"]


def write_tables(folder: Path, rows: int) -> None:
    """Write ``site-N.parquet``, with normal columns and a binary ``y`` that depends on twelve of
    them.
    """
    generator = np.random.default_rng(0)
    x = generator.standard_normal((rows, len(_COLUMNS)))
    signal = np.sin(2 * x[:, 0]) + x[:, 1] * x[:, 2] + np.abs(x[:, 3]) + x[:, 4:12].sum(1) / 3 - 0.8
    y = (signal + generator.logistic(size=rows) > 0).astype(int)
    for index, own in enumerate(np.array_split(np.arange(rows), _SITES)):
        table = pl.DataFrame(x[own], _COLUMNS, orient="row").with_columns(y=y[own])
        table.write_parquet(folder / f"site-{index}.parquet")


def _job_spec(kind: str, *, secure: bool) -> dict[str, Any]:
    spec: dict[str, Any] = {
        "workers": {"replicas": _SITES},
        "security": {"secureAggregation": {"mode": "required" if secure else "off"}},
    }
    if kind == "boosting":
        parameters = {
            "target": "y",
            "objective": "binary",
            "features": ", ".join(_COLUMNS),
            "maxDepth": "6",
        }
        spec["strategy"] = {"parameters": {"trees": "50"}}
    else:
        parameters = {"model": "logistic", "formula": "y ~ " + " + ".join(_COLUMNS)}
    spec["task"] = {
        "analysis": "boosting" if kind == "boosting" else "regression",
        "parameters": parameters,
    }
    parameters["table"] = "site-{index}.parquet"
    return spec


def measure_tables(
    kind: str, rows: int, repeats: int, *, secure: bool, control: str
) -> dict[str, Any]:
    """Return the ratio of FedCore's wall time to the control's."""
    spec = _job_spec(kind, secure=secure)
    pairs = []
    with temporary_folder() as folder, temporary_folder() as tenth:
        write_tables(folder, rows)
        write_job(folder / "job.yaml", spec)
        if control == "tenth":
            write_tables(tenth, rows // 10)
            write_job(tenth / "job.yaml", spec)

        for _ in range(repeats):
            memory = {}
            if control == "pooled":
                ours = _time(folder, _RUN_JOB)
                theirs = _time(folder, [sys.executable, "-c", _READ_POOLED + _FIT_POOLED[kind]])
            else:
                ours, peak_bytes = _watch_job(folder)
                theirs, _ = _watch_job(tenth)
                site_bytes = 8 * (len(_COLUMNS) + 1) * rows / _SITES
                memory = {"peak_mb": peak_bytes / 1e6, "memory_ratio": peak_bytes / site_bytes}
            tell(f"FedCore {ours:.2f} s, control {theirs:.2f} s")
            pairs.append({"ratio": ours / theirs, "job_s": ours, "control_s": theirs, **memory})
    return {"kind": kind, "rows": rows, "secure": secure, "control": control, **summarize(pairs)}


def _time(folder: Path, command: list[str]) -> float:
    began = time.monotonic()
    subprocess.run(command, cwd=folder, stdout=subprocess.DEVNULL, check=True)
    return time.monotonic() - began


def _watch_job(folder: Path) -> tuple[float, int]:
    """Return the seconds of ``fedcore run``, and the peak resident bytes of its largest worker."""
    began = time.monotonic()
    peak_bytes = 0
    with psutil.Popen(_RUN_JOB, cwd=folder, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            with suppress(psutil.Error, OSError, AssertionError):  # a process has just ended
                for child in process.children(recursive=True):
                    if " worker " in " ".join(child.cmdline()):
                        peak_bytes = max(peak_bytes, resident("VmHWM", child.pid))
            with suppress(psutil.TimeoutExpired):
                process.wait(0.1)
        if process.wait():
            raise SystemExit("the job did not succeed")
    if not peak_bytes:
        raise SystemExit("found no worker among the processes of the job")
    return time.monotonic() - began, peak_bytes
