"""The term ``site``, splines and weights."""

import json
import subprocess
import sys

import numpy as np
import polars as pl
import pytest
from safetensors.numpy import save_file

from fedcore.tasks.disclosure_thresholds import DatasetRules
from fedcore.tasks.errors import DeclinedError, InvalidParameterError
from fedcore_studies.analyses.prediction import load_model
from fedcore_studies.analyses.prediction.export import export_model
from fedcore_studies.analyses.regression.analysis import Regression
from fedcore_studies.analyses.statistics.analysis import TableOne
from support.analyses import analyze, create_sites
from tests.studies.analyses.regression.against_r.comparison import FIGURES
from tests.studies.analyses.regression.fitting import fit_tables, read_result

pytestmark = pytest.mark.integration

SPLINE = "sick ~ rcs(log(age), c(3.6, 3.9, 4.1, 4.3)) * arm + site"
RULES = DatasetRules()
ROW = pl.int_range(pl.len())


def draw_sites():
    """Return the rows of against_r/terms.R."""
    row = np.arange(1, 601)
    columns = {
        "age": 55 + 25 * np.sin(row),
        "arm": np.where(np.sin(row**2) + np.sin(row) / 2 > 0, "b", "a"),
        "sick": (np.cos(row**2 * 3) + np.sin(row) ** 2 > 0.6).astype(int),
        "ward": np.where(row % 3, "x", "y"),
        "w": 2 + np.cos(row * 5),
    }
    table = pl.DataFrame(columns)
    return [table[:150], table[150:350], table[350:]]


def assert_as_in_r(name, values):
    expected = json.loads(FIGURES.with_name("terms.json").read_text())[name]
    np.testing.assert_allclose(np.array(values, float), expected, atol=1e-6, rtol=0)


def fit_spline(model="logistic"):
    return fit_tables(draw_sites(), rules=RULES, model=model, formula=SPLINE, weights="w")


@pytest.mark.parametrize("model", ["linear", "logistic", "poisson"])
def test_a_weighted_spline_with_site_effects_agrees_with_r(model):
    result = fit_spline(model)
    estimates = read_result(result, "coefficients")
    assert_as_in_r(model, estimates["coefficient", "std_error"].rows())
    assert "treated as known" in result.methods
    assert Regression(result.parameters).disclosure.by_site


def test_a_spline_is_tested_drawn_and_predicted(tmp_path):
    result = fit_spline()
    tests = dict(read_result(result, "joint_tests")["term", "chi_squared"].rows())
    assert_as_in_r("tests", [tests["log(age), with interactions"], tests["log(age), nonlinear"]])
    assert_as_in_r("effect", result.tables["splines"].rows[0][3:])
    assert "spline_1" in Regression(result.parameters).draw(result)

    save_file(result.model, tmp_path / "model")
    model = load_model(tmp_path / "model")
    rows = draw_sites()[2][-5:]
    assert_as_in_r("fitted", model.predict(rows.with_columns(site=pl.lit("site-2")))[:, 0])
    with pytest.raises(ValueError, match="site"):
        model.predict(rows)


@pytest.mark.long
def test_an_export_has_the_spline_and_the_sites(tmp_path):
    save_file(fit_spline().model, tmp_path / "model")
    export_model(tmp_path / "model", tmp_path / "export")
    draw_sites()[2][-5:].with_columns(site=pl.lit("site-2")).write_csv(tmp_path / "new.csv")
    output = subprocess.check_output([sys.executable, "export/predict.py", "new.csv"], cwd=tmp_path)
    assert_as_in_r("fitted", pl.read_csv(output)["probability"])


def test_inverse_probabilities_give_the_balance_of_r():
    fit = {"model": "logistic", "formula": "arm ~ age", "levels": [[]], "coefficients": [-2, 0.04]}
    options = {"by": "arm", "variables": "age, ward", "propensity": json.dumps(fit)}
    result = analyze(TableOne, draw_sites(), rules=RULES, **options)
    means, deviations, percentages, _ = result.tables["balance"].rows
    assert_as_in_r("balance", means[1:] + deviations[1:3] + percentages[1:])


