"""From a site's own table to the cohort, and the mistakes that a codebook can have."""

from datetime import date
from random import Random

import polars as pl
import pytest

from fedcore.spec.sections.codebook import Codebook
from fedcore_studies.analyses.cohort.building import build_cohort, empty_cohort
from fedcore_studies.analyses.cohort.mapping import ColumnMapping, MismatchError

VARIABLES = {
    "age": {"range": [18, 110]},
    "sex": {"categories": ["female", "male"]},
    "chol": {"unit": "mg/dL", "range": [80, 700]},
    "seen": {"type": "date"},
}
TABLE = {
    "id": ["a", "b", "c", "d", None],
    "Years": [34, 35, 75, -9, None],
    "sex": ["F", "M", "F", "M", None],
    "chol": [5.0, 6.1, None, 4.0, None],
    "seen": [date(2020, 1, 31)] * 4 + [None],
}
MAPPING = {
    "age": ColumnMapping(column="Years", missing=("-9",)),
    "sex": ColumnMapping(codes={"F": "female", "M": "male"}),
    "chol": ColumnMapping(times=38.67),
}


def codebook(include=(), **derived):
    derived = {name: {"value": value} for name, value in derived.items()}
    return Codebook.model_validate({"variables": VARIABLES, "derived": derived, "include": include})


def build(book, mapping=MAPPING, **columns):
    return build_cohort(pl.DataFrame(TABLE | columns), book, mapping, "id")


def test_a_table_is_mapped_and_each_row_is_accounted_for():
    book = codebook(["age >= 35", "age <= 74"], weeks="days / 7", days='seen - "2020-01-03"')
    cohort = build(book)
    assert cohort.table["age", "sex", "chol", "weeks"].rows() == [(35, "male", 235.887, 4)]
    assert (cohort.account.blank, cohort.account.excluded) == (1, [2, 1])
    assert cohort.table.schema == empty_cohort(book).schema


@pytest.mark.parametrize("name", MAPPING)
def test_a_mapping_that_is_left_out_is_named(name):
    with pytest.raises(MismatchError) as raised:
        build(codebook(), {other: entry for other, entry in MAPPING.items() if other != name})
    assert [mismatch.variable for mismatch in raised.value.mismatches] == [name]


@pytest.mark.parametrize(
    ("columns", "problem"),
    [
        ({"chol": [None] * 5}, "declare it absent"),
        ({"chol": ["5", "<3", "4", "4", None]}, "but has <3"),
        ({"sex": ["F", "M", "male", "M", None]}, "unknown codes male"),
        ({"id": ["a", "a", "c", "d", None]}, "3 people have 4 rows"),
        ({"id": ["a", None, "c", "d", None]}, "missing in 1 of the rows"),
    ],
)
def test_nothing_that_does_not_fit_passes(columns, problem):
    with pytest.raises(MismatchError, match=problem):
        build(codebook(), **columns)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ('chol > 200 | sex == "female"', [True, True, True, False]),
        ("ifelse(age > 34, 1, 0)", [0, 1, 1, None]),
        ("pmin(age, 40)", [34, 35, 40, None]),
        ("coalesce(age, 0) + is.na(chol)", [34, 35, 76, 0]),
        ("cut(age, c(34, 35, Inf))", [None, "(34,35]", "(35,Inf]", None]),
        ('pmin(seen, "2020-01-11") - "2020-01-01"', [10] * 4),
    ],
)
def test_expressions_treat_missing_values_as_r_does(value, expected):
    assert build(codebook(new=value)).table["new"].to_list() == expected


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        ("agee", "did you mean age"),
        ('sex == "Male"', 'no category "Male"'),
        ("sex + 1", "not numbers"),
        ("age == NA", "use is.na"),
        ("cut(age, 3)", "rising limits"),
        ("age - mean(age)", "would differ between the sites"),
        ("new + 1", "derived from itself"),
        ("open(age)", "cannot be used here"),
    ],
)
def test_mistakes_are_found_without_any_data(value, problem):
    with pytest.raises(ValueError, match=problem):
        empty_cohort(codebook(new=value))


@pytest.mark.integration
def test_an_expression_that_passes_without_data_passes_with_it():
    random = Random(0)
    operands = [*VARIABLES, "NA", "TRUE", "2", '"male"', '"2020-01-01"', "c(1, 2)", "(age > 40)"]
    forms = [f"{{}} {sign} {{}}" for sign in ("+", "-", "<", "==", "&", "%in%")]
    forms += ["ifelse({}, {}, {})", "pmax({}, {})", "coalesce({}, {})", "cut({}, {})", "is.na({})"]
    for _ in range(600):
        book = codebook(new=random.choice(forms).format(*random.choices(operands, k=3)))
        try:
            schema = empty_cohort(book).schema
        except ValueError:
            continue
        assert build(book).table.schema == schema, book.derived
