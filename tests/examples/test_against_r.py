"""Regressions and survival curves equal those of R on the pooled rows.

With ``-s``, the tests print the largest differences.
"""

import subprocess

import polars as pl
import pytest

from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.tasks.disclosure_thresholds import DatasetRules
from fedcore.tasks.errors import InvalidParameterError
from fedcore_studies.analyses.base.result import RESULT_FILE, AnalysisResult
from tests.reference.harness import Cluster, run_job
from tests.reference.jobs import Faults, Scenario
from tests.studies.analyses.regression.against_r.cases import Case, draw_case
from tests.studies.analyses.regression.against_r.comparison import ask_r, compare, find_r, fit_case
from tests.studies.analyses.regression.fitting import fit_tables

pytestmark = [pytest.mark.studies, pytest.mark.examples]

STUDIES = [
    (
        "lung",
        "cox",
        "Surv(time, status == 2) ~ age + sex + I(ph.ecog %in% c(2, 3)) + wt.loss",
        "robust",
    ),
    ("lung", "linear", "wt.loss ~ age + C(sex)", "model"),
    ("lung", "kaplan-meier", "Surv(time, status == 2) ~ sex", None),
    (
        "colon",
        "cox",
        "Surv(time, status) ~ rx * sex + C(differ) + nodes + strata(etype)",
        "clustered",
    ),
    ("colon", "logistic", "status ~ rx + age + I(obstruct | perfor)", "clustered"),
    ("colon", "poisson", "nodes ~ C(differ) + age", "robust"),
    ("colon", "kaplan-meier", "Surv(time, status) ~ rx", None),
    ("pbc", "cox", "Surv(time, status == 2) ~ age + log(bili) + albumin + C(edema)", "model"),
    ("pbc", "linear", "log(bili) ~ I(stage %in% c(1, 2)) + C(edema) + albumin", "robust"),
    ("pbc", "kaplan-meier", "Surv(time, status == 2) ~ edema", None),
]


@pytest.fixture(scope="module")
def r():
    return find_r() or pytest.fail("R needs micromamba, or Rscript on the PATH")


@pytest.mark.parametrize("first", [0, 125, 250])
def test_300_random_regressions_and_75_curves_equal_r_or_are_refused_with_the_cause(
    r, tmp_path, first
):
    cases, results, refusals = (
        {str(seed): draw_case(seed) for seed in range(first, first + 125)},
        {},
        {},
    )
    for seed, case in cases.items():
        try:
            results[seed] = fit_case(case)
        except InvalidParameterError as error:
            refusals[seed] = str(error)
    figures = ask_r(r, {seed: cases[seed] for seed in results}, tmp_path)
    print(
        max(compare(cases[seed], result, figures[seed]) for seed, result in results.items()),
        refusals,
    )
    for seed, reason in refusals.items():
        assert "is ambiguous without the term" in reason
        assert not cases[seed].is_hierarchical


@pytest.mark.parametrize(("name", "model", "formula", "errors"), STUDIES)
def test_analyses_for_referees_equal_r_under_secure_aggregation(
    r, tmp_path, monkeypatch, name, model, formula, errors
):
    subprocess.run(
        [r, "-e", f'write.csv(survival::{name}, "rows.csv", na = "", row.names = FALSE)'],
        cwd=tmp_path,
        check=True,
    )
    site = (pl.col("inst").fill_null(0) % 3 if name == "lung" else pl.col("id") % 7 % 3).alias(
        "site"
    )
    pooled = (
        pl.read_csv(tmp_path / "rows.csv", infer_schema_length=None)
        .with_columns(site)
        .sort("site", maintain_order=True)
    )
    parameters = {"model": model, "formula": formula, "table": "site-{index}.csv"} | (
        {"person": "id"} if name == "colon" else {}
    )
    parameters |= (
        {"standardErrors": errors, "heterogeneity": "true"}
        if errors
        else {"binWidth": "1", "maxTime": "4800"}
    )
    case = Case(
        parameters, pooled, pooled.partition_by("site"), categorical=("sex", "differ", "edema")
    )
    analysis = BUILT_IN_ANALYSES["regression" if errors else "curves"]
    for index, table in enumerate(case.sites):
        table.write_csv(tmp_path / f"site-{index}.csv")
    options = Cluster._worker_options
    monkeypatch.setattr(
        Cluster,
        "_worker_options",
        lambda *given: options(*given).model_copy(update={"data_dir": tmp_path}),
    )
    spec = {
        "task.entrypoint": analysis.task,
        "task.parameters": case.task_parameters,
        "study.codebook": case.codebook.model_dump(mode="json", by_alias=True),
        "rounds": 50,
        "workers.replicas": 3,
        "quorum.percent": 100,
    }
    spec |= {
        "strategy.entrypoint": analysis.strategy,
        "strategy.methods": ["sums"],
    }
    record = run_job(
        Scenario(0, spec | {"security.secureAggregation.mode": "required"}, Faults()), tmp_path
    )
    files = {path.name: path.read_bytes() for path in (tmp_path / "run/results").glob("*")}
    assert files, record.events[-1]
    result = AnalysisResult.model_validate_json(files[RESULT_FILE])
    result.model = record.model
    print(compare(case, result, ask_r(r, {name: case}, tmp_path)[name]))


@pytest.mark.parametrize("sites", [1, 3])
def test_the_stanford_heart_transplants_equal_r(r, tmp_path, sites):
    script = 'write.csv(survival::heart, "rows.csv", row.names = FALSE, quote = FALSE)'
    subprocess.run([r, "-e", script], cwd=tmp_path, check=True)
    rows = pl.read_csv(tmp_path / "rows.csv", infer_schema_length=None)
    pooled = rows.with_columns(site=pl.col("id") % 7 % sites).sort("site")
    formula = "Surv(start, stop, event) ~ age + year + surgery + transplant"
    parameters = {"model": "cox", "formula": formula, "person": "id"}
    case = Case(parameters, pooled, pooled.partition_by("site"), categorical=())
    rules = DatasetRules(person="id") if sites == 1 else None
    result = fit_tables(case.sites, case.codebook, rules, **parameters)

    parameters["standardErrors"] = "model"
    compare(case, result, ask_r(r, {"heart": case}, tmp_path)["heart"])
    if sites == 1:
        transplant = result.tables["coefficients"].rows[-1]
        assert transplant[2:4] == pytest.approx([-0.010251, 0.313755], abs=1e-6)
