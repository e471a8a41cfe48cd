"""The flow diagram counts people, and no small group follows from its numbers."""

import pytest

from fedcore.tasks import DatasetRules
from fedcore_studies.analyses.regression.analysis import Regression
from support.analyses import analyze
from tests.studies.analyses.test_base import Centenarians

CODEBOOK = {"variables": {"age": {}}, "include": ["age >= 18"], "rowsPerPerson": "many"}
RULES = DatasetRules(person="id")


def visits(children=0, growing_up=0, adults=20, blank=0):
    """Return a table with two rows for each person."""
    people = [(5, 6)] * children + [(17, 18)] * growing_up + [(None, None)] * blank
    people += [(40 + index, 41 + index) for index in range(adults)]
    return [{"id": index, "age": age} for index, ages in enumerate(people) for age in ages]


def test_a_person_leaves_with_their_last_row():
    codebook = CODEBOOK | {"include": ["age >= 18", "age > 20"]}
    tables = [visits(children=4, growing_up=3, blank=1, adults=19), visits(children=5, adults=21)]
    account = analyze(Centenarians, tables, codebook, RULES).account
    people = account.people_flow
    assert (people.show_read(), people.show_removed(), people.eligible) == (
        "53",
        ["1", "9", "3"],
        40,
    )
    assert [rows for _, rows in account.selection] == ["106", "2", "21", "3", "80"]


@pytest.mark.parametrize(
    "table",
    [
        pytest.param(visits(children=1), id="few lose any row"),
        pytest.param(visits(children=2, growing_up=5), id="few lose all rows"),
        pytest.param(visits(children=5, growing_up=1), id="few lose some rows"),
        pytest.param(visits(children=5, growing_up=20, adults=1), id="few lose no row"),
    ],
)
def test_a_small_group_is_withheld_at_the_site_or_after_pooling(table):
    people = analyze(
        Centenarians, [table, visits(children=4, adults=25)], CODEBOOK, RULES
    ).account.people_flow
    assert people.show_removed() == ["0", "at least 4"]
    assert people.show_read() == f"at least {people.eligible + 4}"

    pooling = DatasetRules(person="id", pooled_thresholds=True)
    result = analyze(Centenarians, [table], CODEBOOK, pooling, thresholds="pooled")
    assert result.account.people_flow.show_removed() == ["0", "withheld"]


def test_an_analysis_of_a_subset_does_not_send_the_people_of_the_cohort():
    table = visits(children=5, adults=40)
    parameters = {"model": "linear", "formula": "age ~ 1", "subset": "age > 60"}
    assert analyze(Regression, [table], CODEBOOK, RULES, **parameters).account.people_flow is None
