"""Training, validation, `fedcore predict` and an exported folder compute the same.
tests/examples/test_export.py runs the real scripts.
"""

import json
import runpy
import shutil
import sys
from contextlib import redirect_stderr, redirect_stdout
from functools import cache
from io import StringIO

import numpy as np
import onnx
import polars as pl
import pytest
from onnx.reference import ReferenceEvaluator
from safetensors.numpy import load_file, save_file
from sklearn.metrics import log_loss, mean_squared_error
from typer.main import get_command

from fedcore.cli.main import app
from fedcore_studies.analyses import read_table
from fedcore_studies.analyses.prediction import load_model
from fedcore_studies.analyses.prediction.export import make_check
from fedcore_studies.analyses.prediction.new_data import read_variables
from fedcore_studies.analyses.prediction.self_check import run_check
from fedcore_studies.analyses.tables.encoding import ModelDescription
from support.table_models import (
    CODEBOOK,
    MODELS,
    TARGETS,
    create_task,
    draw_table,
    train,
    write_sites,
)
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

pytestmark = pytest.mark.integration

CLASSIFIERS = ["regression-logistic", "boosting-binary", "network-binary"]


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return write_sites(tmp_path_factory.mktemp("sites"))


@cache
def command():
    return get_command(app)


def fedcore(*words, code=0):
    with redirect_stdout(StringIO()) as output, redirect_stderr(StringIO()) as errors:
        assert command().main(list(map(str, words)), standalone_mode=False) == code, (
            errors.getvalue()
        )
    return (errors if code else output).getvalue()


@pytest.mark.long
@pytest.mark.parametrize("name", MODELS)
def test_predictions_depend_neither_on_how_a_table_is_stored_nor_on_its_other_rows(files, name):
    model = load_model(train(name, files))
    for seed, file in enumerate(files):
        table = draw_table(seed).select(list(model.columns))
        expected = model.predict(table)
        np.testing.assert_allclose(model.predict(read_table(file)), expected, rtol=1e-12)
        for rows in slice(0, 0), slice(0, 1), slice(7, 8):
            np.testing.assert_allclose(model.predict(table[rows]), expected[rows], rtol=1e-12)


@pytest.mark.long
@pytest.mark.parametrize(
    "name", [name for name in MODELS if not name.endswith(("cox", "poisson", "linear", "logistic"))]
)
def test_a_validation_reports_the_loss_of_the_predictions(files, name):
    path, variant = train(name, files), name.split("-")[1]
    target = TARGETS[variant]
    predictions = pl.read_csv(fedcore("predict", path, files[1]).encode()).drop("row")
    rows = predictions.with_columns(draw_table(1)[target]).drop_nulls()
    expected = (mean_squared_error if target == "score" else log_loss)(
        rows[target], rows.drop(target)
    )
    evaluated = create_task(name, files[1], replicas=0).evaluate(load_file(path))
    assert (evaluated.samples, evaluated.metrics["loss"]) == (
        len(rows),
        pytest.approx(expected, rel=1e-6),
    )


@pytest.mark.long
@pytest.mark.parametrize("name", CLASSIFIERS)
def test_a_table_that_does_not_fit_is_refused_unless_it_is_mapped(files, name, tmp_path):
    def predict(table, *options, code=0):
        table.write_csv(tmp_path / "new.csv")
        return fedcore("predict", train(name, files), tmp_path / "new.csv", *options, code=code)

    table = draw_table(3)
    unknown, missing = (
        table.with_columns(pl.col("ward").replace("Zug", value)) for value in ("Bern", None)
    )
    assert "Bern" in predict(unknown, code=2)
    assert "no column age" in predict(table.rename({"age": "Age"}), code=2)
    assert "must be a number" in predict(table.with_columns(age=pl.lit("old")), code=2)
    assert "outside 0 to 120 years" in predict(table.with_columns(pl.col("age") * 12), code=2)
    assert "would change the table" in predict(table, "-o", tmp_path / "new.csv", code=2)

    code = 2 if name.startswith("regression") else 0  # it has no complete row
    without_ward = predict(table.with_columns(ward=None), code=code)
    mapping = tmp_path / "new.mapping.yaml"
    mapping.write_text("ward: {missing: [Bern]}")
    assert predict(unknown) == predict(missing)
    mapping.write_text("ward: {absent: true}")
    assert predict(table.drop("ward"), code=code) == without_ward


