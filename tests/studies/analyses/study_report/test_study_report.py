"""The study report says what the runs did, and claims nothing that they do not show."""

import html
import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from typer.testing import CliRunner

from fedcore.cli.main import app
from fedcore.protocol.auth.keys import public_text
from fedcore.reporting.write_report import read_summary
from fedcore.runs.summary import RunSummary
from fedcore.spec import Spec
from fedcore_studies.analyses.study_report.jobs import read_job
from fedcore_studies.disclosure_wording import list_protections
from support.coordinator import FEDCORE
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario, site_key

SITES = [
    {"name": f"site-{index}", "indexes": str(index), "publicKey": public_text(site_key(index))}
    for index in range(4)
]
SPEC = {
    "rounds": 2,
    "task": {"entrypoint": "tests.metrics.test_intervals:Scored"},
    "study": {"purpose": "<script>alert(1)</script>"},
    "workers": {"replicas": 4, "evaluators": 1, "sites": SITES},
}


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("study")
    flat = {
        f"{part}.{name}": value
        for part in ("task", "study", "workers")
        for name, value in SPEC[part].items()
    }
    run_job(Scenario(0, {"rounds": 2} | flat, Faults()), folder)
    job = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "risk"},
        "spec": SPEC,
    }
    (folder / "run/job.yaml").write_text(json.dumps(job))
    return folder / "run"


def report(folder, *runs):
    result = CliRunner().invoke(
        app,
        ["report", *map(str, runs), "--study", str(folder / "study.html")],
        catch_exceptions=False,
    )
    assert result.exit_code == 0, result.output
    page = (folder / "study.html").read_text()
    assert "<script" not in page
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", page.replace("<wbr>", ""))).split())


@pytest.mark.long
def test_it_has_the_results_of_a_finished_job_and_only_lists_an_unfinished_one(run, tmp_path):
    events = shutil.copytree(run, tmp_path / "unfinished") / "events.jsonl"
    events.write_text("".join(events.read_text().splitlines(keepends=True)[:-1]))
    text, summary = report(tmp_path, run, events.parent, run), read_summary(run).to_json()
    assert "on the data of site-0, site-1 and site-2 for 2 rounds" in text
    assert "external validation: site-3 took no part" in text
    assert "yes, in sums of at least 3; not for the metrics of evaluators" in text
    for name in ("roc_auc", "test_roc_auc"):
        assert (
            "{} {:.3f} {low:.3f} to {high:.3f} DeLong".format(
                name, summary["metrics"][name], **summary["metrics_intervals"][name]
            )
            in text
        )
    assert re.findall(r"Results risk \((\d)\)", text) == ["1"]
    assert "risk (2) has no results here" in text

    # The checklist has every item, and leaves those without evidence to the authors.
    checklist = (tmp_path / "study.html").read_text().partition("Items that this report")[2]
    covered, others = (re.findall("<tr><td>(.*?)<", part) for part in checklist.split("Items that"))
    assert covered == ["4", "6a", "12a", "12c", "12e", "21", "23a"]
    assert set(map(int, re.findall(r"\d+", " ".join(covered + others)))) == set(range(1, 28))


def test_a_validation_is_external_only_if_all_who_trained_are_other_sites(run):
    job = read_job(run)
    job.samples = {"site-0": 9, "site-3 (worker-1)": 9}
    assert "not an external" in job.describe_test_data()
    job.samples = {"site-0": 9, "worker-1": 9}
    assert "do not show" in job.describe_test_data()


def test_a_stopped_job_has_not_failed(run):
    summary = read_summary(run).model_copy(update={"phase": "Failed", "reason": "Interrupted"})
    assert read_job(run, summary).outcome == "Stopped"


def test_the_docs_list_the_items_of_their_example():
    docs = Path(__file__).parents[4] / "docs"
    example = html.unescape((docs / "assets/reports/heart-study.html").read_text()).partition(
        "Items that this report fills in"
    )[2]
    listed = re.findall(
        r"^\| (\d.*?) \| (.*?) \|", (docs / "guides/study-report.md").read_text(), re.MULTILINE
    )
    assert listed == re.findall("<tr><td>(.*?)</td><td>(.*?)</td>", example)


def test_protections_name_their_exceptions():
    spec = SPEC | {
        "workers": {"replicas": 3, "evaluators": 1},
        "privacy": {"epsilon": 4, "delta": 1e-6},
    }
    found = list_protections(Spec.model_validate(spec), RunSummary(epsilon=3.5))
    assert found["secure aggregation"] == "no"
    assert (
        found["differential privacy"]
        == "per record, epsilon 4 (3.5 spent), delta 1e-06; not for the metrics of evaluators"
    )


@pytest.mark.parametrize(
    ("more", "problem"),
    [(["--study=a.pdf"], "print that page"), (["nowhere"], "nowhere does not exist")],
)
def test_a_wrong_argument_is_explained(run, more, problem):
    result = CliRunner().invoke(app, ["report", str(run), *more])
    assert (result.exit_code, problem in result.output) == (2, True)


@pytest.mark.long
def test_a_cox_model_and_its_validation(tmp_path):
    for line in (
        "init cox --template cox",
        "run cox --workers 2 --run-dir fit --no-report",
        "evaluate fit --data cox/site-2.csv --run-dir validation",
    ):
        subprocess.run([FEDCORE, *line.split()], cwd=tmp_path, check=True)
    text = report(tmp_path, tmp_path / "validation", tmp_path / "fit")
    for expected in (
        "Efron",
        "hazard ratio CI",
        "was applied without refitting",
        "do not show whether",
    ):
        assert expected in text
    assert "Predictors and output" in text
    assert "concordance" in report(tmp_path, tmp_path / "validation")
