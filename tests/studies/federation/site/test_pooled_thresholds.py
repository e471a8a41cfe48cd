"""Pooled thresholds are a permission of a dataset, independent of its disclosure level."""

import json

import pytest

from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore_studies.federation.site.admission import grant_data
from fedcore_studies.federation.site.policy_datasets import SiteDataset
from tests.studies.federation.site.test_policy import welcome

CODEBOOK = {"variables": {"days": {}, "died": {"categories": ["no", "yes"]}}}
CURVE = {"formula": "Surv(days, died) ~ 1", "binWidth": "1", "maxTime": "9"}
PARAMETERS = {
    "statistics": {},
    "regression": {"model": "linear", "formula": "days ~ died"},
    "curves": CURVE,
    "incidence": CURVE,
    "boosting": {"target": "died"},
}


def admit(analysis, **rules):
    parameters = PARAMETERS[analysis] | {"codebook": json.dumps(CODEBOOK), "thresholds": "pooled"}
    datasets = {"stays": SiteDataset(**rules)}
    entrypoint = BUILT_IN_ANALYSES[analysis].task
    return grant_data(datasets, entrypoint, welcome(parameters=parameters), {}, trains=True)


@pytest.mark.parametrize("analysis", ["statistics", "regression"])
def test_a_permitted_job_is_shown_as_detailed(analysis):
    assert admit(analysis, pooled_thresholds=True).disclosure.level == "detailed"


@pytest.mark.parametrize("analysis", PARAMETERS)
def test_allowing_detail_does_not_permit_them(analysis):
    with pytest.raises(ValueError, match="--pooled-thresholds"):
        admit(analysis, allow="detailed")


@pytest.mark.parametrize("analysis", ["curves", "incidence", "boosting"])
def test_the_permission_opens_no_other_analysis(analysis):
    with pytest.raises(ValueError, match="level detailed"):
        admit(analysis, pooled_thresholds=True)
    assert admit(analysis, pooled_thresholds=True, allow="detailed")


@pytest.mark.parametrize("rules", [{"allow": "noisy"}, {"privacy": {"epsilon": 1}}])
def test_a_dataset_that_requires_noise_cannot_permit_them(rules):
    with pytest.raises(ValueError, match="pooledThresholds"):
        SiteDataset(pooled_thresholds=True, **rules)
