"""What the base class does for an analysis that checks nothing itself."""

import numpy as np
import pytest

from fedcore.tasks.disclosure_thresholds import DatasetRules
from fedcore.tasks.errors import TaskRefusedError
from fedcore_studies.analyses.base.analysis import Analysis, site_sum
from fedcore_studies.analyses.base.result import AnalysisResult, ResultTable
from fedcore_studies.analyses.errors import DisclosureRiskError
from support.analyses import analyze, create_sites

RULES = DatasetRules()
ADULTS = {"variables": {"age": {}}, "include": ["age >= 18"]}


class Centenarians(Analysis):
    name = "centenarians"
    leaves = "The number of people who are at least 100 years old."
    columns = ("age",)

    @site_sum(counts=True)
    def oldest(self, rows):
        return {"count": np.array([(rows.table["age"] >= 100).sum()])}

    def run(self):
        totals = yield self.oldest()
        table = ResultTable(title="", head=["count"], rows=[totals["count"].tolist()])
        return AnalysisResult(title="Centenarians", methods="", tables={"counts": table})


def site(*ages):
    return {"age": [*range(40, 60), *ages]}


def test_a_declared_count_of_one_is_declined_in_the_trial_and_in_the_job():
    [task], _ = create_sites(Centenarians, [site(101)], rules=RULES)
    with pytest.raises(DisclosureRiskError, match="fewer than 3 people"):
        task.check_data()
    with pytest.raises(DisclosureRiskError):
        analyze(Centenarians, [site(), site(101)], rules=RULES)
    result = analyze(Centenarians, [site(), site(101, 102, 103)], rules=RULES)
    assert result.tables["counts"].rows == [[3]]


def test_the_rows_of_one_person_are_a_count_of_one():
    table = site(101, 102, 103) | {"id": [*range(20), 99, 99, 99]}
    with pytest.raises(DisclosureRiskError):
        analyze(Centenarians, [table], rules=DatasetRules(person="id"))


def test_a_sum_that_declares_no_people_needs_the_level_detailed():
    class Undeclared(Centenarians):
        @site_sum()
        def highest(self, rows):
            return {"age": [rows.table["age"].max()]}

    with pytest.raises(TaskRefusedError, match="needs the disclosure level detailed"):
        analyze(Undeclared, [site()], rules=RULES)


def test_a_few_excluded_people_are_withheld_and_do_not_follow_from_the_total():
    flows = []
    for children in [5], [5, 6]:
        tables = [site(*children, None), site(1, 2, 3, 61)]
        flows.append(dict(analyze(Centenarians, tables, ADULTS, RULES).account.flow()))
    assert flows[0] == flows[1]
    assert flows[0]["Not age >= 18"] == "more than 3"
    assert (flows[0]["Read"], flows[0]["Blank"], flows[0]["Analyzed"]) == (
        "more than 45",
        "1",
        "41",
    )


@pytest.mark.parametrize(("strictest", "shown"), [(3, "3"), (4, "withheld (a few)")])
def test_pooled_thresholds_admit_a_tiny_site_and_apply_the_strictest_rule(strictest, shown):
    rules = [DatasetRules(pooled_thresholds=True, min_cell_count=count) for count in (2, strictest)]
    tables = [site(5, 6), {"age": [7, 70]}]
    result = analyze(Centenarians, tables, ADULTS, rules, thresholds="pooled")
    assert dict(result.account.flow())["Not age >= 18"] == shown
    with pytest.raises(TaskRefusedError, match="--pooled-thresholds"):
        analyze(Centenarians, tables, ADULTS, RULES, thresholds="pooled")


def test_a_result_has_the_given_title_and_defines_its_derived_variables():
    codebook = {"variables": {"months": {}}, "derived": {"age": {"value": "months / 12"}}}
    result = analyze(Centenarians, [{"months": [600, 1212]}], codebook, title="The oldest")
    assert (result.title, result.methods) == ("The oldest", " age was defined as months / 12.")
