"""`fit_across_sites` against scikit-learn on the pooled rows."""

import warnings
from collections import defaultdict
from dataclasses import replace

import numpy as np
import pytest
from sklearn.impute import SimpleImputer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import MinMaxScaler, StandardScaler

import fedcore
from fedcore.tasks.context import creating_task
from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.sums import SumThreshold
from support.markers import long_except
from tests.sums.conftest import MASKED

CONSTANT, LACKING, LARGE, EMPTY, FLAG = range(5)
"""Columns."""


def draw_tables(generator):
    sites = generator.integers(2, 7)
    constant = generator.choice([0.1, 1e9 + 0.1, 0.0])
    scales = 10.0 ** generator.integers(-6, 7, 7)
    tables = []
    for _ in range(sites):
        rows = generator.choice([1, 5, 30, 3000])
        table = generator.normal(generator.normal(size=7), size=(rows, 7)) * scales
        table[:, CONSTANT] = constant
        table[:, LARGE] = 1e9 + generator.normal(size=rows)
        table[:, EMPTY] = np.nan
        table[:, FLAG] = generator.random(rows) < generator.choice([0.002, 0.1, 0.5])
        table[generator.random(table.shape) < generator.choice([0, 0.3])] = np.nan
        tables.append(table)
    tables[generator.integers(sites)][:, LACKING] = np.nan
    return tables


