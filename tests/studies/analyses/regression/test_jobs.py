"""The templates ``glm`` and ``cox`` as whole jobs: with secure aggregation, restarts, small sites
and lost ones.
"""

import io
import shutil

import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm
import statsmodels.formula.api as smf
import yaml

from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.spec.sections.codebook import Codebook
from fedcore.tasks.client_methods import client_method
from fedcore_studies.analyses.base.site import AnalysisTask
from fedcore_studies.extension import EXTENSION
from tests.reference.harness import Cluster, Killed, run_job
from tests.reference.jobs import Faults, Scenario

TEMPLATES = EXTENSION.templates
LONG_FORM = {
    "rounds": 50,
    "quorum.percent": 100,
    "task.entrypoint": "fedcore_studies.analyses.regression.analysis:Regression.task",
    "strategy.entrypoint": "fedcore_studies.analyses.regression.analysis:Regression.strategy",
    "strategy.methods": ["sums"],
}
"""What ``task.analysis`` stands for."""
MASKED = {"security.secureAggregation.mode": "required"}


@pytest.fixture
def data(tmp_path):
    for name in ("glm", "cox"):
        shutil.copytree(TEMPLATES / name, tmp_path / name)
    return tmp_path


@pytest.fixture
def run(data, monkeypatch):
    """Run a template's job, and return its record and result files.

    Worker 1 has a policy if there are rules for its ``dataset``.
    """
    original = Cluster._worker_options

    def run(template, options=(), faults=None, dataset=None, **parameters):
        policy = data / "site.yaml"

        def worker_options(cluster, index, attempt):
            own = (
                {"policy": policy, "job": "study", "site_dir": data / "site"}
                if index == 1 and dataset
                else {}
            )
            return original(cluster, index, attempt).model_copy(
                update={"data_dir": data / template, **own}
            )

        monkeypatch.setattr(Cluster, "_worker_options", worker_options)
        given = yaml.safe_load((data / template / "job.yaml").read_text())["spec"]
        spec = LONG_FORM | {
            f"{part}.{name}": value
            for part in given
            for name, value in given[part].items()
            if name != "analysis"
        }
        spec["task.parameters"] |= parameters
        codebook = Codebook.model_validate(spec["study.codebook"]).model_dump_json(
            exclude_defaults=True
        )
        rules = {
            "datasets": {"stays": dataset},
            "limits": {"rounds": 50},
            "approved": {"parameters": spec["task.parameters"] | {"codebook": codebook}},
        }
        policy.write_text(yaml.safe_dump(rules))
        folder = data / f"run-{len(list(data.iterdir()))}"
        folder.mkdir()
        record = run_job(Scenario(0, spec | dict(options), faults or Faults()), folder)
        return record, {path.name: path.read_bytes() for path in (folder / "run/results").glob("*")}

    return run


def pooled(folder):
    return pd.concat(
        [pd.read_csv(folder / f"site-{index}.csv").assign(site=index) for index in range(3)],
        ignore_index=True,
    ).dropna()


def ending(record):
    return next(
        f"{event['phase']}: {event['message']}"
        for event in record.events
        if event["event"] == "run_finished"
    )


def assert_equal(record, files, reference):
    assert ending(record).startswith("Succeeded")
    np.testing.assert_allclose(record.model["coefficients"], reference.params, rtol=0, atol=1e-8)
    estimates = pd.read_csv(io.BytesIO(files["coefficients.csv"]))
    np.testing.assert_allclose(estimates.std_error, reference.bse, rtol=0, atol=1e-8)


@pytest.mark.long
def test_glm_equals_statsmodels_with_the_same_bytes_under_secure_aggregation_and_after_crashes(
    run, data
):
    record, files = run("glm")
    rows = pooled(data / "glm")
    assert set(rows[rows.ward == "geriatric"].site) == {2}
    formula = (
        "readmitted ~ I(age / 10) + I(1 * (sex == 'male')) + I(1 * (ward == 'geriatric')) + I(1 * "
        "(ward == 'surgical')) + np.log(stay_days)"
    )
    assert_equal(record, files, smf.logit(formula, rows).fit(tol=1e-12, disp=False))
    assert set(files) == {
        "coefficients.csv",
        "fit.csv",
        "fit.json",
        "covariance.private.csv",
        "result.json",
        "joint_tests.csv",
    }
    assert run("glm", MASKED)[1] == files
    disturbed, same = run("glm", faults=Faults(worker_crashes={10}, coordinator_crashes={18}))
    assert same == files
    assert any(event["event"] == "coordinator_resumed" for event in disturbed.events)
    assert any(
        event["event"] == "worker_registered" and event["attempt"] > 1 for event in disturbed.events
    )


