"""What docs/explanation/disclosure.md admits at the level aggregate, with the default thresholds.

The organizer knows that one person is 45 years old. If a site stops one of these, update that page.
"""

import numpy as np
import polars as pl
import pytest

from fedcore.tasks import DatasetRules
from fedcore_studies.analyses.errors import DataRuleError, DisclosureRiskError
from fedcore_studies.analyses.regression.analysis import Regression
from fedcore_studies.analyses.statistics.analysis import TableOne
from support.analyses import analyze, create_sites

RULES = DatasetRules()
AGES = np.arange(20, 70, 0.5)
TABLE = pl.DataFrame(
    {
        "age": AGES,
        "lab": np.random.default_rng(0).normal(500, 100, len(AGES)),
        "ward": ["a", "b"] * 50,
    }
)
SECRET = TABLE.filter(age=45)["lab"].item()
VARIABLES = {"age": {}, "lab": {}, "ward": {"categories": ["a", "b"]}}


def without_their(name):
    return TABLE.with_columns(pl.when(pl.col("age") != 45).then(name))


def describe(table, derived=None, **parameters):
    """Return the figures of Table 1 by variable, column and statistic."""
    codebook = {"variables": VARIABLES, "derived": derived or {}}
    rows = analyze(TableOne, [table], codebook, RULES, **parameters).tables["statistics"].rows
    return {(name, column, statistic): value for name, _, column, statistic, value, _ in rows}


def try_formula(formula):
    codebook = {"variables": VARIABLES}
    [task], _ = create_sites(Regression, [TABLE], codebook, RULES, model="linear", formula=formula)
    task.check_data()


def test_a_derived_variable_can_hide_a_value_that_a_formula_cannot():
    expression = "ifelse(age == 45, lab / 10, age)"
    with pytest.raises(DisclosureRiskError):
        try_formula(f"lab ~ {expression}")
    figures = describe(TABLE, {"score": {"value": expression}})
    difference = figures["score", "Overall", "mean"] - figures["age", "Overall", "mean"]
    assert 10 * (100 * difference + 45) == pytest.approx(SECRET)


def test_two_tables_differ_by_the_person_who_has_no_group():
    table = without_their("ward")
    everyone = describe(table)["lab", "Overall", "mean"]
    others = describe(table, by="ward")["lab", "Overall", "mean"]
    assert 100 * everyone - 99 * others == pytest.approx(SECRET)


def test_a_missing_value_shows_the_group_of_its_person():
    figures = describe(without_their("lab"), by="ward")
    assert [figures["lab", ward, "missing"] for ward in "ab"] == [1, 0]


def test_the_variable_of_a_refusal_can_give_the_range_of_a_value():
    terms = {limit: f"I(age == 45 & lab < {limit})" for limit in range(100, 1000, 100)}
    with pytest.raises(DataRuleError) as refusal:
        try_formula("age ~ " + " + ".join(terms.values()))
    assert refusal.value.variable == terms[100 * (SECRET // 100 + 1)]
