"""`fedcore_studies.Study` on this machine. tests/studies/federation/hub/test_study.py has real
sites.
"""

import inspect

import numpy as np
import pandas as pd
import pytest

import fedcore
import fedcore_studies
from fedcore.spec import API_VERSION, KIND
from fedcore.spec.loading import Draft, InvalidJobError, check_draft
from fedcore_studies.analyses.errors import DataRule
from fedcore_studies.jobs.codebook import add_codebook

STUDY = """
codebook:
  variables:
    age: {label: Age, unit: years}
    sex: {label: Sex, categories: [female, male]}
    days: {}
    ill: {label: Illness}
  include: [age >= 35]
"""


@pytest.fixture
def rows(tmp_path, monkeypatch):
    """Write two tables, of which one has its own codes, and return the eligible rows."""
    monkeypatch.chdir(tmp_path)
    random = np.random.default_rng(0)
    table = pd.DataFrame(
        {
            "age": random.integers(30, 80, 200),
            "sex": random.choice(["female", "male"], 200),
            "days": random.integers(1, 400, 200),
            "ill": random.integers(0, 2, 200),
        }
    )
    (tmp_path / "study.yaml").write_text(STUDY)
    (tmp_path / "tables").mkdir()
    table[:120].to_csv("tables/site-0.csv", index=False)
    table[120:].replace({"female": "F", "male": "M"}).to_csv("tables/site-1.csv", index=False)
    (tmp_path / "tables/site-1.mapping.yaml").write_text("sex: {codes: {F: female, M: male}}")
    return table[table.age >= 35]


@pytest.mark.long
def test_a_fit_is_that_of_statsmodels_and_is_stored_until_a_mapping_changes(rows, tmp_path):
    from statsmodels.formula.api import logit

    study = fedcore_studies.Study(data="tables")
    fit = study.glm("ill ~ sex + age", family="binomial")
    pooled = logit("ill ~ sex + age", rows).fit(disp=False, tol=1e-12)
    for name in "params", "bse", "pvalues", "nobs":
        np.testing.assert_allclose(getattr(fit, name), getattr(pooled, name), rtol=1e-6)
    np.testing.assert_allclose(fit.conf_int(), pooled.conf_int(), rtol=1e-6)
    np.testing.assert_allclose(fit.cov_params(), pooled.cov_params(), rtol=1e-6)
    np.testing.assert_allclose(fit.predict(rows).probability, pooled.predict(rows), rtol=1e-6)
    for shown in str(fit.summary()), fit._repr_html_(), study.report().read_text():
        assert "Age, years" in shown
        assert f"{len(rows)} people at 2 sites" in shown
    assert f"Not age &gt;= 35: <strong>{200 - len(rows)}<" in shown
    assert set(study.validate(fit, sites="site-1").to_pandas().site) == {"site-1"}
    # Only a study that has measured a model lists its predictors.
    assert "<td>Sex: female, male</td>" in study.report().read_text()

    again = fedcore_studies.Study(
        data={name: f"tables/{name}.csv" for name in ("site-1", "site-0")}
    )
    assert again.glm("ill ~ sex + age", family="binomial").run_dir == fit.run_dir
    (tmp_path / "tables/site-1.mapping.yaml").unlink()
    with pytest.raises(fedcore.RunError, match="sex"):
        again.glm("ill ~ sex + age", family="binomial")


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda study: study.glm("ill ~ weight"), "weight"),
        (lambda study: study.glm("ill ~ age", family="gamma"), "choose from gaussian"),
        (lambda study: study.analyze("statistics", tie_method="exact"), "tieMethod"),
        (
            lambda study: study.kaplan_meier("Surv(days, ill) ~ 1", bin_width=30.0, max_time=0),
            "maxTime",
        ),
        (lambda study: study.table_one(["age", "height"]), "height"),
        (lambda study: study.table_one("age", sites="bern"), "no table for bern"),
        (lambda study: study.analyze("anova"), "choose from statistics"),
        (lambda _: fedcore_studies.Study(on="hub", rehearse=True), "leave out rehearse"),
        (lambda study: study.report(), "nothing to report"),
    ],
)
def test_a_mistake_raises_before_there_is_a_job(rows, tmp_path, call, words):
    with pytest.raises(fedcore.RunError, match=words):
        call(fedcore_studies.Study(data="tables"))
    assert not (tmp_path / "runs").exists()


