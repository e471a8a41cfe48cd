"""A refusal names one rule and one term or pair, and following its advice helps."""

import numpy as np
import pytest

from fedcore.tasks import DatasetRules
from fedcore.tasks.errors import TaskRefusedError
from fedcore_studies.analyses.errors import DataRule, DataRuleError, name_pair
from fedcore_studies.analyses.regression.analysis import Regression
from fedcore_studies.federation.offers import MAX_REASON_CHARS
from support.analyses import analyze, create_sites

RANDOM = np.random.default_rng(0)
AGES = RANDOM.uniform(30, 80, 299).round()
TABLE = {
    "grade": [3, 4] * 4 + [1, 2] * 146,
    # One of the eight severe cases is above 120.
    "pressure": [85.0, 90, 96, 100, 104, 110, 115, 135, *RANDOM.normal(125, 20, 292).round()],
    "stay": RANDOM.uniform(1, 20, 300),
    "died": [0, 1, 1] * 100,
    "age": [*AGES, 95.0],
    "stated_age": [*AGES, 59.0],
    "crp": [*RANDOM.lognormal(2, 1, 299), 1e5],
    "rare": [0] * 298 + [1, 1],
}
CODEBOOK = {"variables": {name: {} for name in TABLE}}
SEVERE = "I(grade %in% c(3, 4))"


def refusal(formula, rules=None, **parameters):
    model = "cox" if formula.startswith("Surv") else "linear"
    (site,), _ = create_sites(
        Regression, [TABLE], CODEBOOK, rules, model=model, formula=formula, **parameters
    )
    with pytest.raises(DataRuleError) as raised:
        site.check_data()
    return raised.value


@pytest.mark.parametrize(
    ("formula", "parameters", "rule", "term"),
    [
        ("stay ~ age + crp + pressure", {}, DataRule.DOMINANCE, "crp"),
        ("crp ~ age", {}, DataRule.DOMINANCE, "crp"),
        ("stay ~ age + I(crp / 10)", {}, DataRule.DOMINANCE, "I(crp / 10)"),
        ("stay ~ grade + age + died + stated_age", {}, DataRule.DOMINANCE, "age and stated_age"),
        ("stay ~ age + rare + crp", {}, DataRule.CATEGORY, "rare"),
        ("rare ~ age", {}, DataRule.OUTCOME, "rare"),
        ("stay ~ rcs(age, c(90, 92, 94))", {}, DataRule.SPREAD, "age"),
        ("Surv(stay, died) ~ age + strata(rare)", {}, DataRule.STRATUM, "rare"),
        ("Surv(stay, died) ~ grade + strata(age)", {}, DataRule.LEVELS, "age"),
        ("Surv(stay, died) ~ age", {"times": 1.3}, DataRule.PERIOD, "stay"),
        ("stay ~ age", {"weights": "crp"}, DataRule.WEIGHTS, ""),
        ("stay ~ grade", {"subset": "age < 90"}, DataRule.SUBSET, "age < 90"),
        ("stay ~ crp", {"subset": "age < 60"}, DataRule.LEFT_OUT, "crp"),
    ],
)
def test_a_site_and_a_rehearsal_name_the_rule_and_the_term(formula, parameters, rule, term):
    error = refusal(formula, DatasetRules(), **parameters)
    assert (error.rule, error.variable) == (rule, term)
    assert str(refusal(formula, rehearse="true", **parameters)) == rule.explain(term)


@pytest.mark.parametrize(
    "terms",
    [[SEVERE, "pmin(pressure, 120)"], ["pmin(age, 90)"], ["I(age > 90 | grade > 2)"]],
    ids=str,
)
def test_a_refused_step_is_named_and_passes_as_a_derived_variable(terms):
    """study-refusal-names-no-variable."""
    error = refusal(f"stay ~ died + {' + '.join(terms)}", DatasetRules())
    assert (error.rule, error.variable) == (DataRule.STEP, " and ".join(terms))

    derived = {f"x{index}": {"value": term} for index, term in enumerate(terms)}
    formula = f"stay ~ died + {' + '.join(derived)}"
    codebook = CODEBOOK | {"derived": derived}
    result = analyze(Regression, [TABLE], codebook, DatasetRules(), model="linear", formula=formula)
    assert result.account.used == 300


def test_long_terms_leave_room_for_the_advice():
    for rule in DataRule:
        assert len(rule.explain("x" * 500)) <= MAX_REASON_CHARS
    assert "second" in DataRule.STEP.explain(name_pair("first" * 99, "second" * 99))


def test_a_site_with_a_policy_refuses_to_rehearse():
    with pytest.raises(TaskRefusedError, match="rehearse"):
        refusal("stay ~ age", DatasetRules(min_count=500), rehearse="true")
