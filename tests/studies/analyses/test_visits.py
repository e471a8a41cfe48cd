"""A table with a row for each visit, in which the outcome is repeated."""

import polars as pl
import pytest

from fedcore.tasks.disclosure_thresholds import DatasetRules
from fedcore_studies.analyses.errors import DataRuleError
from fedcore_studies.analyses.regression.analysis import Regression
from fedcore_studies.analyses.statistics.analysis import TableOne
from support.analyses import analyze

RULES = DatasetRules(person="id")
VISITS = pl.DataFrame(
    {"id": person, "day": day, "status": status, "days": 400 + person * 7 % 41, "age": person % 9}
    for person, status in enumerate(["alive"] * 30 + ["dead"] * 20)
    for day in ((180, 0, 360) if status == "dead" else (30,))
)


def test_a_baseline_table_counts_people():
    result = analyze(TableOne, [VISITS], rules=RULES, variables="status", baseline="day")
    assert "20 (40.0)" in result.tables["table_1"].to_csv()
    assert (result.account.used, result.account.outside_subset, result.warnings) == (50, 40, [])
    assert "baseline" in analyze(TableOne, [VISITS], rules=RULES, variables="status").warnings[0]


@pytest.mark.parametrize(
    ("rows", "order", "problem"), [(90, "age", "does not tell"), (33, "day", "too few people")]
)
def test_a_baseline_needs_one_first_row_and_enough_later_ones(rows, order, problem):
    with pytest.raises(DataRuleError, match=problem):
        analyze(TableOne, [VISITS.head(rows)], rules=RULES, baseline=order)


def test_a_death_that_each_visit_repeats_gets_a_warning():
    model = {"model": "cox", "formula": "Surv(days, status) ~ age", "rules": RULES}
    assert "several events" in analyze(Regression, [VISITS], **model).warnings[0]
    assert not analyze(Regression, [VISITS], subset="day < 90", **model).warnings