def run_exported(folder, *words):
    """Run an exported predict.py in this process, where it cannot import FedCore."""
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        patch.setattr(sys, "argv", ["predict.py", *map(str, words)])
        for module in [module for module in sys.modules if module.split(".")[0] == "fedcore"]:
            patch.setitem(sys.modules, module, None)
        try:
            runpy.run_path(str(folder / "predict.py"), run_name="__main__")
        finally:
            for module in [
                module for module in sys.modules if module.split(".")[0] == "preprocessing"
            ]:
                del sys.modules[module]


@pytest.mark.long
@pytest.mark.parametrize(
    "identifiers",
    [
        ["3.1", "3.10", "3.100"],
        ["1e3", "1000", "+1000"],
        ["007", "7", "A7"],
        ["NA", "-9", "null"],
        ["TRUE", "true", "False"],
        ["2020/01/02", "2020-01-02", "2020-01-03"],
    ],
    ids=lambda identifiers: identifiers[0],
)
def test_kept_columns_are_copied_as_they_are_written(files, identifiers, tmp_path):
    path = train("regression-logistic", files)
    table = (
        draw_table(0)
        .tail(3)
        .with_columns(id=pl.Series(identifiers), age=pl.Series(["61.50", "70", "-9"]))
    )
    table.write_csv(tmp_path / "new.csv")
    (tmp_path / "new.format.yaml").write_text("missing: [-9]")
    options = [tmp_path / "new.csv", "--keep", "id", "--keep", "age", "-o"]
    fedcore("predict", path, *options, tmp_path / "own.csv")
    fedcore("export", path, "-o", tmp_path / "model")
    run_exported(tmp_path / "model", *options, tmp_path / "exported.csv")
    for output in "own.csv", "exported.csv":
        written = pl.read_csv(tmp_path / output, infer_schema=False)
        assert written.select("id", "age").rows() == table.select("id", "age").rows()
        assert written["probability"].is_null().to_list() == [False, False, True]


@pytest.mark.parametrize("name", ["regression-logistic", "boosting-binary"])
def test_new_data_is_mapped_and_its_eligibility_is_stated(files, name, tmp_path, capsys):
    codebook = json.dumps(CODEBOOK | {"include": ["age >= 35", "years < 4.5"]})
    path = train(name, files, tmp_path / "model.safetensors", codebook=codebook)
    fedcore("export", path, "-o", tmp_path / "model")
    table = draw_table(3, 9).tail(4)
    table = table.with_columns(age=pl.Series([30, 40, 50, 60]), years=pl.Series([1, 1, 5, None]))
    expected = load_model(path).predict(table)["probability"]

    # The model does not read the outcome, so this ambiguous date does no harm.
    stored = table.with_columns(decades=pl.col("age") / 10, score=pl.lit("03/04/2025")).drop("age")
    stored = stored.with_columns(pl.col("smoker").replace_strict({True: "yes", False: "no"}))
    (tmp_path / "new.mapping.yaml").write_text(
        "age: {column: decades, times: 10}\nsmoker: {codes: {yes: true, no: false}}"
    )
    for rows, eligible in (
        (stored, [False, True, False, None]),
        (stored.drop("years"), [False, None, None, None]),
    ):
        rows.write_csv(tmp_path / "new.csv")
        fedcore("predict", path, tmp_path / "new.csv", "-o", tmp_path / "own.csv")
        run_exported(tmp_path / "model", tmp_path / "new.csv", "-o", tmp_path / "exported.csv")
        assert "not eligible for the study that made the model: row 1" in capsys.readouterr().err
        for output in "own.csv", "exported.csv":
            written = pl.read_csv(tmp_path / output)
            assert written["eligible"].to_list() == eligible
            np.testing.assert_allclose(written["probability"], expected, atol=1e-6)


def test_a_row_for_which_a_formula_is_undefined_does_not_block_the_others(files, tmp_path):
    draw_table(0).head(3).with_columns(age=pl.Series([50, 0, 60])).write_csv(tmp_path / "new.csv")
    written = fedcore("predict", train("regression-logistic", files), tmp_path / "new.csv")
    assert pl.read_csv(written.encode())["probability"].is_null().to_list() == [False, True, False]