def test_a_cell_that_one_weight_dominates_is_withheld_or_declined():
    table = draw_sites()[2].with_columns(
        ward=pl.when(ROW < 16).then(pl.lit("z")).otherwise("ward"),
        w=pl.when(ROW.is_between(1, 15)).then(pl.col("w") / 100).otherwise("w"),
    )
    result = analyze(TableOne, [table], rules=RULES, by="arm", variables="age, ward", weights="w")
    assert "withheld" not in str(result.tables["table_1"].rows)
    assert result.tables["balance"].rows[2] == ["ward", "withheld", "withheld", None]
    with pytest.raises(DeclinedError, match="people of a category of ward"):
        try_site(table, model="linear", formula="age ~ ward", weights="w")


def try_site(table, analysis=Regression, **parameters):
    (task,), _ = create_sites(analysis, [table], rules=RULES, **parameters)
    task.check_data()


@pytest.mark.parametrize(
    ("people", "theirs", "others"),
    [(1, 1e6, "w"), (1, 1.001, 1), (1, 0.999, 1), (5, 1e-9, 1), (5, 1, 1e-9), (50, 0, 1)],
)
def test_weights_that_single_out_people_are_declined(people, theirs, others):
    table = draw_sites()[0].with_columns(w=pl.when(people > ROW).then(theirs).otherwise(others))
    codebook = {"variables": {"age": {}, "w": {}, "arm": {"categories": ["a", "b"]}}}
    with pytest.raises(DeclinedError, match="weights"):
        try_site(table, codebook=codebook, model="linear", formula="age ~ arm", weights="w")
    with pytest.raises(DeclinedError, match="weights"):
        try_site(table, TableOne, codebook=codebook, by="arm", weights="w")


def test_weights_that_equal_a_predictor_but_for_one_person_are_declined():
    table = draw_sites()[0].with_columns(w=pl.col("age") + (ROW == 0))
    with pytest.raises(DeclinedError, match="dominates the weighted sums"):
        try_site(table, model="logistic", formula="sick ~ age", weights="w")


@pytest.mark.parametrize("knots", ["148.5, 160, 170", "-2, -1, 1.5", "20, 69.5, 70.5, 120"])
def test_knots_that_single_out_people_are_declined(knots):
    table = draw_sites()[0].with_columns(age=ROW)
    with pytest.raises(DeclinedError, match="fewer than 3 people"):
        try_site(table, model="linear", formula=f"w ~ rcs(age, c({knots}))")


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"formula": "w ~ rcs(age, 4)"}, "list them"),
        ({"formula": "w ~ rcs(age, c(1, 2, 2))"}, "different numbers"),
        ({"formula": "Surv(age, sick) ~ site", "model": "cox"}, "stratified by site"),
        ({"subset": 'site == "site-0"'}, "without site"),
        ({"weights": "arm"}, "a number of the codebook"),
    ],
)
def test_mistakes_are_refused(options, reason):
    with pytest.raises(InvalidParameterError, match=reason):
        fit_tables(draw_sites(), **{"model": "linear", "formula": "w ~ age"} | options)


def test_a_variable_named_site_is_not_shadowed():
    tables = [table.rename({"ward": "site"}) for table in draw_sites()]
    result = fit_tables(tables, model="linear", formula="age ~ site")
    assert result.tables["coefficients"].column("term") == ["Intercept", "site[y]"]
    assert "the codebook's variable" in result.methods


@pytest.mark.parametrize(("model", "outcome"), [("poisson", "sick"), ("cox", "Surv(w, sick)")])
def test_without_thresholds_a_site_outside_the_subset_adds_zeros(model, outcome):
    first, *others = draw_sites()
    options = {"model": model, "formula": f"{outcome} ~ arm", "subset": "age > 50"}
    young = first.filter(pl.col("age") < 50)
    pooled = {"rules": DatasetRules(pooled_thresholds=True), "thresholds": "pooled"}
    expected = fit_tables(others, **options).tables
    result = fit_tables([young, *others], **options, **pooled)
    assert result.tables == expected
    assert result.warnings[0].startswith("at 1 of 3 sites")
    with pytest.raises(DeclinedError, match="no complete row"):
        try_site(young, **options)


def test_balance_is_withheld_if_one_weight_dominates_the_missing_values():
    table = draw_sites()[2].with_columns(
        age=pl.when(ROW >= 40).then("age"),
        w=pl.when(ROW.is_between(1, 39)).then(pl.col("w") / 1000).otherwise("w"),
    )
    result = analyze(TableOne, [table], rules=RULES, by="arm", variables="age", weights="w")
    assert "withheld" not in str(result.tables["table_1"].rows)
    assert result.tables["balance"].rows == [["age", "withheld", "withheld", None]]
