"""The groups of a calibration plot are right, meet the thresholds, and need permission."""

import numpy as np
import pandas as pd
import polars as pl
import pytest

from fedcore.spec import StudySpec
from fedcore.tasks import DatasetRules
from fedcore.tasks.errors import InvalidParameterError, TaskRefusedError
from fedcore_studies.analyses.regression.fitted import BaselineHazard, FittedModel
from fedcore_studies.analyses.validation.analysis import Validation
from fedcore_studies.jobs.validation import allows_calibration_plot
from support.analyses import analyze

CODEBOOK = {"variables": {"x": {}, "ill": {}, "days": {}}}
LOGISTIC = FittedModel(model="logistic", formula="ill ~ x", levels=[[]], coefficients=[-1, 1])
COX = FittedModel(
    model="cox",
    formula="Surv(days, ill) ~ x",
    levels=[[]],
    coefficients=[1],
    baseline=BaselineHazard(times=[20, 50], cumulative_hazard=[0.1, 0.2], center=0.5),
)


def draw_rows(size, seed=0):
    random = np.random.default_rng(seed)
    x = random.uniform(-2, 2, size)
    ill = random.binomial(1, 1 / (1 + np.exp(1 - x)))
    return pd.DataFrame({"x": x, "ill": ill, "days": random.integers(1, 100, size)})


def calibrate(fit, rows, rules=None):
    table = pl.DataFrame(rows.to_dict("list"))
    result = analyze(
        Validation, [table], CODEBOOK, rules, fit=fit.model_dump_json(), calibration="true"
    )
    groups = result.tables["calibration"]
    return pd.DataFrame(groups.rows, columns=groups.head)


def test_a_logistic_model_has_the_means_of_each_tenth():
    rows = draw_rows(1000).eval("risk = 1 / (1 + exp(1 - x))")
    expected = rows.groupby(pd.qcut(rows.risk, 10, labels=False)).mean()
    groups = calibrate(LOGISTIC, rows)
    np.testing.assert_allclose(groups[["predicted", "observed"]], expected[["risk", "ill"]])
    np.testing.assert_allclose(groups.std_error**2, expected.ill * (1 - expected.ill) / 100)


def test_a_cox_model_has_the_kaplan_meier_risks_of_statsmodels():
    from statsmodels.duration.survfunc import SurvfuncRight

    rows = draw_rows(2000).eval("risk = 1 - exp(-0.2 * exp(x - 0.5))")
    expected = []
    for _, tenth in rows.groupby(pd.qcut(rows.risk, 10, labels=False)):
        curve = SurvfuncRight(tenth.days, tenth.ill)
        last = np.flatnonzero(curve.surv_times <= 50)[-1]
        expected.append([tenth.risk.mean(), 1 - curve.surv_prob[last], curve.surv_prob_se[last]])
    groups = calibrate(COX, rows)
    np.testing.assert_allclose(groups[["predicted", "observed", "std_error"]], expected)


@pytest.mark.parametrize("size", range(60, 200, 20))
def test_groups_are_merged_until_they_meet_the_thresholds(size):
    rows = draw_rows(size, seed=size)
    groups = calibrate(LOGISTIC, rows, DatasetRules(disclosure="detailed"))
    events = (groups.rows * groups.observed).round()
    assert (groups.rows.sum(), events.sum()) == (size, rows.ill.sum())
    assert len(groups) > 1
    assert groups.rows.min() >= 10
    assert not {*events, *(groups.rows - events)} & {1, 2}


def test_the_plot_needs_the_level_detailed_and_a_model_of_risks():
    with pytest.raises(TaskRefusedError, match="needs the disclosure level detailed"):
        calibrate(LOGISTIC, draw_rows(200), DatasetRules())
    with pytest.raises(InvalidParameterError, match="predicts no risks"):
        calibrate(COX.model_copy(update={"baseline": None}), draw_rows(200))


@pytest.mark.parametrize(
    ("level", "metric", "is_allowed"),
    [
        ("detailed", "calibration", True),
        ("aggregate", "calibration", False),
        ("detailed", "loss", False),
    ],
)
def test_sites_are_asked_only_if_the_terms_allow_it(level, metric, is_allowed):
    terms = {"name": "a", "dataset": "a", "sites": ["a"], "kinds": ["regression"], "jobs": 1}
    terms |= {"until": "2099-01-01", "disclosure": level}
    assert allows_calibration_plot(StudySpec(metrics=[metric], terms=terms)) == is_allowed
