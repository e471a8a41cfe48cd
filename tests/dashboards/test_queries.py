"""Every expression of every board against the catalogues."""

import re

import pytest

from charts.dashboards.boards import all_panels
from fedcore._util.process.metrics import Kind
from fedcore.coordinator.metrics import catalogue as coordinator
from fedcore_operator.metrics import catalogue as operator
from support.promql import EXPORTED, check
from support.scraped import series_names
from tests.dashboards.queries import queries, shipped

BOARDS = shipped()
QUERIES = [query for board in BOARDS.values() for query in queries(board)]
TOTALS = {metric.name for metric in operator.PER_JOB}
"""Among them counters that come from the status of a job: their value itself says something."""
COUNTERS = {
    name
    for metric in (*coordinator.CATALOGUE, *operator.CATALOGUE)
    if metric.kind is not Kind.GAUGE
    for name in series_names(metric)
    if name not in TOTALS
}
"""They begin at 0 with each process."""


def problems(query):
    checked = check(query.expr)
    missing = set(re.findall(r"\{\{(\w+)\}\}", query.legend)) - checked.labels
    return checked.problems + [f"the legend's {label} is not in the result" for label in missing]


@pytest.mark.parametrize("query", QUERIES, ids=str)
def test_an_expression_has_only_what_the_catalogues_have(query):
    assert problems(query) == []


@pytest.mark.parametrize("query", QUERIES, ids=str)
def test_rates_are_of_counters_and_of_counters_only_rates(query):
    rated = set(re.findall(r"\b(?:rate|increase)\((\w+)", query.expr))
    assert rated <= COUNTERS | TOTALS
    assert check(query.expr).names & COUNTERS <= rated


def test_names_that_overrides_look_for_are_names_that_series_have():
    for board in BOARDS.values():
        for panel in all_panels(board):
            asked = [query for query in queries(board) if query.title == panel["title"]]
            possible = {query.legend for query in asked}
            for query in asked:
                if label := re.fullmatch(r"\{\{(\w+)\}\}", query.legend):
                    possible |= {
                        value
                        for name in check(query.expr).names
                        for value in EXPORTED[name].labels.get(label[1], ())
                    }
            for rearranged in panel.get("transformations", []):
                possible |= set(rearranged["options"].get("renameByName", {}).values())
            named = {
                override["matcher"]["options"] for override in panel["fieldConfig"]["overrides"]
            }
            assert named <= possible, f"{board['uid']}, {panel['title']}"
