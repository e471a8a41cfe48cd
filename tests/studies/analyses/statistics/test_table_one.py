"""Table 1 has the numbers of the pooled rows, or says that it does not."""

from datetime import date

import numpy as np
import polars as pl
import pytest

from fedcore.tasks import DatasetRules, InvalidParameterError
from fedcore.tasks.errors import TaskRefusedError
from fedcore_studies.analyses.statistics.analysis import TableOne
from tests.support.analyses import analyze, create_sites

pytestmark = pytest.mark.integration

RULES = DatasetRules(pooled_thresholds=True)
CODEBOOK = {
    "variables": {
        "age": {"label": "Age", "unit": "years"},
        "sex": {"label": "Sex", "categories": ["male", "female"]},
        "arm": {"categories": ["placebo", "drug"]},
    }
}


def numbers(result, field="value"):
    """Return the long table by variable, category, column and statistic."""
    table = result.tables["statistics"]
    return {tuple(row[:4]): row[table.head.index(field)] for row in table.rows}


def printed(result, name="table_1"):
    return {row[0].strip(): row[1:] for row in result.tables[name].rows}


def draw(placebo, drug):
    random = np.random.default_rng([placebo, drug])
    rows = placebo + drug
    return pl.DataFrame(
        {
            "age": [None, *random.normal(60, 12, rows - 1).tolist()],
            "sex": random.choice(["male", "female"], rows),
            "arm": ["placebo"] * placebo + ["drug"] * drug,
        }
    )


@pytest.mark.parametrize(("thresholds", "third"), [("site", (30, 40)), ("pooled", (2, 1))])
def test_cells_are_those_of_the_pooled_rows(thresholds, third):
    tables = [draw(100, 80), draw(50, 90), draw(*third)]
    result = analyze(TableOne, tables, CODEBOOK, RULES, by="arm", thresholds=thresholds)
    values = numbers(result)
    everyone = pl.concat(tables)
    placebo, drug = everyone.partition_by("arm")
    for column, rows in {"Overall": everyone, "placebo": placebo, "drug": drug}.items():
        assert values["", "", column, "people"] == len(rows)
        assert values["age", "", column, "missing"] == rows["age"].null_count()
        assert values["age", "", column, "mean"] == pytest.approx(rows["age"].mean(), rel=1e-13)
        assert values["age", "", column, "sd"] == pytest.approx(rows["age"].std(), rel=1e-13)
        assert values["age", "", column, "median"] == pytest.approx(rows["age"].median(), abs=1.5)
        assert values["sex", "male", column, "count"] == (rows["sex"] == "male").sum()
    spread = np.sqrt((placebo["age"].var() + drug["age"].var()) / 2)
    distance = abs(placebo["age"].mean() - drug["age"].mean())
    assert values["age", "", "", "smd"] == pytest.approx(distance / spread)
    p, q = ((rows["sex"] == "male").mean() for rows in (placebo, drug))
    assert values["sex", "", "", "smd"] == pytest.approx(
        abs(p - q) / np.sqrt((p - p * p + q - q * q) / 2)
    )
    assert set(numbers(result, "status").values()) == {"exact", "approximate"}
    assert list(printed(result))[-3:] == ["Sex, n (%)", "male", "female"]
    assert (
        printed(result)["Age, years, mean (SD)"][2]
        == f"{drug['age'].mean():.1f} ({drug['age'].std():.1f})"
    )


def test_the_difference_of_three_categories_is_that_of_yang_and_dalton():
    table = {"x": np.repeat(list("abcabc"), [5, 3, 2, 2, 3, 5]), "arm": np.repeat(["u", "v"], 10)}
    difference = np.array([0.3, 0])  # of a and b
    covariance = np.array([[0.205, -0.105], [-0.105, 0.21]])
    expected = np.sqrt(difference @ np.linalg.inv(covariance) @ difference)
    assert numbers(analyze(TableOne, [table], by="arm"))["x", "", "", "smd"] == pytest.approx(
        expected
    )


def test_a_site_with_a_small_group_is_in_the_overall_column_and_in_no_group():
    result = analyze(TableOne, [draw(240, 60), draw(492, 8)], CODEBOOK, RULES, by="arm")
    assert result.tables["table_1"].head[1:4] == ["Overall", "placebo†", "drug†"]
    assert printed(result)["People, n"][:3] == ["800", "240", "60"]
    assert printed(result)["drug"][0] == "68 (8.5)"
    statuses = numbers(result, "status")
    assert {statuses[key] for key in statuses if key[2] != "Overall"} == {"incomplete"}
    assert "only in the overall column" in result.warnings[0]
    assert "to no group" in TableOne(result.parameters).leaves