@pytest.mark.long
def test_cox_equals_statsmodels_under_secure_aggregation(run, data):
    record, files = run("cox", MASKED)
    rows = pooled(data / "cox")
    design = np.column_stack(
        [rows.arm == "treatment", rows.age / 10, rows.stage == 2, rows.stage == 3]
    )
    assert_equal(
        record,
        files,
        sm.PHReg(rows.days, design, rows.status == "died", strata=rows.site, ties="efron").fit(
            tol=1e-12
        ),
    )
    assert "proportional_hazards.csv" in files


@pytest.mark.parametrize(
    "options", [{}, pytest.param(MASKED, marks=pytest.mark.long)], ids=["plain", "masked"]
)
def test_a_site_that_is_too_small_is_named(run, data, options):
    table = data / "glm/site-1.csv"
    table.write_text("".join(table.read_text().splitlines(keepends=True)[:8]))
    record, files = run("glm", options, dataset={"minCount": 10})
    assert ending(record).startswith("Failed")
    assert "declined" in ending(record)
    assert [index for index in range(3) if f"worker-{index}" in ending(record)] == [1]
    assert not files


@pytest.mark.integration
def test_diagnostics_pass_the_gate_of_a_site(run):
    asked = {
        "standardErrors": "robust",
        "heterogeneity": "true",
        "formula": 'Surv(days, status == "died") ~ arm + age',
    }
    record, files = run("cox", dataset={"allow": "detailed"}, **asked)
    assert {"heterogeneity.csv", "proportional_hazards.csv"} < set(files), ending(record)
    assert "Warning" not in ending(record)


def test_the_reason_of_a_site_that_declines_stays_there(run):
    record, _ = run("glm", dataset={"minCategoryCount": 40})
    assert "worker-1" in ending(record)
    assert "declined" in ending(record)
    assert "fewer than" not in str(record.events), "the reason stays at the site"


@pytest.mark.integration
def test_a_decline_during_a_fit_says_what_to_change(run, data):
    # The outlier is mild, until a Poisson model gives it nearly all of its site's weight.
    random = np.random.default_rng(0)
    for index, oldest in enumerate([90, 30, 90]):
        file = data / f"glm/site-{index}.csv"
        table = pd.read_csv(file)[:100]
        ages = np.append(90, random.uniform(0, oldest, len(table) - 1))
        days = random.poisson(np.exp(ages / 10))
        days[0] = 1
        table.assign(age=ages, stay_days=days).to_csv(file, index=False)
    options = {"task.analysis": "regression", "task.entrypoint": None}
    model = {"model": "poisson", "formula": "stay_days ~ age", "sites": "a b c"}
    record, _ = run("glm", options, dataset={"minCount": 10}, **model)
    assert ending(record).endswith(BUILT_IN_ANALYSES["regression"].decline_advice)
    assert "in round 1 " not in ending(record)
    assert "derivatives" not in ending(record), "the reason stays at the site"


@pytest.mark.parametrize(
    "options", [{}, pytest.param(MASKED, marks=pytest.mark.long)], ids=["plain", "masked"]
)
def test_a_fit_does_not_continue_without_a_lost_site(run, monkeypatch, options):
    @client_method
    def sums(task, weights, work, original=AnalysisTask.sums):
        if work.round == 5 and task.rows.site == 1:
            raise Killed
        return original(task, weights, work)

    monkeypatch.setattr(AnalysisTask, "sums", sums)
    record, files = run("glm", options or {"quorum.percent": 50})
    assert ending(record).startswith("Failed")
    assert "worker-1" in ending(record)
    assert [event["outcome"] for event in record.events if event["event"] == "round_closed"] == [
        "full"
    ] * 4 + ["aborted"]
    assert not files
