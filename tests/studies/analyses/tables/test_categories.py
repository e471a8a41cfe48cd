"""A category has one name, however a table stores it."""

import numpy as np
import polars as pl
import pytest

from fedcore.spec.sections.codebook import MeasuredVariable
from fedcore_studies.analyses.cohort.mapping import map_table
from fedcore_studies.analyses.tables.categories import (
    as_categories,
    find_lookalikes,
    sort_categories,
)


def test_random_numbers_have_the_same_names_in_all_dtypes():
    random = np.random.default_rng(0)
    names = [
        f"{number:g}"
        for number in random.integers(-999_999, 999_999, 1000) / 10.0 ** random.integers(0, 5, 1000)
    ]
    text = pl.Series(names)
    single = text.cast(pl.Float32)
    for column in (
        text + " ",
        text.cast(pl.Categorical),
        text.cast(float),
        single,
        single.cast(float),
        text.cast(pl.Decimal(12, 4)),
    ):
        assert as_categories(column).to_list() == names


@pytest.mark.parametrize(
    ("values", "names"),
    [
        ([True, None], ["true", None]),
        (
            ["TRUE", "False", "Yes", " ", "250.0", "e\u0301"],
            ["true", "false", "Yes", None, "250.0", "é"],
        ),
        ([-0.0, 0.0, np.nan, np.inf, 0.1 + 0.2, 1e17], ["0", "0", None, "inf", "0.3", str(10**17)]),
        ([2**60, 2**60 + 1], [str(2**60), str(2**60 + 1)]),
        ([None], [None]),
        ([], []),
    ],
)
def test_names(values, names):
    assert as_categories(pl.Series(values)).to_list() == names


def test_a_cohort_follows_the_rule():
    table = pl.DataFrame(
        {"dose": np.float32([0.1, 2, 2] * 10).astype(float), "smoker": ["TRUE", "false", " "] * 10}
    )
    variables = {
        "dose": MeasuredVariable(categories=("0.10", "2.0")),
        "smoker": MeasuredVariable(categories=("True", "False")),
    }
    assert map_table(table, variables, {}).rows()[:3] == [
        ("0.10", "True"),
        ("2.0", "False"),
        ("2.0", None),
    ]


def test_a_number_matches_a_code_only_if_that_is_unambiguous():
    table = pl.DataFrame({"x": [2, 1, None]})
    mapped = map_table(table, {"x": MeasuredVariable(categories=("01", "2.0"))}, {})
    assert mapped["x"].to_list() == ["2.0", "01", None]
    with pytest.raises(ValueError, match="same number"):
        map_table(table, {"x": MeasuredVariable(categories=("01", "001", "2"))}, {})


def test_order_and_lookalikes():
    assert (sort_categories(["10", "-1", "2.5"]), sort_categories(["a", "2", "10"])) == (
        ["-1", "2.5", "10"],
        ["10", "2", "a"],
    )
    for pair in ("Yes", "yes"), ("2", "2.0"), ("1", "true"):
        assert find_lookalikes(["no", *pair]) == pair
    assert find_lookalikes(["no", "yes"]) is None
