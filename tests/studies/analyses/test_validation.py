"""Validations against stored figures of R 4.5, and the roles that they need at a site."""

import json

import pytest

from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.spec.loading import InvalidJobError
from fedcore_studies.analyses.base.result import AnalysisResult, ResultTable
from fedcore_studies.analyses.validation.pooling import HEAD, pool_folds
from fedcore_studies.federation.site.policy import Reveal
from tests.cli.test_evaluate import trained
from tests.studies.analyses.regression.test_results_and_diagnostics import (
    AT_FIRST,
    COX,
    LOGISTIC,
    ROWS,
    evaluate,
    fit,
)
from tests.studies.federation.site.agent.model import Job, Terms
from tests.studies.federation.site.agent.world import World, offer_of


@pytest.mark.parametrize(
    ("job", "metric", "expected"),
    [
        (COX, "concordance", [0.62598504, 0.02486268]),
        (COX, "calibration_slope", [1.028562, 0.1774172]),
        (LOGISTIC, "calibration_slope", [0.615911513, 0.2009750]),
        (LOGISTIC, "calibration_intercept", [-0.06916709, 0.1128311]),
        (LOGISTIC, "roc_auc", [0.5934836, 0.03085208]),
    ],
)
def test_a_measure_and_its_error_equal_r(job, metric, expected):
    metrics = evaluate(fit(ROWS.filter(~AT_FIRST), **job))
    assert metrics[metric][:2] == pytest.approx(expected, abs=1e-6)


def test_folds_are_pooled_as_by_metafor():
    folds = []
    for estimate in (0.5, 0.1), (1, 0.2), (1.3, 0.15):
        table = ResultTable(title="", head=HEAD, rows=[["a", 9, "calibration_slope", *estimate]])
        folds.append(AnalysisResult(title="", methods="", tables={"performance": table}))
    pooled = pool_folds(folds).tables["performance"].rows[-1]
    assert pooled[3:] == pytest.approx([0.923094, None, 0.387510, 1.458678], abs=1e-6)


@pytest.mark.parametrize("name", ["regression", "curves"])
def test_an_analysis_with_validation_sites_is_refused(name):
    with pytest.raises(InvalidJobError, match="fedcore evaluate"):
        trained({"analysis": name}, workers={"replicas": 4, "evaluators": 1})


@pytest.mark.parametrize("sites", ["a", "abc"])
@pytest.mark.parametrize("consent", ["none", "by site", "role"])
def test_a_site_validates_only_with_that_role_or_with_results_by_site(consent, sites):
    job = Job(sites=sites, masks=len(sites) > 1, terms=Terms(by_site=consent == "by site"))
    offer = offer_of(job)
    model = {"model": "logistic", "formula": "ill ~ age", "levels": [[]], "coefficients": [0, 1]}
    world = World()
    world.lies = {
        "entrypoint": BUILT_IN_ANALYSES["validation"].task,
        "parameters": {"codebook": offer.parameters["codebook"], "fit": json.dumps(model)},
    }
    if consent == "role":
        roles = {"sites": ("d",), "validation_sites": tuple(sites)}
        terms = offer.study.terms.model_copy(update=roles)
        world.lies["study"] = offer.study.model_copy(update={"terms": terms})
    world.offer(job)
    if consent == "none":
        assert [difference.term for difference in world.record(job).verdict.differences] == [
            "validationSites"
        ]
    else:
        world.approve(job)
    assert bool(world.runs(job)) == (consent != "none")


@pytest.mark.parametrize("by_policy", [False, True])
def test_a_site_that_withholds_a_measure_refuses_a_validation(by_policy):
    job = Job(sites="a", masks=False, terms=Terms(by_site=True))
    model = {"model": "logistic", "formula": "ill ~ age", "levels": [[]], "coefficients": [0, 1]}
    world = World(reveal=Reveal(metrics=("roc_auc",))) if by_policy else World()
    world.lies = {
        "entrypoint": BUILT_IN_ANALYSES["validation"].task,
        "parameters": {"codebook": offer_of(job).parameters["codebook"], "fit": json.dumps(model)},
    }
    world.offer(job)
    world.approve(job, metrics=by_policy)
    assert not world.runs(job)
    assert "does not share" in world.record(job).why