def test_trees_name_the_row_in_which_a_derived_value_is_infinite(files, tmp_path):
    codebook = json.dumps(CODEBOOK | {"derived": {"log_age": {"value": "log(age)"}}})
    path = train(
        "boosting-regression", files, tmp_path / "model", codebook=codebook, features="log_age"
    )
    with pytest.raises(ValueError, match=r"log_age .* row 2"):
        load_model(path).predict(pl.DataFrame({"age": [50, 0]}))


def test_a_folder_keeps_the_identifiers_of_each_file(files, tmp_path):
    (tmp_path / "new").mkdir()
    draw_table(0).tail(2).with_columns(id=pl.Series(["3.10", "3.1"])).write_csv(
        tmp_path / "new/a.csv"
    )
    draw_table(1).tail(1).with_columns(id=2**60 + 1).write_parquet(tmp_path / "new/b.parquet")
    path = train("boosting-binary", files)
    for source, expected in (
        ("new", ["3.10", "3.1", str(2**60 + 1)]),
        ("new/b.parquet", [2**60 + 1]),
    ):
        fedcore("predict", path, tmp_path / source, "--keep", "id", "-o", tmp_path / "out.parquet")
        assert pl.read_parquet(tmp_path / "out.parquet")["id"].to_list() == expected


@pytest.mark.long
@pytest.mark.parametrize("name", ["regression-cox", "boosting-multiclass"])
def test_an_exported_script_predicts_the_same_and_cannot_have_imported_fedcore(
    files, name, tmp_path
):
    path, folder, output = train(name, files), tmp_path / "model", tmp_path / "out.parquet"
    fedcore("export", path, "-o", folder)
    assert "not an empty folder" in fedcore("export", path, "-o", folder, code=2)
    run_exported(folder, files[1], "-o", output)
    np.testing.assert_allclose(
        pl.read_parquet(output).drop("row"), load_model(path).predict(draw_table(1)), atol=1e-6
    )
    assert ("stratified by site" in (folder / "README.md").read_text()) == (
        name == "regression-cox"
    )


@pytest.mark.long
@pytest.mark.parametrize("name", ["regression-logistic", "boosting-multiclass"])
def test_an_exported_script_refuses_a_model_that_is_read_differently(files, name, tmp_path):
    fedcore("export", train(name, files), "-o", tmp_path / "model")
    file = tmp_path / "model/model.json"
    model = json.loads(file.read_text())
    if name == "regression-logistic":
        model["coefficients"][0] += 0.1
    else:
        # As XGBoost 3.0 reads a list of intercepts.
        model["learner"]["learner_model_param"]["base_score"] = "0.5"
    file.write_text(json.dumps(model))
    with pytest.raises(RuntimeError, match=r"wrong predictions.*requirements\.txt"):
        run_exported(tmp_path / "model", files[0], "-o", tmp_path / "out.csv")
    assert not (tmp_path / "out.csv").exists()


@pytest.mark.long
@pytest.mark.parametrize("name", MODELS)
def test_the_rows_that_check_an_export_do_not_depend_on_the_records(files, name, tmp_path):
    other = tmp_path / "other.csv"
    draw_table(7).with_columns(pl.col("age") / 2).write_csv(other)
    first, second = (
        json.loads(make_check(load_model(train(name, tables)))) for tables in (files, [other])
    )
    assert first["rows"] == second["rows"]
    assert first["predictions"] != second["predictions"]
    assert len(first["predictions"]) >= 5


@pytest.mark.parametrize(
    "terms",
    [
        "log(age - 29) + sqrt(6 - years)",
        'I(ward %in% c("Zug", "a b")) + I(smoker == "true")',
        'I(left - came) + I(came > "2021-01-01")',
        "C(dose) + I(years * dose) + C(age > 60)",
    ],
)
def test_rows_are_made_up_for_formulas_that_restrict_their_columns(files, terms, tmp_path):
    path = train("regression-linear", files, tmp_path / "model", formula=f"score ~ {terms}")
    model = load_model(path)
    check = make_check(model)
    assert len(json.loads(check)["predictions"]) >= 5
    run_check(model.predict, check)


