"""`fedcore stats`, of local files and of a job whose sites have policies."""

import json
from contextlib import closing

import numpy as np
import polars as pl
import pytest
from typer.testing import CliRunner

from fedcore.analyses import Schema
from fedcore.cli.main import app
from fedcore.federation.site.admission import admit_offer
from fedcore.federation.site.joining import add_dataset
from fedcore.federation.site.policy import SitePolicy
from support.federation import WarmFederation
from tests.cluster.places import REPOSITORY
from tests.federation.site.test_consent import BASE

JOB = (REPOSITORY / "examples/statistics.yaml").read_text()
COLUMNS = ["age", "temperature", "sex", "admitted"]
STUDY = "  study: {purpose: Describe the stays., contact: Study office}\n"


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
            "admitted": np.datetime64("2025-01-01") + random.integers(0, 365, 3 * patients),
        }
    )


@pytest.fixture
def federation(tmp_path):
    with closing(WarmFederation(tmp_path, ["site-0", "site-1", "site-2"])) as federation:
        yield federation


@pytest.mark.smoke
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
    (tmp_path / "project/job.yaml").write_text(JOB + STUDY)
    job = federation.add_job(tmp_path / "project/job.yaml")
    federation.start_all()
    federation.approve_at(federation.sites, job)
    assert federation.wait_for_end(job) == "Succeeded"

    shown = fedcore("stats", job.path, "--schema", "schema.json")
    assert shown.output.startswith("720 records of 240 people at 3 sites\n"), shown.output
    columns, everyone = (
        Schema.read(tmp_path / "schema.json").columns,
        pl.concat(tables).with_columns(pl.col("admitted").dt.epoch("s")),
    )
    for name in "age", "temperature", "admitted":
        values = everyone[name].drop_nulls().to_numpy()
        assert (columns[name].count, columns[name].missing) == (len(values), 720 - len(values))
        assert (columns[name].mean, columns[name].std) == pytest.approx(
            (values.mean(), values.std()), rel=1e-12
        )
        assert (
            np.quantile(values, 0.45)
            <= round(columns[name].quantiles[0.5], 4)
            <= np.quantile(values, 0.55)
        )
    assert columns["sex"].categories == dict(everyone["sex"].value_counts().iter_rows())
    assert not [
        file for file in job.path.rglob("*") if file.is_file() and b"Example" in file.read_bytes()
    ]


def test_the_format_beside_a_table_and_the_outcome_reach_the_schema(fedcore, tmp_path):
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
    assert (
        fedcore("stats", "births.csv", "--schema", "schema.json", "--outcome", "days").exit_code
        == 0
    )
    schema = Schema.read(tmp_path / "schema.json")
    assert (schema.columns["weight"].mean, schema.features()) == (2650, ["weight", "dose"])
    assert fedcore("stats", "births.csv", "--outcome", "day").exit_code == 2


def test_local_files_need_no_policy(fedcore, tmp_path):
    tables = [stays(0, 60).with_columns(dose=0), stays(1, 40), stays(2, 3)]
    for index, table in enumerate(tables):
        table.write_csv(tmp_path / f"{index}.csv")
    shown = fedcore("stats", "0.csv", "1.csv", "2.csv", "--person", "patient").output
    assert shown.startswith("300 records of 100 people at 3 sites (180, 120, too few)\n")
    assert "dose is suppressed at 1 site: it is constant or almost constant\n" in shown
    assert shown.endswith("not at all sites: dose (at 1)\n")
    assert "Example" not in shown
    columns = json.loads(
        fedcore("stats", "0.csv", "1.csv", "2.csv", "--min-count", "1", "--json").output
    )["columns"]
    assert columns["age"]["means"] == pytest.approx([table["age"].mean() for table in tables])
    assert columns["dose"]["mean"] == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        (
            "model.safetensors",
            b"\x02\0\0\0\0\0\0\0{}",
            "has no statistics; the job's entrypoint must be",
        ),
        (
            "table.csv",
            b"1961-03-17,187.25\n" + b"1950-05-01,100.5\n" * 59,
            "seems to have no header",
        ),
        ("table.csv", b"", "cannot read"),
    ],
    ids=["another job", "no header", "empty"],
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
    [
        ("age: number", ["sex"], "column age is not offered"),
        ("age: years", COLUMNS, "'age' needs a kind"),
        ("patient: number", COLUMNS, "column patient identifies a person"),
        ("age: number", ["patient", "age"], "patient identifies a person"),
    ],
)
def test_the_policy_decides_what_may_be_described(tmp_path, asked, offered, message):
    policy = tmp_path / "site.yaml"
    policy.write_text(
        json.dumps({"datasets": {"stays": {"person": "patient", "columns": offered}}})
    )
    task = {"entrypoint": "fedcore.analyses.statistics.task:task", "parameters": {"columns": asked}}
    with pytest.raises(ValueError, match=message):
        admit_offer(SitePolicy.read(policy), None, BASE.model_copy(update=task))
