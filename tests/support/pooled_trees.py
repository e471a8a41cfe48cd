"""Generate a table for three sites, and train XGBoost on its pooled rows.

The table has skewed numbers of very different scales, missing values that depend on the outcome,
and categories, some of which occur at one site only.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd
import xgboost
from sklearn.metrics import r2_score, roc_auc_score

if TYPE_CHECKING:
    from pathlib import Path

SITES = 3
DEPTH = 5
NUMBERS = ["age", "income", "dose", "visits", "time", "noise"]
CATEGORIES = {
    "ward": [f"ward {number}" for number in range(7)],
    "sex": ["f", "m"],
    "code": [str(number) for number in range(12)],
}
FEATURES = ["ward", *NUMBERS, "sex", "code"]
_OBJECTIVES = {
    "binary": "binary:logistic",
    "regression": "reg:squarederror",
    "multiclass": "multi:softprob",
}


def generate(rows: int, objective: str, *, bins: int = 0) -> Any:
    """Return a data frame with `FEATURES`, the target ``y`` and the ``site``.

    With ``bins``, numbers are replaced by their quantile.
    """
    random = np.random.default_rng(0)
    site = random.choice(SITES, rows, p=[0.6, 0.3, 0.1])
    x = random.standard_normal((len(NUMBERS), rows)) + (site - 1) / 2
    ward = random.integers(0, 5, rows) + site
    sex = random.integers(0, 2, rows)
    code = random.integers(0, 12, rows)
    signal = (
        np.sin(2 * x[0])
        + x[1] * (sex - 0.5) * 2
        + np.abs(x[2])
        + 0.5 * x[3] * (x[4] > 0)
        + np.cos(3 * ward)
        + (code % 3 == 0)
        - 1
    )
    y = signal + random.logistic(size=rows)
    numbers = [
        50 + 15 * x[0],
        np.exp(10 + 2 * x[1]),
        1e-7 * x[2],
        np.floor(np.exp(x[3])),
        1.7e9 + 1e6 * x[4],
        x[5],
    ]
    table = pd.DataFrame(dict(zip(NUMBERS, numbers, strict=True)))
    if bins:
        table = np.floor(table.rank(method="min", pct=True) * bins)
    table["income"] = table["income"].mask(random.random(rows) < np.where(y > 0, 0.2, 0.1))
    table["dose"] = table["dose"].mask(site == 2)
    table["ward"] = (
        pd.Series([f"ward {number}" for number in ward])
        .mask(random.random(rows) < 0.05)
        .astype("category")
    )
    table["sex"] = pd.Categorical(np.array(["f", "m"])[sex])
    table["code"] = pd.Categorical(code)
    table["y"] = {
        "regression": y,
        "binary": (y > 0).astype(int),
        "multiclass": np.digitize(y, [-1, 1.5]),
    }[objective]
    return table.assign(site=site)


def task_parameters(objective: str, depth: int = DEPTH) -> dict[str, str]:
    """Return the parameters as a task gets them, with the codebook."""
    classes = {"regression": [], "binary": ["0", "1"], "multiclass": ["0", "1", "2"]}[objective]
    variables = {name: {"categories": CATEGORIES.get(name, [])} for name in FEATURES}
    variables["y"] = {"categories": classes}
    return {
        "codebook": json.dumps({"variables": variables}),
        "table": "site-{index}.csv",
        "target": "y",
        "features": ", ".join(FEATURES),
        "maxDepth": str(depth),
    }


def write_sites(table: Any, folder: Path) -> None:
    for index in range(SITES):
        rows = table[table["site"] == index]
        rows.to_csv(folder / f"site-{index}.csv", index=False)
        mapping = {"dose": {"absent": bool(rows["dose"].isna().all())}}
        (folder / f"site-{index}.mapping.yaml").write_text(json.dumps(mapping))


def train_pooled(
    table: Any, objective: str, trees: int, depth: int = DEPTH, **options: float
) -> Any:
    """Return XGBoost's model of all rows."""
    parameters = {
        "objective": _OBJECTIVES[objective],
        "tree_method": "hist",
        "max_depth": depth,
        "nthread": 1,
    }
    parameters |= {"num_class": table["y"].nunique()} if objective == "multiclass" else {}
    return xgboost.train(
        parameters | options,
        xgboost.DMatrix(table[FEATURES], table["y"], enable_categorical=True),
        trees,
    )


def predict(model: Any, table: Any) -> Any:
    """Return the predictions of a booster, or of the content of a model.json."""
    if not isinstance(model, bytes):
        return model.predict(xgboost.DMatrix(table[FEATURES], enable_categorical=True))
    booster = xgboost.Booster(model_file=bytearray(model))
    rows = table[FEATURES].copy()
    for name, categories in json.loads(booster.attr("categories") or "").items():
        rows[name] = (
            rows[name].astype(str).map({category: code for code, category in enumerate(categories)})
        )
    return booster.inplace_predict(rows.to_numpy(np.float32))


def score(model: Any, table: Any, objective: str) -> float:
    """Return the AUC, or R² for a regression."""
    predicted = predict(model, table)
    return float(
        r2_score(table["y"], predicted)
        if objective == "regression"
        else roc_auc_score(table["y"], predicted, multi_class="ovr")
    )
