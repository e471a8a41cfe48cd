"""What the organizer may be told about a failed trial."""

import json

import pytest

from fedcore_studies.analyses.errors import DataRule
from fedcore_studies.disclosure_level import find_disclosure
from tests.studies.federation.site.test_consent import VARIABLES, analysis, regression, site  # noqa: F401 - a fixture

FIT = {
    "model": "logistic",
    "formula": "ill ~ ward",
    "levels": [VARIABLES["ward"]["categories"]],
    "coefficients": [0, 1],
}


@pytest.mark.parametrize(
    ("offer", "rules", "cause"),
    [
        (regression("ill ~ ward"), {}, DataRule.CATEGORY.explain("ward")),
        (
            analysis("validation", {"fit": json.dumps(FIT)}),
            {},
            DataRule.CATEGORY.explain("ward"),
        ),
        (
            regression("ill ~ weight", variables={"ill": {}, "weight": {}}),
            {},
            "the table has no column weight",
        ),
        (regression("age ~ ill"), {}, DataRule.VALUES.explain("age")),
        (regression('ward == "usual" ~ age'), {}, DataRule.OUTCOME.explain('ward == "usual"')),
        (regression(), {"minCount": 121}, DataRule.PEOPLE.explain()),
        (regression(), {"minSamples": 121}, DataRule.PEOPLE.explain()),
        (regression(), {"maxParameterRatio": 0.01}, DataRule.PARAMETERS.explain()),
        (
            regression("ill ~ I(1 / (id + 0.001))", variables=VARIABLES | {"id": {}}),
            {},
            DataRule.DOMINANCE.explain("I(1 / (id + 0.001))"),
        ),
        (
            regression(parameters={"subset": "id > 4"}, variables=VARIABLES | {"id": {}}),
            {},
            DataRule.LEFT_OUT.explain("the model"),
        ),
        (
            analysis("statistics", {}),
            {"columns": ["age", "ill"]},
            "the table has no column ward",
        ),
        (
            regression(),
            {"person": "a_name_of_the_site"},
            "the people in the table do not fit the codebook's rowsPerPerson",
        ),
        (regression(), {"path": "gone.csv"}, ""),
    ],
)
def test_a_cause_names_only_a_rule_and_a_variable_of_the_job(site, offer, rules, cause):  # noqa: F811
    site.set_policy(datasets={"stays": {"path": "stays.csv"} | rules})
    site.offer(offer)
    site.steward.request_trial("study")
    trial = site.look().trial
    assert (trial.state, trial.cause) == ("failed", cause), trial.errors


@pytest.mark.parametrize("asked", ["true", "false"])
def test_heterogeneity_is_a_result_by_site(asked):
    offer = regression(parameters={"heterogeneity": asked})
    disclosure = find_disclosure(offer.entrypoint, offer.parameters, (), None, private=False)
    assert disclosure.by_site == (asked == "true")