def test_cells_that_lack_a_site_are_marked():
    sites = [{"x": np.repeat(list("abc"), sizes)} for sizes in ([50, 20, 1], [30, 20, 10])]
    result = analyze(
        TableOne, [{**site, "y": (site["x"] == "c") * 1} for site in sites], rules=RULES
    )
    cells = printed(result)
    assert cells["a"] + cells["b"] + cells["c"] == ["80 (61.1)", "20 of 60*", "10 of 60*"]
    assert cells["y, mean (SD)"][0].endswith("n = 60*")
    assert numbers(result, "status")["x", "b", "Overall", "count"] == "incomplete"


def test_a_baseline_value_of_a_longitudinal_export_is_a_share_of_the_people():
    diabetes = [cell for value in ["yes"] * 24 + ["no"] * 36 for cell in (value, None, None, None)]
    table = {"id": np.arange(240) // 4, "visit": list("abcd") * 60, "diabetes": diabetes}
    cells = printed(analyze(TableOne, [table], rules=DatasetRules(person="id")))
    assert cells["People, n"] + cells["Rows, n"] + cells["yes"] == ["60", "240", "24 (40.0)"]


def test_the_overall_median_of_whole_days_is_that_of_each_arm():
    sites = [
        {"arm": list("abc") * 7 * size, "stay": [*range(1, 8)] * 3 * size} for size in (50, 51)
    ]
    cells = printed(analyze(TableOne, sites, rules=RULES, by="arm"))
    assert cells["Approximate median [IQR]"][:4] == ["4.00 [2.00, 6.00]"] * 4


def test_dates_are_printed_as_dates():
    cells = printed(analyze(TableOne, [{"day": [date(2025, 1, day) for day in (1, 11, 21)]}]))
    assert cells["day, mean (SD)"] == ["2025-01-11 (10 days)"]


@pytest.mark.parametrize("sentinel", [None, 999_999, -999, 0, 1e37])
def test_quartiles_withstand_any_scale_and_sentinels(sentinel):
    random = np.random.default_rng(0)
    columns = {
        "centered": random.normal(0, 1, 6000),
        "sodium": random.normal(128, 2, 6000),
        "tiny": random.normal(1e-9, 1e-10, 6000),
        "seconds": random.uniform(1.7e9, 1.701e9, 6000),
        "skewed": random.lognormal(0, 1.5, 6000),
    }
    if sentinel is None:
        columns["narrow"] = random.normal(1e9, 1, 6000)
    else:
        for column in columns.values():
            column[::7] = sentinel
    table = pl.DataFrame(columns)
    values = numbers(analyze(TableOne, [table[:4000], table[4000:]], rules=RULES))
    for name, column in columns.items():
        assert values[name, "", "Overall", "sd"] == pytest.approx(
            column.std(ddof=1), abs=0, rel=1e-6
        )
        for statistic, share in {"q1": 0.25, "median": 0.5, "q3": 0.75}.items():
            low, high = np.quantile(column, [share - 0.01, share + 0.01])
            assert low <= values[name, "", "Overall", statistic] <= high, name


def test_only_the_site_with_another_unit_is_flagged():
    tables = [draw(50, 50), draw(60, 60).with_columns(pl.col("age") * 12), draw(70, 70)]
    result = analyze(TableOne, tables, CODEBOOK, RULES, bySite="true")
    assert printed(result, "by_site")["People, n"] == ["360", "100", "120", "140"]
    (warning,) = result.warnings
    assert warning.startswith("Age, years at site-1 is far")
    disclosure = TableOne(result.parameters).disclosure
    assert (disclosure.level, disclosure.by_site, disclosure.needs_masks) == (
        "aggregate",
        True,
        True,
    )


def test_a_site_keeps_its_own_thresholds_beside_a_pooled_table_and_a_second_is_withheld():
    strict = DatasetRules(pooled_thresholds=True, min_count=50)
    tables = [draw(20, 20), draw(15, 15), draw(20, 25)]
    result = analyze(
        TableOne, tables, CODEBOOK, [strict, RULES, RULES], bySite="true", thresholds="pooled"
    )
    assert printed(result, "by_site")["People, n"] == ["115", "withheld", "withheld", "45"]
    assert {value for key, value in numbers(result).items() if key[2] in {"site-0", "site-1"}} == {
        None
    }


@pytest.mark.parametrize(
    "wrong", [{"by": "age"}, {"by": "x"}, {"variables": "age,x"}, {"bySite": "1"}]
)
def test_invalid_parameters_are_refused(wrong):
    with pytest.raises(InvalidParameterError, match=next(iter(wrong))):
        create_sites(TableOne, [draw(20, 20)], CODEBOOK, **wrong)


@pytest.mark.parametrize("level", ["aggregate", "detailed"])
def test_no_disclosure_level_permits_pooled_thresholds(level):
    rules = DatasetRules(disclosure=level)
    with pytest.raises(TaskRefusedError, match="--pooled-thresholds"):
        create_sites(TableOne, [draw(20, 20)], CODEBOOK, rules, thresholds="pooled")
