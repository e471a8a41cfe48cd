"""Time boosting or a logistic regression at three sites against the pooled rows: ``python -m bench tables``.

Both sides are whole commands, run in turn on the same cores. The controls are XGBoost's ``hist`` and statsmodels.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
import polars as pl

from bench.figures import machine, spread, tell

_SITES = 3
_COLUMNS = [f"x{number}" for number in range(28)]
_READ = "import polars as p; t = p.read_parquet('site-*.parquet'); y = t['y'].to_numpy(); t = t.drop('y').to_numpy()\n"
_XGBOOST = "{'objective': 'binary:logistic', 'max_depth': 6, 'tree_method': 'hist'}"
_CONTROLS = {
    "boosting": f"import xgboost as g; g.train({_XGBOOST}, g.QuantileDMatrix(t, y), 50)",
    "logistic": "import statsmodels.api as s; s.Logit(y, s.add_constant(t)).fit(disp=False).bse",
}


def write_tables(folder: Path, rows: int) -> None:
    """Write ``site-N.parquet``, with normal columns and a binary ``y`` that depends on twelve of them."""
    generator = np.random.default_rng(0)
    x = generator.standard_normal((rows, len(_COLUMNS)))
    signal = np.sin(2 * x[:, 0]) + x[:, 1] * x[:, 2] + np.abs(x[:, 3]) + x[:, 4:12].sum(1) / 3 - 0.8
    y = (signal + generator.logistic(size=rows) > 0).astype(int)
    for index, (features, labels) in enumerate(zip(np.array_split(x, _SITES), np.array_split(y, _SITES), strict=True)):
        pl.DataFrame(features, _COLUMNS, orient="row").with_columns(y=labels).write_parquet(folder / f"site-{index}.parquet")


def write_job(folder: Path, kind: str, *, secure: bool) -> None:
    """Write ``job.yaml`` for the tables of `write_tables`."""
    spec: dict[str, Any] = {"workers": {"replicas": _SITES}, "security": {"secureAggregation": {"mode": "required" if secure else "off"}}}
    if kind == "boosting":
        parameters = {"target": "y", "objective": "binary", "features": ", ".join(_COLUMNS), "maxDepth": "6"}
        spec["strategy"] = {"parameters": {"trees": "50"}}
    else:
        parameters = {"model": "logistic", "formula": "y ~ " + " + ".join(_COLUMNS)}
    spec["task"] = {"analysis": "boosting" if kind == "boosting" else "regression", "parameters": parameters}
    parameters["table"] = "site-{index}.parquet"
    job = {"apiVersion": "fedcore.dev/v1alpha1", "kind": "FederatedJob", "metadata": {"name": kind}, "spec": spec}
    (folder / "job.yaml").write_text(json.dumps(job), "utf-8")


def measure_tables(kind: str, rows: int, pairs: int, *, secure: bool) -> dict[str, Any]:
    """Return the ratio of FedCore's wall time to the control's."""
    with tempfile.TemporaryDirectory() as name:
        folder, times = Path(name), []
        write_tables(folder, rows)
        write_job(folder, kind, secure=secure)
        for pair in range(pairs):
            own = _time(folder, "-m", "fedcore.cli.main", "run", "job.yaml", f"--run-dir=run-{pair}", "--no-report", "--quiet")
            times.append((round(own, 1), round(_time(folder, "-c", _READ + _CONTROLS[kind]), 1)))
            tell(f"FedCore {times[-1][0]} s, control {times[-1][1]} s")
    ratios = spread("ratio", [own / control for own, control in times], 2)
    return {"bench": "tables", "kind": kind, "rows": rows, "secure": secure, **ratios, "seconds": times, **machine()}


def _time(folder: Path, *arguments: str) -> float:
    began = time.monotonic()
    subprocess.run([sys.executable, *arguments], cwd=folder, check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - began
