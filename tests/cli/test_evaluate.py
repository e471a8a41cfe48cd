"""``fedcore evaluate``: the job that it derives from a run, and its numbers."""

import json
import re
import subprocess
from pathlib import Path

import numpy as np
import polars as pl
import pytest
from typer.testing import CliRunner

from fedcore.cli.main import app
from fedcore.extension import require_extension
from fedcore.jobs.evaluation_project import evaluation_job, evaluation_project
from fedcore.spec.loading import Draft, check_draft, parse_job
from support.coordinator import FEDCORE
from support.messenger import Transcript


def trained(task, **spec):
    head = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "a" * 45},
    }
    return parse_job(
        head | {"spec": {"task": task, "rounds": 9, "workers": {"replicas": 3}} | spec}, "job.yaml"
    )


def validation_at_sites(job, sites):
    data = evaluation_job(job, "model", "0" * 64, ships=True)
    require_extension("a validation").adapt_evaluation(data["spec"], job, Path("run"), sites)
    return data


@pytest.mark.studies
def test_the_job_keeps_the_task_and_asks_only_the_named_sites():
    from fedcore_studies.jobs.preparation import assign_sites, find_site_objections

    job = trained(
        {
            "analysis": "boosting",
            "dataset": "stays",
            "parameters": {"target": "y", "table": "site-{index}.csv"},
        },
        study={"contact": "Study office"},
        evaluation={"metric": "f1", "patience": 2},
        security={"secureAggregation": {"mode": "required"}},
    )
    draft = Draft("job.yaml", validation_at_sites(job, ["d"]))
    assign_sites(draft, "abcd", ["d"])
    spec = check_draft(draft).spec
    assert not list(find_site_objections(spec))
    assert (spec.only_evaluates, spec.masking, [site.name for site in spec.workers.sites]) == (
        True,
        None,
        ["d"],
    )
    assert (spec.task.parameters, spec.task.dataset, spec.startup_deadline_seconds) == (
        {"target": "y"},
        "stays",
        0,
    )
    assert {"f1", "roc_auc", "calibration_slope"} <= set(spec.study.metrics)


@pytest.mark.studies
def test_a_warning_names_the_sites_that_have_trained_the_model(tmp_path, monkeypatch):
    sites = [{"name": name, "indexes": str(index)} for index, name in enumerate("abc")]
    workers, security = (
        {"replicas": 3, "evaluators": 1, "sites": sites},
        {"secureAggregation": {"mode": "off"}},
    )
    job = trained(
        {"entrypoint": "fedcore.tasks.synthetic:task"}, workers=workers, security=security
    )
    (tmp_path / "job.yaml").write_text(job.model_dump_json(by_alias=True, exclude_unset=True))
    (tmp_path / "model.safetensors").touch()
    monkeypatch.setattr(
        "fedcore.jobs.evaluation_project.find_or_copy_run", lambda *_, **__: tmp_path
    )
    monkeypatch.setattr(
        "fedcore.jobs.evaluation_project.find_model",
        lambda *_, **__: tmp_path / "model.safetensors",
    )
    for named, warning in ("cd", ""), ("bc", "warning: b took part in training"):
        notes = Transcript()
        with evaluation_project("run", None, notes, best=False, sites=list(named)):
            assert "".join(notes).partition(",")[0] == warning


@pytest.mark.studies
def test_statistics_have_no_model():
    with pytest.raises(ValueError, match="no model to evaluate"):
        evaluation_job(trained({"analysis": "statistics"}), "model", "0" * 64, ships=False)


@pytest.mark.parametrize(
    "words", [[], ["--data=.", "--sites=a"], ["--data=.", "--on=hub"], ["--sites=a", "--run-dir=x"]]
)
def test_options_that_could_not_take_effect_are_refused(words):
    result = CliRunner().invoke(app, ["evaluate", "latest", *words])
    assert (result.exit_code, "Invalid value" in result.output) == (2, True)


