"""Time boosting or a logistic regression at three sites: ``python -m bench tables``.

Both sides are whole commands, run in turn on the same cores. The control is one of these:

- ``pooled``: XGBoost's ``hist`` or statsmodels on all rows, against ``fedcore run``
- ``ungated``: a coordinator and workers without policies, against the same with the policy and
  audit log of a site
- ``tenth``: ``fedcore run`` on a tenth of the rows. It also reports a worker's peak memory,
  relative to its columns as float64
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import polars as pl
import psutil

from bench.figures import machine, spread, tell
from bench.job import start_coordinator, start_workers
from fedcore.spec.loading import load_job
from tests.support.memory import resident

_SITES = 3
_COLUMNS = [f"x{number}" for number in range(28)]
_READ = (
    "import polars as p; t = p.read_parquet('site-*.parquet'); y = t['y'].to_numpy(); t = "
    "t.drop('y').to_numpy()\n"
)
_XGBOOST = "{'objective': 'binary:logistic', 'max_depth': 6, 'tree_method': 'hist'}"
_CONTROLS = {
    "boosting": f"import xgboost as g; g.train({_XGBOOST}, g.QuantileDMatrix(t, y), 50)",
    "logistic": "import statsmodels.api as s; s.Logit(y, s.add_constant(t)).fit(disp=False).bse",
}


def write_tables(folder: Path, rows: int) -> None:
    """Write ``site-N.parquet``, with normal columns and a binary ``y`` that depends on twelve of
    them.
    """
    generator = np.random.default_rng(0)
    x = generator.standard_normal((rows, len(_COLUMNS)))
    signal = np.sin(2 * x[:, 0]) + x[:, 1] * x[:, 2] + np.abs(x[:, 3]) + x[:, 4:12].sum(1) / 3 - 0.8
    y = (signal + generator.logistic(size=rows) > 0).astype(int)
    for index, (features, labels) in enumerate(
        zip(np.array_split(x, _SITES), np.array_split(y, _SITES), strict=True)
    ):
        pl.DataFrame(features, _COLUMNS, orient="row").with_columns(y=labels).write_parquet(
            folder / f"site-{index}.parquet"
        )


def write_job(folder: Path, kind: str, *, secure: bool) -> None:
    """Write ``job.yaml`` for the tables of `write_tables`."""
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
    job = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": kind},
        "spec": spec,
    }
    (folder / "job.yaml").write_text(json.dumps(job), "utf-8")


def measure_tables(
    kind: str, rows: int, pairs: int, *, secure: bool, control: str
) -> dict[str, Any]:
    """Return the ratio of FedCore's wall time to the control's."""
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as name:
        folder, tenth, times, peaks = Path(name), Path(name) / "tenth", [], list[int]()
        for place, size in [(folder, rows), *([(tenth, rows // 10)] if control == "tenth" else [])]:
            place.mkdir(exist_ok=True)
            write_tables(place, size)
            write_job(place, kind, secure=secure)
        for pair in range(pairs):
            run = [
                "-m",
                "fedcore.cli.main",
                "run",
                "job.yaml",
                f"--run-dir=run-{pair}",
                "--no-report",
                "--quiet",
            ]
            if control == "pooled":
                times.append((_time(folder, run), _time(folder, ["-c", _READ + _CONTROLS[kind]])))
            elif control == "tenth":
                times.append((_time(folder, run, peaks), _time(tenth, run, [])))
            else:
                times.append(
                    (
                        _time_workers(folder, has_policies=True),
                        _time_workers(folder, has_policies=False),
                    )
                )
            tell(f"FedCore {times[-1][0]} s, control {times[-1][1]} s")
    found: dict[str, Any] = spread("ratio", [own / other for own, other in times], 2)
    if peaks:
        found |= {
            "peak_mb": round(max(peaks) / 1e6),
            "memory_ratio": round(max(peaks) / (8 * (len(_COLUMNS) + 1) * rows / _SITES), 2),
        }
    return {
        "bench": "tables",
        "kind": kind,
        "rows": rows,
        "secure": secure,
        "control": control,
        **found,
        "seconds": times,
        **machine(),
    }


def _time(folder: Path, arguments: list[str], peaks: list[int] | None = None) -> float:
    """Return the seconds of a Python command.

    ``peaks`` receives the peak resident bytes of the workers that it starts.
    """
    began = time.monotonic()
    with psutil.Popen(
        [sys.executable, *arguments], cwd=folder, stdout=subprocess.DEVNULL
    ) as process:
        while peaks is not None and process.poll() is None:
            with suppress(psutil.Error, OSError, AssertionError):  # a process has just ended
                workers = [
                    child
                    for child in process.children(recursive=True)
                    if child.name().startswith("fedcore worker")
                ]
                peaks += [resident("VmHWM", child.pid) for child in workers]
            with suppress(psutil.TimeoutExpired):
                process.wait(0.1)
        if process.wait():
            raise SystemExit(f"{' '.join(arguments)} has failed")
    return round(time.monotonic() - began, 2)


def _time_workers(folder: Path, *, has_policies: bool) -> float:
    """Return the seconds from starting a coordinator and its workers until the job has ended."""
    task = load_job(folder / "job.yaml").spec.task
    dataset = {
        "path": str(folder),
        "allow": "detailed" if task.analysis == "boosting" else "aggregate",
    }
    rules = {
        "datasets": {"rows": dataset},
        "limits": {"epochs": 1, "rounds": 1000},
        "approved": {"parameters": task.worker_parameters},
    }
    policy = json.dumps(rules) if has_policies else ""
    began = time.monotonic()
    with (
        patch.dict(
            os.environ,
            {} if has_policies else {"FEDCORE_DATA": str(folder)},
            OMP_NUM_THREADS="1",
            OPENBLAS_NUM_THREADS="1",
        ),
        start_coordinator((folder / "job.yaml").read_text("utf-8")) as coordinator,
        start_workers(coordinator, _SITES, entrypoint=task.worker_entrypoint, policy=policy),
    ):
        coordinator.finish()
        return round(time.monotonic() - began, 2)