def codebook_of_a_job(folder, formula):
    parameters = {"model": "linear", "formula": formula, "table": "site-{index}.csv"}
    task = {"analysis": "regression", "parameters": parameters}
    spec = {"workers": {"replicas": 2}, "task": task}
    job = {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": "fit"}, "spec": spec}
    draft = Draft("job", job)
    add_codebook(draft, folder / "tables", None)
    return check_draft(draft).spec.study.codebook


def test_a_job_gets_the_codebook_of_its_study_or_else_a_draft(rows, tmp_path):
    """study-codes-that-differ-give-four-sexes."""
    assert codebook_of_a_job(tmp_path, "age ~ sex").include == ("age >= 35",)
    (tmp_path / "study.yaml").unlink()
    drafted = codebook_of_a_job(tmp_path, "age ~ C(ill)").variables
    assert {name: entry.categories for name, entry in drafted.items()} == {
        "age": (),
        "ill": ("0", "1"),
    }
    with pytest.raises(InvalidJobError, match="code sex differently"):
        codebook_of_a_job(tmp_path, "age ~ C(sex)")


@pytest.mark.long
def test_a_cross_validation_is_pooled_and_reported(rows):
    study = fedcore_studies.Study(data="tables")
    pooled = study.cross_validate(study.glm("days ~ age"))
    sizes = pooled.to_pandas().groupby("site").rows.first()
    assert sizes["all sites"] == sizes["site-0"] + sizes["site-1"] == len(rows)
    report = study.report().read_text()
    assert "Performance at the site left out" in report
    assert "Pooled thresholds were used" not in report
    assert report.index("performance by center") < report.index("only the authors can fill in")


@pytest.mark.parametrize(
    ("method", "valid"),
    [
        ("table_one", {}),
        ("glm", {"formula": "days ~ age"}),
        ("cox", {"formula": "Surv(days, ill) ~ age"}),
        ("kaplan_meier", {"formula": "Surv(days, ill) ~ 1", "bin_width": 30, "max_time": 90}),
    ],
)
def test_every_keyword_reaches_its_analysis(rows, method, valid):
    call = getattr(fedcore_studies.Study(data="tables"), method)
    for name in inspect.signature(call).parameters.keys() - {"title"}:
        with pytest.raises(fedcore.RunError, match="nonsense"):
            call(**valid | {name: "nonsense"})
    with pytest.raises(TypeError, match="ties"):
        call(**valid, ties="exact")


@pytest.mark.long
def test_a_rehearsal_names_every_site_that_would_refuse(rows, tmp_path):
    common = rows.assign(sex="female")[:50]
    for site, men in {"bern": 1, "chur": 20, "sion": 2}.items():
        pd.concat([common, rows[-men:].assign(sex="male")]).to_csv(f"{site}.csv", index=False)
    data = {path.stem: path for path in tmp_path.glob("*.csv")}
    unchecked = fedcore_studies.Study(data=data).glm("days ~ sex")

    study = fedcore_studies.Study(data=data, rehearse=True)
    with pytest.raises(fedcore.RunError) as raised:
        study.glm("days ~ sex")
    reason = DataRule.CATEGORY.explain("sex")
    expected = [f"{site} has declined: {reason}" for site in ("bern", "sion")]
    assert str(raised.value).splitlines() == expected
    pooled = study.glm("days ~ sex", thresholds="pooled")
    np.testing.assert_allclose(pooled.params, unchecked.params)


def test_waiting_for_approval_checks_every_table_without_a_job(rows, tmp_path):
    study = fedcore_studies.Study(data="tables")
    study.wait_for_approval()
    (tmp_path / "tables/site-1.mapping.yaml").unlink()
    rows.drop(columns="days").to_csv("tables/site-2.csv", index=False)
    (tmp_path / "tables/site-3.csv").touch()
    with pytest.raises(fedcore.RunError, match=r"^site-1: sex.*\nsite-2: days.*\nsite-3: "):
        study.wait_for_approval()
    assert not (tmp_path / "runs").exists()
