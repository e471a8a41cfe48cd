"""The recorded jobs and their tables. Add a case for a new option, and change none."""

import json

import numpy as np
import polars as pl

CODEBOOK = {
    "variables": {
        "age": {},
        "level": {},
        "days": {},
        "ill": {},
        "arm": {"categories": ["a", "b"]},
        "rare": {"categories": ["no", "yes"]},
        "status": {"categories": ["censored", "relapse", "death"]},
    },
    "include": ["age >= 35"],
}


def make_table(site):
    """Return a site's rows. NumPy promises never to change the numbers of `RandomState`."""
    random = np.random.RandomState(site)
    size = 150
    age = random.randint(30, 80, size)
    level = random.lognormal(1, 0.4, size).round(3)
    level[-7:] = np.nan
    columns = {
        "age": age,
        "level": level,
        "days": random.randint(1, 30, size),
        "ill": (random.uniform(0, 110, size) < age).astype(int),
        "arm": random.choice(["a", "b"], size),
        "rare": np.where(np.arange(size) < 2, "yes", "no"),
        "status": random.choice(["censored", "relapse", "death"], size),
    }
    return pl.DataFrame(columns, nan_to_null=True)


def _fit(model, formula, *coefficients):
    return json.dumps(
        {"model": model, "formula": formula, "levels": [[]], "coefficients": coefficients}
    )


_LOGISTIC = _fit("logistic", "ill ~ age", -2, 0.04)
_PROPENSITY = _fit("logistic", "arm ~ age", -0.5, 0.01)
_CURVES = {"formula": "Surv(days, ill) ~ arm", "binWidth": "10", "maxTime": "30"}
_INCIDENCE = _CURVES | {"formula": "Surv(days, status) ~ arm"}
_TREES = {"features": "level, arm", "maxDepth": "2", "maxBins": "4", "validationFraction": "0.3"}
_FEW_PEOPLE = {"codebook": CODEBOOK | {"include": ['rare == "yes"']}}

CASES = {
    "statistics": {
        "groups": {"variables": "level, status, rare", "by": "arm"},
        "by site": {"variables": "age", "bySite": "true"},
        "weighted": {"variables": "level, status", "by": "arm", "propensity": _PROPENSITY},
        "pooled": {"variables": "level, rare", "thresholds": "pooled"},
        "refuses few people": {"variables": "age", **_FEW_PEOPLE},
    },
    "regression": {
        "linear": {
            "model": "linear",
            "formula": "level ~ rcs(age, c(45, 55, 65)) + site",
            "weights": "days",
        },
        "logistic": {
            "model": "logistic",
            "formula": "ill ~ arm",
            "standardErrors": "robust",
            "heterogeneity": "true",
        },
        "poisson": {
            "model": "poisson",
            "formula": "ill ~ arm + offset(log(days))",
            "subset": "age > 50",
        },
        "cox": {"model": "cox", "formula": "Surv(days / 2, days, ill) ~ level + strata(arm)"},
        "absolute risk": {"model": "cox", "formula": "Surv(days, ill) ~ arm", "times": "15"},
        "pooled": {"model": "linear", "formula": "age ~ rare", "thresholds": "pooled"},
        "refuses a rare category": {"model": "linear", "formula": "age ~ rare"},
        "refuses a small stratum": {
            "model": "cox",
            "formula": "Surv(days, ill) ~ age + strata(rare)",
        },
        "refuses an outlier": {"model": "linear", "formula": "age ~ I(level^30)"},
        "refuses an invalid outcome": {"model": "logistic", "formula": "days ~ age"},
    },
    "validation": {
        "logistic": {"fit": _LOGISTIC},
        "calibration plot": {"fit": _LOGISTIC, "calibration": "true"},
        "linear": {"fit": _fit("linear", "level ~ age", 2, 0.01)},
        "poisson": {"fit": _fit("poisson", "days ~ age", 2, 0.01)},
        "cox": {"fit": _fit("cox", "Surv(days, ill) ~ age", 0.02)},
        "refuses few people": {"fit": _LOGISTIC, **_FEW_PEOPLE},
    },
    "curves": {"groups": _CURVES, "refuses few people": _CURVES | _FEW_PEOPLE},
    "incidence": {"groups": _INCIDENCE, "refuses few people": _INCIDENCE | _FEW_PEOPLE},
    "boosting": {
        "binary": {**_TREES, "target": "ill", "objective": "binary"},
        "regression": {**_TREES, "target": "age", "maxDepth": "1"},
        "refuses an invalid target": {**_TREES, "target": "days", "objective": "binary"},
    },
}
"""The task's parameters, by analysis and case."""
STRATEGY_PARAMETERS = {"boosting": {"trees": "2"}}
