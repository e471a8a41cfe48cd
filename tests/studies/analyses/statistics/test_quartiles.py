"""Table 1's quartiles are close to those of the pooled rows, or are withheld."""

from dataclasses import replace

import numpy as np
import polars as pl
import pytest

from fedcore_studies.analyses.base.analysis import NO_THRESHOLDS
from fedcore_studies.analyses.statistics.analysis import TableOne
from fedcore_studies.analyses.statistics.quartiles import QUARTILES
from fedcore_studies.analyses.study_report.results import read_result
from support.analyses import analyze
from support.printed_quartiles import measure_quartiles
from support.received import run_and_record
from tests.studies.analyses.statistics.test_table_one import RULES, numbers, printed

pytestmark = pytest.mark.integration

SHARES = list(QUARTILES.values())


def draw_sites(random, sizes):
    """Return tables with symmetric, skewed and tied variables, whose sites differ."""
    tables = []
    for rows in sizes:
        shift = random.normal(0, 0.2)
        columns = {
            "age": random.normal(60 + 12 * shift, 12, rows).round(),
            "change": random.normal(shift, 1, rows),
            "creatinine": random.lognormal(shift, 0.4, rows).round(2),
            "crp": random.lognormal(2 + shift, 1, rows).round(1),
            "bnp": random.lognormal(6 + shift, 1.5, rows),
            "saturation": 100 - random.lognormal(1 + shift, 0.7, rows),
            "stay": np.ceil(random.lognormal(2 + shift, 0.7, rows)),
            "dose": random.exponential(2, rows) * (random.random(rows) < 0.65),
        }
        tables.append(pl.DataFrame(columns))
    return tables


def measure_errors(tables, rules=RULES, **parameters):
    """Return the errors of the quartiles that are shown, in interquartile ranges, by variable."""
    figures = numbers(analyze(TableOne, tables, rules=rules, **parameters))
    errors = {}
    for column in pl.concat(tables):
        shown = [figures[column.name, "", "Overall", name] for name in QUARTILES]
        if None in shown:
            continue
        pooled = np.quantile(column, SHARES)
        errors[column.name] = np.abs(shown - pooled) / np.ptp(pooled)
    return errors


@pytest.mark.long
@pytest.mark.parametrize("thresholds", ["site", "pooled"])
def test_quartiles_of_small_random_sites_are_close_or_withheld(thresholds):
    errors = []
    for seed in range(40):
        random = np.random.default_rng(seed)
        sizes = random.integers(12, random.choice([25, 50, 120]), random.integers(1, 6))
        errors += measure_errors(draw_sites(random, sizes), thresholds=thresholds).values()
    assert len(errors) > 80
    assert np.quantile(errors, 0.95) < 0.25
    assert np.max(errors) < 0.75


@pytest.mark.parametrize("sizes", [[300], [200, 200, 200], [600, 250, 60, 25]], ids=str)
def test_large_sites_have_all_quartiles_unless_at_a_step(sizes):
    tables = draw_sites(np.random.default_rng(0), sizes)
    errors = measure_errors(tables)
    # One day, or the step from no dose to some, can be more than a tenth of a quartile.
    assert set(errors) >= set(tables[0].columns) - {"stay", "dose"}
    assert np.max(list(errors.values())) < 0.15


def test_small_sites_have_all_quartiles_for_few_variables():
    tables = draw_sites(np.random.default_rng(0), [38] * 4)
    assert list(measure_errors(tables)) == ["change", "saturation"]

    # A quartile in the outermost cluster of each site does not take the median with it.
    median = numbers(analyze(TableOne, tables, rules=RULES))["age", "", "Overall", "median"]
    assert median == pytest.approx(pl.concat(tables)["age"].median(), rel=0.05)


def test_many_sites_with_one_cluster_each_have_no_quartiles():
    assert not measure_errors(draw_sites(np.random.default_rng(0), [15] * 8))


@pytest.mark.parametrize("rows", [3, 38])
def test_nothing_is_withheld_without_thresholds(rows):
    tables = draw_sites(np.random.default_rng(0), [rows, rows])
    assert list(measure_errors(tables, rules=None)) == tables[0].columns


def test_a_withheld_quartile_keeps_its_mean_and_has_its_own_note():
    """study-table-one-quartiles-far-off."""
    table = {"arm": ["a", "b"] * 38, "crp": np.random.default_rng(1).lognormal(2, 1, 76)}
    result = analyze(TableOne, [table], rules=RULES, by="arm")
    assert printed(result)["Approximate median [IQR]"][:3] == ["withheld"] * 3
    assert "withheld" not in printed(result)["crp, mean (SD)"]
    (note,) = (note for note in result.tables["table_1"].notes if "withheld" in note.lower())
    assert "closely enough" in note


@pytest.mark.long
def test_masks_change_no_quartile(tmp_path, monkeypatch):
    tables = draw_sites(np.random.default_rng(0), [38, 45, 70])
    codebook = {"variables": {name: {} for name in tables[0].columns}}
    plain = numbers(analyze(TableOne, tables, codebook, RULES))

    # These workers have no policy that could set the threshold.
    rules = replace(NO_THRESHOLDS, min_count=RULES.min_count)
    monkeypatch.setattr("fedcore_studies.analyses.base.analysis.NO_THRESHOLDS", rules)
    masks = {"security.secureAggregation.mode": "required"}
    received = run_and_record(tmp_path, "statistics", tables, codebook, {}, masks)
    masked = numbers(read_result(received.run_dir))
    assert masked == pytest.approx(plain)
    assert masked["age", "", "Overall", "q3"] is not None
    assert masked["bnp", "", "Overall", "q3"] is None


@pytest.mark.long
def test_printed_quartiles_of_skewed_values_are_those_of_the_rows():
    figures = measure_quartiles(30)
    assert figures["small"]["all"]["largest_error"] < 0.1
    assert figures["large"]["all"]["largest_error"] < 0.1
    assert figures["large"]["crp"]["printed"] > 0.9
    assert figures["pooled"]["all"]["largest_error"] < 0.01
    assert figures["pooled"]["all"]["printed"] > 0.95


@pytest.mark.parametrize(("people", "shown"), [(19, []), (39, ["median"]), (40, list(QUARTILES))])
def test_a_pooled_quartile_needs_enough_people_on_either_side(people, shown):
    values = np.random.default_rng(0).uniform(1, 9, people)
    sites = [{"x": values[:3]}, {"x": values[3:]}]
    figures = numbers(analyze(TableOne, sites, rules=RULES, thresholds="pooled"))
    for name, share in QUARTILES.items():
        expected = pytest.approx(np.quantile(values, share), rel=0.004) if name in shown else None
        assert figures["x", "", "Overall", name] == expected


def test_a_large_deviation_does_not_round_a_small_quartile_away():
    result = analyze(TableOne, [{"x": [0.1, 0.25, 1.4, 30, 9000]}])
    assert printed(result)["Approximate median [IQR]"] == ["1.4 [0.25, 30]"]