def admit(table, min_count, people=None):
    """Return the values that a site may contribute, by the rule in docs/guides/preprocessing.md."""
    admitted = table.copy()
    people = range(len(table)) if people is None else people
    for column in admitted.T:
        holders = defaultdict(set)
        for person, value in zip(people, column, strict=True):
            if not np.isnan(value):
                holders[value].add(person)
        common = sorted(value for value in holders if len(holders[value]) >= min_count)
        rare = [value for value in holders if value not in common]
        if len({person for value in rare for person in holders[value]}) < min_count:
            column[np.isin(column, rare)] = common[(len(common) - 1) // 2] if common else np.nan
    return admitted


def at_site(context, min_count):
    sums = replace(context.sums, threshold=SumThreshold(min_count, min_count))
    return creating_task(replace(context, sums=sums))


@pytest.mark.integration
@pytest.mark.parametrize("seed", long_except(range(200), range(3)))
def test_the_results_are_those_of_the_pooled_rows(run, seed):
    generator = np.random.default_rng(seed)
    tables = draw_tables(generator)
    min_count = int(generator.choice([0, 10]))
    is_masked = len(tables) >= 3 and seed % 2
    keeps_empty = bool(seed % 3)
    people = [None] * len(tables)
    if generator.random() < 0.5:
        people = [generator.geometric(0.05, len(table)) for table in tables]

    def make():
        return StandardScaler(), SimpleImputer(keep_empty_features=keeps_empty)

    def prepare(context):
        table = tables[context.index]
        with at_site(context, min_count):
            scaler, imputer = make()
            fedcore.fit_across_sites("scaler", scaler, table, people=people[context.index])
            fedcore.fit_across_sites("imputer", imputer, table, people=people[context.index])
            return scaler, imputer

    record = run(prepare, len(tables), **(MASKED if is_masked else {}))
    pooled = np.concatenate(list(map(admit, tables, [min_count] * len(tables), people)))
    with warnings.catch_warnings(action="ignore"):
        scaler, imputer = (estimator.fit(pooled) for estimator in make())

    has_values = np.isfinite(np.concatenate(tables)).any(axis=0)
    if (has_values & np.isnan(pooled).all(axis=0)).any():
        assert "no site has enough values" in record.message
        return
    assert (record.message, len(record.results)) == ("", len(tables))
    for [(our_scaler, our_imputer)] in record.results.values():
        np.testing.assert_array_equal(our_scaler.n_samples_seen_, scaler.n_samples_seen_)
        np.testing.assert_allclose(our_scaler.mean_, scaler.mean_, 1e-9)
        np.testing.assert_allclose(our_imputer.statistics_, imputer.statistics_, 1e-9)
        np.testing.assert_allclose(our_scaler.scale_, scaler.scale_, 1e-9)


@pytest.mark.filterwarnings("ignore:Skipping features")
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("secret", [1.0, 700.0])
def test_a_scaler_after_an_imputer_does_not_reveal_the_withheld_values(run, capsys, dtype, secret):
    tables = np.random.default_rng(0).normal(5, 1, (3, 20, 3)).astype(dtype)
    tables[:, :, 0] = np.nan  # the imputer drops it, so the other columns move
    tables[1, :, 2] = [secret, 2 * secret] + [np.nan] * 18

    def prepare(context):
        table = tables[context.index]
        with at_site(context, 10):
            imputer = fedcore.fit_across_sites("imputer", SimpleImputer(), table)
            return fedcore.fit_across_sites("scaler", StandardScaler(), imputer.transform(table))

    results = run(prepare, **MASKED).results
    admitted = np.concatenate([admit(table, 10) for table in tables])[:, 1:]
    expected = StandardScaler().fit(SimpleImputer().fit_transform(admitted))
    np.testing.assert_allclose(results[0][0].mean_, expected.mean_, 1e-6)
    np.testing.assert_allclose(results[0][0].scale_, expected.scale_, 1e-6)
    assert capsys.readouterr().err.count("columns_withheld name=imputer columns=[2]") == 1


@pytest.mark.parametrize(
    "fill",
    [
        lambda table: np.nan_to_num(table, nan=5),
        lambda table: np.nan_to_num(table, nan=5).clip(0, 65),
    ],
)
def test_a_column_that_the_script_has_filled_does_not_reveal_its_few_values(run, fill):
    tables = np.full((3, 20, 1), 5.0)
    tables[1, :, 0] = [7, 900] + [np.nan] * 18

    def prepare(context):
        with at_site(context, 10):
            return fedcore.fit_across_sites("scaler", StandardScaler(), fill(tables[context.index]))

    scaler = run(prepare).results[0][0]
    assert (scaler.n_samples_seen_, scaler.mean_, scaler.var_) == (60, 5, 0)


@pytest.mark.integration
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("blanks", [0, 3, 9, 15, 30, 51, 57])
@pytest.mark.parametrize("common", [[0], [0, 1]])
def test_an_imputer_and_a_scaler_together_reveal_no_rare_value(run, dtype, blanks, common):
    """The totals must be those of a site at which the rare values are ordinary ones."""

    def fit(rare):
        tables = np.random.default_rng(0).normal(20, 5, (3, 60, 1)).astype(dtype)
        tables[1, :, 0] = [*rare, *[np.nan] * blanks, *np.resize(common, 57 - blanks)]

        def prepare(context):
            table = tables[context.index]
            with at_site(context, 10):
                imputer = fedcore.fit_across_sites("imputer", SimpleImputer(), table)
                filled = imputer.transform(table)
                scaler = fedcore.fit_across_sites("scaler", StandardScaler(), filled)
            return imputer.statistics_, scaler.n_samples_seen_, scaler.mean_, scaler.var_

        return run(prepare).results[0]

    np.testing.assert_equal(fit([37.5, 2, 2]), fit([0, 0, 0]))


@pytest.mark.parametrize("people", [[1], [[1], [2]], "id"])
def test_people_must_fit_the_rows_even_alone(people):
    with pytest.raises(TaskRefusedError, match="one identifier for each row"):
        fedcore.fit_across_sites("scaler", StandardScaler(), [[1.0], [2.0]], people=people)


@pytest.mark.parametrize(
    "make",
    [
        lambda: StandardScaler(with_mean=False),
        lambda: StandardScaler(with_std=False),
        lambda: StandardScaler(with_mean=False, with_std=False),
        lambda: SimpleImputer(missing_values=-9),
    ],
)
def test_options_take_effect(run, make):
    tables = np.random.default_rng(0).choice([-9, 1, 2, 5], (3, 20, 4)).astype(np.float32)
    record = run(lambda context: fedcore.fit_across_sites("x", make(), tables[context.index]))
    expected = make().fit(np.concatenate(tables)).transform(tables[0])
    np.testing.assert_allclose(record.results[1][0].transform(tables[0]), expected, 1e-6)


def test_columns_in_another_order_fail_the_job(run):
    polars = pytest.importorskip("polars")

    def prepare(context):
        table = polars.DataFrame({"age": [50.0, 60.0], "weight": [70.0, 80.0]})
        names = sorted(table.columns, reverse=context.index == 2)
        fedcore.fit_across_sites("scaler", StandardScaler(), table.select(names))

    record = run(prepare, **MASKED)
    assert "names or the order of the columns" in record.message
    assert {request["layout"]["name"] for request in record.requests} == {"scaler columns"}
    assert len({repr(request["layout"]) for request in record.requests}) == 1


def test_a_stored_scaler_is_refused_for_columns_in_another_order(run):
    polars = pytest.importorskip("polars")
    table = polars.DataFrame({"age": [50.0, 60.0], "weight": [70.0, 80.0]})

    def fit(*names):
        return lambda _: fedcore.fit_across_sites("scaler", StandardScaler(), table.select(names))

    start_file = run(fit("age", "weight")).file
    assert run(fit("age", "weight"), 2, start_file=start_file).message == ""
    swapped = run(fit("weight", "age"), 2, start_file=start_file)
    assert "names or the order of the columns" in swapped.message


@pytest.mark.parametrize(
    ("estimator", "remedy"),
    [
        (MinMaxScaler(), "statistics job"),
        (SimpleImputer(strategy="median"), "statistics job"),
        (SimpleImputer(add_indicator=True), "np.isnan"),
        (make_pipeline(StandardScaler()), "one after the other"),
    ],
)
def test_anything_else_is_refused_even_alone(estimator, remedy):
    with pytest.raises(TaskRefusedError, match=remedy):
        fedcore.fit_across_sites("name", estimator, [[1.0], [2.0]])