@pytest.mark.long
@pytest.mark.parametrize("objective", TARGETS)
def test_the_onnx_graph_is_valid_and_predicts_the_same(files, objective):
    model, table = load_model(train(f"network-{objective}", files)), draw_table(3)
    graph = onnx.load_from_string(model.files()["model.onnx"])
    onnx.checker.check_model(graph, full_check=True)
    features = ModelDescription.model_validate_json(model.files()["preprocessing.json"]).one_hot(
        read_variables(table, model.codebook, model.inputs)
    )
    np.testing.assert_allclose(
        ReferenceEvaluator(graph).run(None, {"features": features})[0],
        model.predict(table),
        atol=1e-5,
    )


def site_task(context):
    draw_table(context.index).write_csv(file := context.state_dir / "table.csv")
    return create_task("network-binary", file, context.index)


@pytest.mark.long
def test_the_model_is_found_in_a_run_at_a_hub_in_a_copy_from_a_cluster_and_at_a_site(
    files, tmp_path, monkeypatch
):
    job = {
        "rounds": 2,
        "task.entrypoint": f"{__name__}:site_task",
        "workers.replicas": 3,
        "evaluation.metric": "roc_auc",
    }
    summary, run = run_job(Scenario(0, job, Faults()), tmp_path).summary, tmp_path / "run"
    monkeypatch.chdir(tmp_path)
    expected, fetched, site = (
        fedcore("predict", run, files[0]),
        tmp_path / "fetched",
        tmp_path / "site",
    )
    shutil.copytree(run, "hub/jobs/20260101-000000-risk")
    shutil.copytree(run, fetched, ignore=shutil.ignore_patterns("*.safetensors", "versions"))
    site.mkdir()
    (site / "report.json").write_text(json.dumps({"job": "<b>risk"}))
    for folder, advice in (fetched, "does not exist"), (site, "has not received a model"):
        assert advice in fedcore("predict", folder, files[0], code=2)
        shutil.copy(run / "model.safetensors", folder)
    auc = f"roc_auc (pooled) | {summary['metrics']['roc_auc']:.3f} ("
    for name, text in {"run": auc, "risk": auc, "fetched": auc, "site": r"job: \<b>risk"}.items():
        assert fedcore("predict", name, files[0]) == expected
        fedcore("export", name, "-o", f"exported/{name}")
        assert text in (tmp_path / f"exported/{name}/README.md").read_text()
    assert fedcore("predict", run, files[0], "--best") == fedcore(
        "predict", run / "best.safetensors", files[0]
    )
    events = (fetched / "events.jsonl").read_text().splitlines(keepends=True)
    (fetched / "events.jsonl").write_text("".join(events[:5]))
    assert "has not succeeded" in fedcore("predict", fetched, files[0], code=2)


def test_other_and_damaged_models_are_refused(files, tmp_path):
    trees, path = load_file(train("boosting-binary", files)), tmp_path / "model.safetensors"
    for weights, text in (
        ({"w": np.zeros(1)}, "load it into your network with"),
        (trees | {"left": np.ones_like(trees["left"])}, "damaged"),
    ):
        save_file(weights, path)
        assert text in fedcore("predict", path, files[0], code=2)
    assert "damaged" in fedcore("predict", files[0], path, code=2)


@pytest.mark.parametrize("name", ["boosting-binary", "network-binary"])
def test_a_column_without_values_causes_a_warning(files, name, tmp_path, capsys):
    draw_table(0).with_columns(ward=None).write_csv(tmp_path / "empty.csv")
    command().main(
        ["predict", str(train(name, files)), str(tmp_path / "empty.csv")], standalone_mode=False
    )
    assert "warning: ward has no values" in capsys.readouterr().err


@pytest.mark.long
def test_a_cox_model_with_times_predicts_and_exports_risks(files, tmp_path):
    path = train("regression-cox", files, tmp_path / "risk.safetensors", times="2.5, 4")
    predicted = pl.read_csv(fedcore("predict", path, files[1]).encode())
    assert predicted.columns == ["row", "relative_hazard", "risk_2.5", "risk_4"]

    fedcore("export", path, "-o", tmp_path / "model")
    run_exported(tmp_path / "model", files[1], "-o", tmp_path / "out.parquet")
    np.testing.assert_allclose(pl.read_parquet(tmp_path / "out.parquet"), predicted, atol=1e-6)
    card = (tmp_path / "model/README.md").read_text()
    assert "average baseline hazard" in card
    assert "no baseline hazard" not in card
