"""Compare training alone, FedAvg and pooled training on the four hospitals of the UCI heart disease
data: ``python -m bench heart FOLDER``.

The folder has cleveland.csv, hungarian.csv, switzerland.csv and va.csv, with the 14 published
columns and no header. The control is scikit-learn's logistic regression on the same folds.
"""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any

import numpy as np

from bench.figures import spread, tell
from bench.job import FEDCORE
from fedcore.protocol.events import SiteEvaluated
from fedcore.protocol.run_files import EVENTS
from fedcore.runs.event_reader import read_events

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Hospital = tuple[NDArray[np.float64], NDArray[np.int64], NDArray[np.bool_]]

HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")
FOLDS = 5
_CHEST_PAIN = 2


def read_hospitals(folder: Path, seed: int) -> list[Hospital]:
    """Return features (n, 13), folds (n,) and outcomes (n,) of each hospital's complete rows,
    without slope, ca and thal.

    The features are standardized over all hospitals, as sites can do with ``fedcore stats``. Folds
    are stratified.
    """
    features, outcomes = [], []
    for name in HOSPITALS:
        lines = (
            (folder / f"{name}.csv")
            .read_text("ascii")
            .replace("?", "-9")
            .replace(",", " ")
            .splitlines()
        )
        table = np.delete(np.loadtxt(lines), [10, 11, 12], axis=1)
        table = table[(table != -9).all(1)]
        features.append(
            np.hstack(
                [
                    np.delete(table[:, :-1], _CHEST_PAIN, axis=1),
                    table[:, [_CHEST_PAIN]] == np.arange(1, 5),
                ]
            )
        )
        outcomes.append(table[:, -1] > 0)
    everyone, generator = np.vstack(features), np.random.default_rng(seed)
    folds = [
        np.argsort(np.lexsort((generator.random(len(sick)), sick))) % FOLDS for sick in outcomes
    ]
    return list(
        zip(
            [(own - everyone.mean(0)) / everyone.std(0) for own in features],
            folds,
            outcomes,
            strict=True,
        )
    )


def measure_heart(folder: Path, seeds: int) -> dict[str, Any]:
    """Return the AUC of all out-of-fold predictions for each model, as means over seeds; null where
    it is suppressed.
    """
    runs = [_run(folder, seed) for seed in range(seeds)]
    controls = [_scikit_learn(read_hospitals(folder, seed)) for seed in range(seeds)]

    def auc(model: str, trained_on: int | None, site: int | None) -> float | None:
        key = model, *(None if index is None else f"client-{index}" for index in (trained_on, site))
        return (
            round(fmean(run[key] for run in runs), 4) if all(key in run for run in runs) else None
        )

    return {
        "bench": "heart",
        "patients": [len(sick) for _, _, sick in read_hospitals(folder, 0)],
        "seeds": seeds,
        "all_patients": {
            **{f"{name} alone": auc("alone", index, None) for index, name in enumerate(HOSPITALS)},
            **{model: auc(model, None, None) for model in ("federated", "pooled")},
        },
        "own_patients": {
            name: {
                "alone": auc("alone", index, index),
                **{model: auc(model, None, index) for model in ("federated", "pooled")},
            }
            for index, name in enumerate(HOSPITALS)
        },
        "scikit_learn": {
            name: round(fmean(control[name] for control in controls), 4) for name in controls[0]
        },
        **spread(
            "ratio", [run["federated", None, None] / run["pooled", None, None] for run in runs]
        ),
    }


def _run(folder: Path, seed: int) -> dict[tuple[str | None, ...], float]:
    environment = os.environ | {
        "FEDCORE_DATA": str(folder.absolute()),
        "PYTHONPATH": str(Path(__file__).parents[1]),
    }
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as temporary:
        run_dir = Path(temporary, "run")
        words = [
            "run",
            str(Path(__file__).with_suffix(".yaml")),
            "--simulate",
            f"--seed={seed}",
            f"--run-dir={run_dir}",
            "--no-report",
            "--json",
        ]
        summary = json.loads(
            subprocess.run(
                [*FEDCORE, *words], check=True, capture_output=True, env=environment
            ).stdout
        )
        events = [
            event
            for event in read_events(run_dir / EVENTS)
            if isinstance(event, SiteEvaluated) and "roc_auc" in event.metrics
        ]
    tell(f"heart: seed {seed}: federated AUC {summary['metrics']['roc_auc']:.4f}")
    found: dict[tuple[str | None, ...], float] = {
        (one.model, one.trained_on, one.site): one.metrics["roc_auc"] for one in events
    }
    return found | {("federated", None, None): summary["metrics"]["roc_auc"]}


def _scikit_learn(hospitals: list[Hospital]) -> dict[str, float]:
    """Return the AUC over all patients of the pooled model, and of each hospital's own if each of
    its folds has both classes.
    """
    from sklearn.linear_model import LogisticRegression
    from sklearn.metrics import roc_auc_score

    features, folds, outcomes = map(np.concatenate, zip(*hospitals, strict=True))
    owners = np.repeat(HOSPITALS, [len(sick) for _, _, sick in hospitals])
    results = {}
    for name, rows in {
        "pooled": np.ones(len(owners), bool),
        **{f"{name} alone": owners == name for name in HOSPITALS},
    }.items():
        trains = [rows & (folds != fold) for fold in range(FOLDS)]
        if all(0 < outcomes[train].mean() < 1 for train in trains):
            logits = [
                LogisticRegression()
                .fit(features[train], outcomes[train])
                .decision_function(features)
                for train in trains
            ]
            results[name] = float(roc_auc_score(outcomes, np.choose(folds, logits)))
    return results
