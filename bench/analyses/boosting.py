"""Compare the trees of three sites with those of XGBoost's ``hist`` method on the pooled rows:
``python -m bench boosting``.

XGBoost makes all predictions, also from FedCore's model.json.
"""

from __future__ import annotations

import json
import time
from typing import Any

import numpy as np
import xgboost

from bench.harness.figures import tell
from bench.harness.job import run_job, temporary_folder
from tests.support.pooled_trees import (
    SITES,
    generate,
    predict,
    score,
    task_parameters,
    train_pooled,
    write_sites,
)

_TEST_ROWS = 50_000


def measure_boosting(objective: str, rows: int, trees: int) -> dict[str, Any]:
    """Run three jobs: on binned data without and with secure aggregation, and on raw data
    with it.
    """
    binned, raw = (generate(rows + _TEST_ROWS, objective, bins=bins) for bins in (100, 0))
    plain, plain_seconds = _run(binned[:rows], objective, trees, secure=False)
    secure, secure_seconds = _run(binned[:rows], objective, trees, secure=True)
    federated, _ = _run(raw[:rows], objective, trees, secure=True)
    control = predict(train_pooled(binned[:rows], objective, trees), binned[rows:])
    models = {
        "federated": federated,
        "xgboost_pooled": train_pooled(raw[:rows], objective, trees),
        "xgboost_largest_site": train_pooled(raw[:rows].query("site == 0"), objective, trees),
    }
    return {
        "objective": objective,
        "xgboost": xgboost.__version__,
        "binned_largest_difference": float(np.abs(predict(secure, binned[rows:]) - control).max()),
        "same_bytes_with_secure_aggregation": plain == secure,
        "raw_test_score": {
            name: round(score(model, raw[rows:], objective), 4) for name, model in models.items()
        },
        "seconds": {"plain": round(plain_seconds, 1), "secure": round(secure_seconds, 1)},
    }


def _run(table: Any, objective: str, trees: int, *, secure: bool) -> tuple[bytes, float]:
    """Return the model.json of a job with processes, and its duration."""
    sites = {"sites": [{"name": f"site-{index}", "indexes": str(index)} for index in range(SITES)]}
    parameters = task_parameters(objective)
    codebook = json.loads(parameters.pop("codebook"))
    spec = {
        "study": {"codebook": codebook},
        "strategy": {"parameters": {"trees": str(trees)}},
        "task": {"analysis": "boosting", "parameters": parameters},
        "workers": {"replicas": SITES, **(sites if secure else {})},
    }
    with temporary_folder() as folder:
        began = time.monotonic()
        write_sites(table, folder)
        run_job(folder, spec)
        assert (folder / "run/masked-sum").exists() == secure
        tell(f"boosting: a job {'with' if secure else 'without'} secure aggregation has ended")
        return (folder / "run/results/model.json").read_bytes(), time.monotonic() - began
