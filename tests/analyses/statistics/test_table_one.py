"""Table 1 equals that of the pooled rows, says where it does not, and applies every threshold to
each group.
"""

import csv
import io

import numpy as np
import polars as pl
import pytest

from fedcore.analyses.statistics.strategy import PooledStatistics
from fedcore.analyses.statistics.task import task
from fedcore.strategy import StrategyError, run_in_process
from fedcore.tasks import Context, DatasetRules, InvalidParameterError
from fedcore.tasks.errors import TableError, TaskRefusedError

PARAMETERS = {
    "columns": "{age: number, ward: [a, b, c]}",
    "by": "stage: {early: [1, 2], late: [3]}",
}


def draw(seed, rows):
    random = np.random.default_rng(seed)
    stage = random.choice([1, 2, 3, 4], rows, p=[0.3, 0.2, 0.4, 0.1])
    age = np.where(random.random(rows) < 0.1, np.nan, random.normal(50 + 3 * stage, 10))
    ward = np.array(["a", "b", "c"])[random.binomial(2, 0.3 + stage / 10)]
    return pl.DataFrame(
        {"stage": stage.astype(random.choice(["i8", "f4", "U1"])), "age": age, "ward": ward},
        nan_to_null=True,
    )


@pytest.fixture
def site(tmp_path):
    """Return what creates a site's task."""

    def create(table, parameters=PARAMETERS, name="site", **rules):
        table.write_parquet(file := tmp_path / f"{name}.parquet")
        return task(Context(0, 3, 0, parameters, file, dataset=DatasetRules(**rules)))

    return create


def table_one(site, tables, parameters=PARAMETERS, **rules):
    tasks = [site(table, parameters, str(number), **rules) for number, table in enumerate(tables)]
    text = run_in_process(PooledStatistics, tasks, rounds=2, task_parameters=parameters).files[
        "table_1.csv"
    ]
    return {
        label: cells
        for label, *cells in csv.reader(
            io.StringIO(text if isinstance(text, str) else text.decode())
        )
    }


def groups_of(tables):
    rows = pl.concat([table.cast({"stage": float}) for table in tables])
    return [
        rows.filter(pl.col("stage").is_in(stages))
        for stages in ([1.0, 2.0, 3.0], [1.0, 2.0], [3.0])
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_cells_are_those_of_the_pooled_rows(site, seed):
    tables = [draw([seed, rows], rows) for rows in (500, 900, 2000)]
    found, (_, early, late) = table_one(site, tables), (groups := groups_of(tables))
    assert found["records excluded, n"][0] == str(3400 - len(groups[0]))
    for position, rows in enumerate(groups):
        assert found["records, n (%)"][position].split()[0] == str(len(rows))
        assert (
            found["age, mean (SD)"][position]
            == f"{rows['age'].mean():.1f} ({rows['age'].std():.1f})"
        )
        assert float(found["age, approximate median [IQR]"][position].split()[0]) == pytest.approx(
            rows["age"].median(), abs=0.5
        )
        for label, marks in {
            "age: missing, n (%)": rows["age"].is_null(),
            "ward: b": rows["ward"] == "b",
        }.items():
            assert found[label][position] == f"{marks.sum()} ({100 * marks.sum() / len(rows):.1f})"
    spread = np.sqrt((early["age"].var() + late["age"].var()) / 2)
    assert (
        found["age, mean (SD)"][3] == f"{(late['age'].mean() - early['age'].mean()) / spread:.3f}"
    )
    one, other = (
        np.array([rows["ward"] == ward for ward in "ab"], float) for rows in (early, late)
    )
    difference, covariance = (
        one.mean(1) - other.mean(1),
        (np.cov(one, ddof=0) + np.cov(other, ddof=0)) / 2,
    )
    assert (
        found["ward, n (%)"][3]
        == f"{np.sqrt(difference @ np.linalg.inv(covariance) @ difference):.3f}"
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_suppressed_counts_become_ranges_that_contain_the_truth(site, seed):
    tables = [draw([seed, rows], rows) for rows in (60, 80, 900)]
    found = table_one(site, [*tables, draw(seed, 15)])
    assert (found["ward, n (%)"][3], found["sites left out for too few people"]) == (
        "-",
        ["", "1 of 4", "1 of 4", ""],
    )
    for position, rows in enumerate(groups_of(tables)):
        for ward in "abc":
            bounds = found[f"ward: {ward}"][position].partition(" (")[0].split(" to ")
            assert int(bounds[0]) <= (rows["ward"] == ward).sum() <= int(bounds[-1])


@pytest.mark.parametrize("seed", range(3))
def test_missing_values_have_a_range_if_records_are_withheld(site, seed):
    tables = [draw([seed, rows], rows) for rows in (60, 80, 900)]
    tables = [
        table.with_columns(ward=pl.when(pl.col("age").is_not_null()).then("ward"))
        for table in tables
    ]
    for cell, rows in zip(
        table_one(site, tables)["ward: missing, n (%)"], groups_of(tables), strict=False
    ):
        bounds = cell.partition(" (")[0].split(" to ")
        assert int(bounds[0]) <= rows["ward"].null_count() <= int(bounds[-1])


def stages(*counts):
    return draw(0, sum(counts)).with_columns(stage=np.repeat([1, 3, 4], counts))


@pytest.mark.parametrize("by", [PARAMETERS["by"], "stage: [1, 3, 4]"])
def test_nothing_that_a_site_sends_depends_on_a_few_people_outside_the_large_groups(site, by):
    table = stages(200, 200, 9)
    one, other = (
        site(rows, PARAMETERS | {"by": by}, str(len(rows))).summary
        for rows in (table, table.head(401))
    )
    assert (one, one.rows) == (other, 400)


def test_thresholds_count_people(site):
    table = stages(200, 200, 0).with_columns(id=np.r_[np.arange(200), np.arange(200) % 9])
    with pytest.raises(StrategyError, match="no site has two groups"):
        table_one(site, [table], person="id")


def test_the_column_must_be_allowed_and_spelled_as_in_the_job(site):
    with pytest.raises(TaskRefusedError):
        site(draw(0, 99), columns=("age", "ward"))
    with pytest.raises(TableError, match="no column"):
        site(draw(0, 99).drop("stage"))
    with pytest.raises(TableError, match="list it under by"):
        site(draw(0, 99), {"columns": "age: number", "by": "ward: [a, B]"})


@pytest.mark.parametrize(
    "by",
    ["stage", "stage: [1]", "stage: {a: [1], b: [1]}", "stage: {a: 1, b: 2}", "ward: [a, b]", ""],
)
def test_invalid_groups_are_refused(site, by):
    with pytest.raises(InvalidParameterError):
        site(draw(0, 99), PARAMETERS | {"by": by})
