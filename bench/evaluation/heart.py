"""Compare training alone, FedAvg and pooled training on the four hospitals of the UCI heart disease
data: ``python -m bench heart FOLDER``.

The folder has cleveland.csv, hungarian.csv, switzerland.csv and va.csv, with the 14 published
columns and no header. The control is scikit-learn's logistic regression on the same folds.
"""

from __future__ import annotations

from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from bench.harness.figures import spread, tell
from bench.harness.job import run_job, temporary_folder
from fedcore.protocol.events import SiteEvaluated
from fedcore.protocol.run_files import EVENTS
from fedcore.runs.event_reader import read_events

if TYPE_CHECKING:
    from numpy.typing import NDArray

HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")
FOLDS = 5
_CHEST_PAIN = 2
_MOSTLY_MISSING = [10, 11, 12]
"""The columns slope, ca and thal."""
_MISSING = -9


class Hospital(NamedTuple):
    """A hospital's complete rows: features of shape (n, 13), and folds and outcomes of (n,)."""

    features: NDArray[np.float64]
    folds: NDArray[np.int64]
    outcomes: NDArray[np.bool_]


def read_hospitals(folder: Path, seed: int) -> list[Hospital]:
    """Read the hospitals, and standardize their features together, as ``fedcore stats`` allows."""
    tables = [_read_table(folder / f"{name}.csv") for name in HOSPITALS]
    pooled = np.vstack([features for features, _ in tables])
    generator = np.random.default_rng(seed)
    hospitals = []
    for features, outcomes in tables:
        standardized = (features - pooled.mean(0)) / pooled.std(0)
        # Stratify: shuffle the patients within each outcome, and deal them out to the folds.
        order = np.lexsort((generator.random(len(outcomes)), outcomes))
        folds = np.argsort(order) % FOLDS
        hospitals.append(Hospital(standardized, folds, outcomes))
    return hospitals


def _read_table(file: Path) -> tuple[NDArray[np.float64], NDArray[np.bool_]]:
    """Return the features and outcomes of the complete rows."""
    text = file.read_text("ascii").replace("?", str(_MISSING)).replace(",", " ")
    table = np.delete(np.loadtxt(text.splitlines()), _MOSTLY_MISSING, axis=1)
    complete = table[(table != _MISSING).all(axis=1)]
    numbers = np.delete(complete[:, :-1], _CHEST_PAIN, axis=1)
    kinds_of_pain = complete[:, [_CHEST_PAIN]] == np.arange(1, 5)
    return np.hstack([numbers, kinds_of_pain]), complete[:, -1] > 0


def measure_heart(folder: Path, seeds: int) -> dict[str, Any]:
    """Return the AUC of all out-of-fold predictions for each model, as means over seeds; null where
    it is suppressed.
    """
    runs = [_run(folder, seed) for seed in range(seeds)]
    controls = [_scikit_learn(read_hospitals(folder, seed)) for seed in range(seeds)]

    def auc(model: str, trained_on: str | None = None, site: str | None = None) -> float | None:
        key = (model, trained_on, site)
        if any(key not in run for run in runs):
            return None
        return round(fmean(run[key] for run in runs), 4)

    all_patients = {"federated": auc("federated"), "pooled": auc("pooled")}
    own_patients = {}
    for index, name in enumerate(HOSPITALS):
        client = f"client-{index}"
        all_patients[f"{name} alone"] = auc("alone", trained_on=client)
        own_patients[name] = {
            "alone": auc("alone", trained_on=client, site=client),
            "federated": auc("federated", site=client),
            "pooled": auc("pooled", site=client),
        }
    ratios = [run["federated", None, None] / run["pooled", None, None] for run in runs]
    return {
        "patients": [len(hospital.outcomes) for hospital in read_hospitals(folder, 0)],
        "seeds": seeds,
        "all_patients": all_patients,
        "own_patients": own_patients,
        "scikit_learn": {
            name: round(fmean(control[name] for control in controls), 4) for name in controls[0]
        },
        **spread("ratio", ratios),
    }


def _run(data: Path, seed: int) -> dict[tuple[str | None, ...], float]:
    """Return the AUC by model, training site and evaluating site. None stands for all sites."""
    job = Path(__file__).with_suffix(".yaml")
    with temporary_folder() as folder:
        summary = run_job(
            folder, job, "--simulate", f"--seed={seed}", FEDCORE_DATA=str(data.absolute())
        )
        events = list(read_events(folder / "run" / EVENTS, SiteEvaluated))
    tell(f"heart: seed {seed}: federated AUC {summary['metrics']['roc_auc']:.4f}")
    aucs: dict[tuple[str | None, ...], float] = {}
    for event in events:
        if "roc_auc" in event.metrics:
            aucs[event.model, event.trained_on, event.site] = event.metrics["roc_auc"]
    aucs["federated", None, None] = summary["metrics"]["roc_auc"]
    return aucs


def _scikit_learn(hospitals: list[Hospital]) -> dict[str, float]:
    """Return the AUC over all patients of the pooled model, and of each hospital's own if each of
    its folds has both classes.
    """
    from sklearn.linear_model import LogisticRegression
    from sklearn.metrics import roc_auc_score

    features, folds, outcomes = map(np.concatenate, zip(*hospitals, strict=True))
    owners = np.repeat(HOSPITALS, [len(sick) for _, _, sick in hospitals])
    rows_by_model = {f"{name} alone": owners == name for name in HOSPITALS}
    rows_by_model["pooled"] = np.ones(len(owners), bool)
    aucs = {}
    for name, rows in rows_by_model.items():
        training_sets = [rows & (folds != fold) for fold in range(FOLDS)]
        has_both_classes = all(0 < outcomes[train].mean() < 1 for train in training_sets)
        if not has_both_classes:
            continue
        logits = np.empty(len(outcomes))
        for fold, train in enumerate(training_sets):
            model = LogisticRegression().fit(features[train], outcomes[train])
            logits[folds == fold] = model.decision_function(features[folds == fold])
        aucs[name] = float(roc_auc_score(outcomes, logits))
    return aucs