@pytest.fixture
def fedcore(tmp_path):
    def run(line, code=0):
        done = subprocess.run(
            [FEDCORE, *line.split()], cwd=tmp_path, capture_output=True, text=True, check=False
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout

    return run


@pytest.mark.long
@pytest.mark.studies
def test_the_metrics_are_those_of_the_predictions_and_the_model_card_says_whose(fedcore, tmp_path):
    from fedcore_studies.analyses.prediction import load_model
    from fedcore_studies.analyses.prediction.model_card import model_card
    from fedcore_studies.analyses.tables import read_table

    fedcore("init study --template boosting")
    fedcore("run study --run-dir fit --no-report --set spec.strategy.parameters.trees=3")
    table = read_table(tmp_path / "study/site-2.csv")
    table.with_columns(pl.col("ward").replace("surgery", "theatre")).write_csv(tmp_path / "new.csv")
    assert "ward" in fedcore("evaluate fit --data new.csv", code=1)
    (tmp_path / "new.mapping.yaml").write_text("ward: {missing: [theatre]}")
    assert fedcore("evaluate fit --data new.csv --run-dir tested --detach") == "tested\n"
    assert "DeLong" in fedcore("watch tested")
    model = load_model(tmp_path / "fit/model.safetensors")
    risk = model.predict(tmp_path / "new.csv")["probability"].to_numpy()
    y = (table["readmitted"] == "yes").to_numpy()
    summary = json.loads((tmp_path / "tested/summary.json").read_text())
    auc = (1 + np.sign(risk[y == 1, None] - risk[y == 0]).mean()) / 2
    assert summary["metrics"]["test_roc_auc"] == pytest.approx(
        auc, abs=summary["metrics_resolution"]["test_roc_auc"] + 1e-12
    )
    assert summary["metrics"]["test_brier_score"] == pytest.approx(np.mean((risk - y) ** 2))

    # The model has been trained on most of these people.
    card = model_card(model, tmp_path / "tested/model.safetensors")
    assert "| roc_auc (validation data) |" in card
    assert "test set" not in card
    people = sum(read_table(file).height for file in (tmp_path / "study").glob("*.csv"))
    card = model_card(model, tmp_path / "fit/model.safetensors")
    assert re.search(rf"data: {people} people at 3 sites, with \d+ rows held out", card)


@pytest.mark.long
@pytest.mark.studies
def test_sites_get_the_code_and_the_model_but_not_the_training_tables(fedcore, tmp_path):
    fedcore("init study --template network")
    fedcore("run study --run-dir fit --no-report")
    with evaluation_project(
        str(tmp_path / "fit"), None, Transcript(), best=False, sites=["a"]
    ) as project:
        assert not list(project.code.glob("*.csv"))
        for file in "study/task.py", "fit/model.safetensors":
            assert (project.code / file.partition("/")[2]).read_bytes() == (
                tmp_path / file
            ).read_bytes()


@pytest.mark.long
@pytest.mark.studies
def test_the_validation_of_a_regression_ships_no_file(fedcore, tmp_path):
    fedcore("init study --template glm")
    fedcore("run study --run-dir fit --no-report")
    with evaluation_project(
        str(tmp_path / "fit"), None, Transcript(), best=False, sites=["a"]
    ) as project:
        assert [file.name for file in project.code.iterdir()] == ["job.yaml"]


@pytest.mark.parametrize(("name", "sites"), [("heart", ["d"]), ("another", [])])
@pytest.mark.studies
def test_a_validation_carries_the_amendments_of_its_own_study(tmp_path, monkeypatch, name, sites):
    terms = {"name": "heart", "dataset": "stays", "sites": ["a"], "kinds": ["regression"]}
    terms |= {"jobs": 9, "until": "2999-01-01"}
    job = trained({"analysis": "boosting"}, study={"terms": terms})
    amended = {"terms": terms | {"name": name, "validationSites": ["d"]}}
    (tmp_path / "study.yaml").write_text(json.dumps(amended))
    monkeypatch.chdir(tmp_path)
    validation = validation_at_sites(job, ["d"])
    assert validation["spec"]["study"]["terms"]["validationSites"] == sites
