"""Where sites have suppressed counts, every output has bounds that contain the pooled truth."""

import csv
import json
from fractions import Fraction

import numpy as np
import polars as pl
import pytest

from fedcore.analyses import Schema
from fedcore.analyses.statistics.description import explain_others, result_files
from fedcore.analyses.statistics.summary import summarize
from fedcore.analyses.statistics.sums import from_sums
from fedcore.cli.stats import describe
from tests.analyses.statistics.test_statistics import released, run

BINARY = ("0", "1")


def job(sites, kind):
    question = {"x": kind}
    return from_sums(
        run(
            *(
                released(question, summarize(pl.DataFrame({"x": x}), None, 10, question))
                for x in sites
            )
        )
    )


def rows(summary, name):
    return list(csv.DictReader(result_files(summary)[name].splitlines()))


def test_one_missing_value_does_not_give_a_wrong_count():
    summary = job([[0] * 110 + [1] * 89 + [None], [0] * 106 + [1] * 194], BINARY)
    assert "1 194 to 284 (38.8 to 56.8 %)" in describe([summary])
    assert list(rows(summary, "categories.csv")[1].values()) == [
        "x",
        "1",
        "194",
        "284",
        "500",
        "38.8",
        "56.8",
    ]
    assert (
        rows(summary, "statistics.csv")[0]["caveat"] == "really 410 to 500 values, 0 to 90 missing"
    )
    assert json.loads(Schema.combine([summary]).model_dump_json())["columns"]["x"]["bounds"][
        "categories"
    ]["1"] == [194, 284]


def test_a_prevalence_without_the_site_where_it_is_rare_has_bounds():
    sites = [[0] * 800 + [1] * 100, [0] * 400]
    assert "1 100 to 500 (7.6 to 38.5 %)" in describe([job(sites, BINARY)])
    summary = job(sites, "number")
    for output in (
        describe([summary]),
        result_files(summary)["statistics.csv"],
        Schema.combine([summary]).model_dump_json(),
    ):
        assert "the mean is 0.076 to 0.385" in output
    assert (
        "omits 40 records"
        in rows(job([range(50), [7] * 40], "number"), "statistics.csv")[0]["caveat"]
    )


def test_a_site_that_hides_its_size_is_said_to_be_outside_the_bounds():
    summary = job([[0, 1] * 20, [1] * 9], BINARY)
    for output in (
        describe([summary]),
        *result_files(summary).values(),
        Schema.combine([summary]).model_dump_json(),
    ):
        assert "too few people" in output


def test_exact_counts_have_no_caveat():
    summary = job([[0, 1] * 20] * 2, BINARY)
    assert describe([summary]).endswith("\nx: 0 40, 1 40")
    assert not any(
        row.get("caveat") for name in result_files(summary) for row in rows(summary, name)
    )


@pytest.mark.slow
def test_the_bounds_contain_the_pooled_truth_of_random_tables():
    random, question, checked = np.random.default_rng(0), {"x": ("a", "b", "c"), "y": "number"}, 0

    def table(size):
        choices = {"x": ["a", "b", "c", "d", None], "y": [0, 1, None]}
        columns = {
            name: random.choice(some, size, p=random.dirichlet([0.6] * len(some))).tolist()
            for name, some in choices.items()
        }
        return pl.DataFrame(
            columns | {"id": random.integers(0, size, size)},
            {"x": pl.String, "y": pl.Int64, "id": pl.Int64},
        )

    for _ in range(150):
        tables = [table(size) for size in random.integers(5, 200, 3)]
        truth = pl.concat(one for one in tables if one["id"].n_unique() >= 10)
        total = from_sums(
            run(
                *(released(question, summarize(one, "id", 10, question)) for one in tables),
                rounds=1,
            )
        )
        for summaries in [total], [summarize(one, "id") for one in tables]:
            for name, column in Schema.combine(summaries).columns.items():
                values, bounds = truth[name], column.bounds
                if bounds is None:
                    assert (column.count, column.missing) == (values.count(), values.null_count())
                    assert all(
                        (values == category).sum() == number
                        for category, number in column.categories.items()
                    )
                    continue
                pairs = [(values.count(), bounds.count), (values.null_count(), bounds.missing)]
                pairs += [(values.mean(), bounds.mean)] if name == "y" and column.count else []
                if column.categories:
                    pairs += [
                        ((values == one).sum(), bounds.categories.get(one, bounds.categories[""]))
                        for one in "abcd"
                    ]
                assert column.caveat
                assert all(low <= true <= high for true, (low, high) in pairs)
        for row in rows(total, "categories.csv") if total.columns["x"].count else ():
            true = (truth["x"] == row["category"].replace("others", "d")).sum()
            assert int(row["at least"]) <= true <= int(row["at most"])
            assert (
                Fraction(row["% at least"])
                <= Fraction(100 * true, len(truth))
                <= Fraction(row["% at most"])
            )
            checked += int(row["at least"]) < true
    assert checked > 100


@pytest.mark.parametrize(
    ("more", "causes"),
    [
        ([None], ["lack a value", "all records of the category 1"]),
        ([2], ["rare", "all records of the category 1"]),
        ([2] * 5 + [None] * 5, ["lack a value", "rare"]),
        ([2] * 10 + [None] * 10, ["does not list"]),
    ],
)
def test_the_steward_is_told_why_values_count_as_others(more, causes):
    table = pl.DataFrame({"x": [0] * 50 + [1] * 30 + more})
    problem, _ = explain_others(table, "x", BINARY, None, 10)
    assert [
        one
        for one in ("lack a value", "rare", "does not list", "all records of the category 1")
        if one in problem
    ] == causes
