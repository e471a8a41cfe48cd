"""Without results by site, an agent runs no fold, and no job that uses the term ``site``."""

import json

import pytest

from fedcore.spec.analyses import BUILT_IN_ANALYSES
from tests.studies.federation.site.agent.model import Job, Terms
from tests.studies.federation.site.agent.world import World, offer_of

AT_A = '(site == "a")'
FIT = json.dumps(
    {
        "model": "logistic",
        "formula": "ill ~ site",
        "levels": [list("abcd")],
        "coefficients": [0, 1, 1, 1],
    }
)
MODEL = {"model": "linear", "formula": "ill ~ age"}
BINS = {"binWidth": "10", "maxTime": "100"}


def ask(analysis, parameters):
    job = Job(terms=Terms(kinds=(analysis,), detailed=True))
    world = World()
    world.lies = {
        "entrypoint": BUILT_IN_ANALYSES[analysis].task,
        "analysis_protocol": BUILT_IN_ANALYSES[analysis].protocol,
        "parameters": {
            "codebook": offer_of(job).parameters["codebook"],
            "sites": "a b c d",
            **parameters,
        },
    }
    world.offer(job)
    assert not world.runs(job)
    return world.record(job)


@pytest.mark.parametrize(
    "options",
    [
        {"formula": "ill ~ site"},
        {"formula": "ill ~ age:C(site)"},
        {"formula": f"ill ~ rcs(age * {AT_A}, c(1, 2, 3))"},
        {"formula": f"ill ~ age + offset(age * {AT_A})"},
        {"formula": f"I(age * {AT_A}) ~ 1"},
        {"propensity": FIT},
    ],
)
def test_a_regression_with_site_needs_results_by_site(options):
    record = ask("regression", MODEL | options)
    assert [difference.term for difference in record.verdict.differences] == ["resultsBySite"]


@pytest.mark.parametrize(
    ("analysis", "parameters"),
    [
        ("regression", MODEL | {"subset": AT_A}),
        ("regression", MODEL | {"weights": "site"}),
        ("regression", {"model": "cox", "formula": "Surv(age, ill) ~ age + strata(site)"}),
        ("regression", {"model": "cox", "formula": f"Surv(1 * {AT_A}, age, ill) ~ age"}),
        ("curves", BINS | {"formula": "Surv(age, ill) ~ site"}),
        ("incidence", BINS | {"formula": "Surv(age, site) ~ 1"}),
        ("statistics", {"by": "site"}),
        ("validation", {"fit": FIT}),
    ],
)
def test_site_is_refused_everywhere_else(analysis, parameters):
    record = ask(analysis, parameters)
    assert record.state == "refused"
    assert record.why.startswith("spec.task.parameters.")
    assert "site" in record.why


@pytest.mark.parametrize(("by_site", "exceeded"), [(False, ["sites"]), (True, [])])
def test_a_fold_needs_results_by_site(by_site, exceeded):
    job = Job(sites="abc", terms=Terms(by_site=by_site))
    world = World()
    world.offer(job)
    assert [difference.term for difference in world.record(job).verdict.differences] == exceeded
