"""`fedcore stats`, and a statistics job whose sites have policies."""

import json
from contextlib import closing

import numpy as np
import polars as pl
import pytest
import yaml
from typer.testing import CliRunner

from fedcore.cli.main import app
from fedcore.tasks import DatasetRules
from fedcore.tasks.errors import TaskRefusedError
from fedcore_studies.analyses.base.result import AnalysisResult
from fedcore_studies.analyses.statistics.analysis import TableOne
from fedcore_studies.federation.site.joining import add_dataset
from support.federation import WarmFederation
from tests.studies.analyses.statistics.test_table_one import numbers
from tests.support.analyses import analyze

VARIABLES = {
    "age": {},
    "temperature": {},
    "sex": {"categories": ["F", "M"]},
    "admitted": {"type": "date"},
}
CODEBOOK = {"variables": VARIABLES, "rowsPerPerson": "many"}
COLUMNS = list(VARIABLES)
JOB = {
    "apiVersion": "fedcore.dev/v1alpha1",
    "kind": "FederatedJob",
    "metadata": {"name": "describe"},
    "spec": {
        "study": {
            "purpose": "Describe the stays.",
            "contact": "Study office",
            "codebook": CODEBOOK,
        },
        "task": {"analysis": "statistics"},
        "workers": {"replicas": 3},
    },
}


@pytest.fixture
def fedcore(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda *words: CliRunner().invoke(app, list(map(str, words)))


def stays(seed, patients):
    """Return a table with three rows for each patient."""
    random = np.random.default_rng(seed)
    return pl.DataFrame(
        {
            "patient": np.repeat([f"Example {number}" for number in range(patients)], 3),
            "age": np.repeat(random.integers(20 + 10 * seed, 90, patients), 3),
            "temperature": [None, *random.normal(37, 0.5, 3 * patients - 1).round(1).tolist()],
            "sex": np.repeat(random.choice(["F", "M"], patients), 3),
            "admitted": np.datetime64("2025-01-01")
            + random.integers(0, 365, 3 * patients).astype("timedelta64[D]"),
        }
    )


@pytest.fixture
def federation(tmp_path):
    with closing(WarmFederation(tmp_path, ["site-0", "site-1", "site-2"])) as federation:
        yield federation


@pytest.mark.integration
def test_a_job_gives_the_pooled_statistics(federation, fedcore, tmp_path):
    tables = [stays(index, 60 + 20 * index) for index in range(3)]
    for index, table in enumerate(tables):
        table.write_csv(tmp_path / f"site-{index}/table.csv")
    tables[1].write_csv(
        tmp_path / "site-1/table.csv", include_header=False, separator=";", null_value="-9"
    )
    (tmp_path / "site-1/table.format.yaml").write_text(
        f"columns: {tables[1].columns}\nmissing: [-9]"
    )

    for site in federation.sites:
        rules = {"person": "patient", "columns": COLUMNS, "secureAggregation": "required"}
        add_dataset(tmp_path / site / "site.yaml", "default", None, rules, {})
    (tmp_path / "project").mkdir()
    (tmp_path / "project/job.yaml").write_text(json.dumps(JOB))
    job = federation.add_job(tmp_path / "project/job.yaml")
    federation.start_all()
    federation.approve_at(federation.sites, job)
    assert federation.wait_for_end(job) == "Succeeded"

    result = AnalysisResult.model_validate_json((job.path / "results/result.json").read_text())
    assert str(result.account) == "720 rows of 240 people at 3 sites"
    values = numbers(result)
    everyone = pl.concat(tables).with_columns(pl.col("admitted").dt.epoch("d"))
    for name in "age", "temperature", "admitted":
        column = everyone[name]
        assert values[name, "", "Overall", "missing"] == column.null_count()
        assert values[name, "", "Overall", "mean"] == pytest.approx(column.mean(), rel=1e-12)
        assert values[name, "", "Overall", "sd"] == pytest.approx(column.std(), rel=1e-12)
        median = round(values[name, "", "Overall", "median"], 4)
        assert column.quantile(0.45) <= median <= column.quantile(0.55)
    assert values["sex", "F", "Overall", "count"] == (everyone["sex"] == "F").sum()
    assert not [
        file for file in job.path.rglob("*") if file.is_file() and b"Example" in file.read_bytes()
    ]


def test_the_format_beside_a_table_applies(fedcore, tmp_path):
    (tmp_path / "births.csv").write_text(
        "".join(f'"{grams:,}",{grams % 100},{grams // 500}\n' for grams in range(900, 4401, 50))
    )
    (tmp_path / "births.format.yaml").write_text("columns: [weight, dose, days]")
    refused = fedcore("stats", "births.csv")
    assert (
        refused.exit_code,
        'column "weight"' in refused.output,
        "thousands" in refused.output,
    ) == (2, True, True), refused.output
    (tmp_path / "births.format.yaml").write_text('columns: [weight, dose, days]\nthousands: ","')
    assert " 2650 (" in fedcore("stats", "births.csv").output


def test_local_files_need_no_policy(fedcore, tmp_path):
    tables = [stays(0, 60).with_columns(dose=0), stays(1, 40), stays(2, 3)]
    for index, table in enumerate(tables):
        table.write_csv(tmp_path / f"{index}.csv")
    shown = fedcore("stats", "0.csv", "1.csv", "2.csv", "--person", "patient").output
    assert shown.splitlines()[1].split()[2:] == ["103", "60", "40", "3"], shown
    assert f"{tables[2]['age'].mean():.1f} (" in shown
    assert "Example" not in shown


def test_a_codebook_is_drafted(fedcore):
    stays(0, 20).write_csv("0.csv")
    draft = yaml.safe_load(fedcore("stats", "0.csv", "--person", "patient", "--codebook").stdout)
    assert draft == {"codebook": CODEBOOK}


def test_the_empty_rows_of_a_spreadsheet_are_not_people(fedcore, tmp_path):
    # Those at the end are not even read.
    rows = "50;yes\n" * 30 + ";\n" * 150 + "60;no\n" * 70 + ";\n" * 9
    (tmp_path / "a.csv").write_text("age;smoker\n" + rows)
    shown = fedcore("stats", "a.csv").output
    assert shown.splitlines()[1].split() == ["People,", "n", "100"]
    assert "150 blank rows" in shown
    assert "Missing" not in shown


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        (
            "table.csv",
            b"1961-03-17,187.25\n" + b"1950-05-01,100.5\n" * 59,
            "seems to have no header",
        ),
        ("table.csv", b"", "cannot read"),
    ],
    ids=["no header", "empty"],
)
def test_a_file_without_statistics_is_refused(fedcore, tmp_path, name, content, message):
    (tmp_path / name).write_bytes(content)
    done = fedcore("stats", name)
    assert (done.exit_code, message in done.output, "187.25" in done.output) == (2, True, False), (
        done.output
    )
    assert fedcore("stats", "nowhere").exit_code == 2


@pytest.mark.parametrize(
    ("asked", "offered", "message"),
    [("age", ("sex",), "age"), ("patient", None, "identifies a person")],
)
def test_the_policy_decides_what_may_be_described(asked, offered, message):
    table = stays(0, 20).with_columns(patient=np.arange(60))
    with pytest.raises(TaskRefusedError, match=message):
        analyze(TableOne, [table], {"variables": {asked: {}}}, DatasetRules("patient", offered))
