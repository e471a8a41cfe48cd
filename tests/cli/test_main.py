"""The command line: help, usage errors, and what it passes on."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

import fedcore
from fedcore import __version__
from fedcore.cli.main import app
from fedcore.jobs.python_api.errors import RunError
from support.limits import HANG_SECONDS

REPOSITORY = Path(__file__).parents[2]


@pytest.fixture
def invoke():
    return lambda *arguments, **environment: CliRunner().invoke(
        app, arguments, env={"TERM": "dumb", "COLUMNS": "200", **environment}
    )


def test_version(invoke):
    assert invoke("--version").stdout == f"fedcore {__version__}\n"


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("frobnicate",), "No such command"),
        (("run", "--kill", "worker-2"), "allowed: worker-INDEX@ROUND"),
        (("run", "--slow", "worker-2=0"), "allowed: worker-INDEX=FACTOR"),
        (("run", "--set", "rounds"), "allowed: PATH=VALUE"),
        (("run", "--port", "0"), "greater than or equal to 1"),
        (("run", "-q", "-v"), "choose one"),
        (("run", "--log-format", "xml"), "'text', 'json'"),
        (("validate",), "Missing argument"),
        (("coordinator", "--job=job.yaml"), "--run-dir (or FEDCORE_RUN_DIR) is required"),
        (("worker", "--coordinator", "nowhere"), "use http://HOST:PORT"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else "",
)
def test_usage_errors_exit_2_and_say_what_is_allowed(invoke, arguments, said):
    result = invoke(*arguments)
    assert result.exit_code == 2
    assert said in " ".join(result.stderr.split())
    assert result.stdout == ""


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("why mnist -n team", "it needs --on kubernetes"),
        ("run --dry-run", "it needs --on kubernetes"),
        ("run --on hub --kill worker-1@2", "it needs --on local"),
        pytest.param("run --sites a,b,c", "sites need --on hub", marks=pytest.mark.studies),
        pytest.param(
            "sites --on local", "only a hub or a cluster has sites", marks=pytest.mark.studies
        ),
        ("stop --on kubernetes", "name a job of the cluster"),
        ("report --study all.html --on kubernetes", "name a job of the cluster"),
    ],
)
def test_rejects_options_that_the_target_cannot_honor(invoke, line, message):
    result = invoke(*line.split())
    assert (result.exit_code, result.stdout) == (2, "")
    assert message in result.stderr


@pytest.mark.long
def test_help_imports_nothing_heavy():
    code = (
        "import sys; from fedcore.cli.main import app; print([m for m in ('numpy', 'pydantic', "
        "'yaml', 'torch') if m in sys.modules])"
    )
    assert (
        subprocess.run(
            [sys.executable, "-c", code], capture_output=True, text=True, check=True
        ).stdout
        == "[]\n"
    )


def test_init_is_handed_name_and_folder(invoke, tmp_path):
    result = invoke("init", "mine", "--directory", str(tmp_path))
    assert result.exit_code == 0
    assert (tmp_path / "mine" / "job.yaml").is_file()


@pytest.mark.long
@pytest.mark.parametrize(
    "module",
    [
        "fedcore.cli.main",
        "fedcore.cli.run",
        "fedcore.jobs.local.runner",
        "fedcore.coordinator.main",
        "fedcore.cli.fedjob.main",
    ],
)
def test_drawing_libraries_are_imported_lazily(module):
    code = f"import sys, {module}; print(sorted({{'jinja2', 'matplotlib'}} & sys.modules.keys()))"
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=HANG_SECONDS
    )
    assert done.stdout == "[]\n", done.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        (["train"], "Use 'fedcore run'"),
        (["submit"], "Use 'fedcore run --on kubernetes'"),
        pytest.param(["hub", "admit"], "Use 'fedcore admit'", marks=pytest.mark.studies),
        (["status"], "Use 'fedcore why'"),
        (["run", "--epochs", "3"], "Use --set spec.workload.epochs=2"),
        (["run", "examples/nmupy.yaml"], 'did you mean "examples/numpy.yaml"?'),
        (["run", "tests"], "is a directory without a job.yaml"),
        (["run", "hatch_build.py"], "`fedcore init` creates one in its folder"),
        (["run", "--rounds", "ten"], "must be a whole number"),
        (["run", "--gpus", "1"], "workers use a GPU"),
        (["init"], "fedcore init my-project"),
        (["help"], "Use 'fedcore --help'"),
        (["worker", "http://127.0.0.1:8470"], "--join"),
        (["why", "nowhere"], "`fedcore list` shows the runs"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_mistyped_commands_are_answered_with_the_right_one(invoke, arguments, hint, monkeypatch):
    monkeypatch.chdir(REPOSITORY)
    result = invoke(*arguments)
    assert result.exit_code == 2
    assert hint in result.output


@pytest.mark.long
def test_a_folder_means_its_job_file(invoke, tmp_path):
    (tmp_path / "job.yaml").write_bytes((REPOSITORY / "examples/numpy.yaml").read_bytes())
    assert invoke("validate", str(tmp_path)).exit_code == 0


@pytest.mark.parametrize("place", ["hub", "kubernetes"])
@pytest.mark.parametrize("verb", ["why", "report"])
def test_a_bucket_is_not_looked_for_at_a_place(invoke, tmp_path, monkeypatch, verb, place):
    monkeypatch.chdir(tmp_path)
    result = invoke(verb, "s3://bucket/run", "--on", place)
    assert result.exit_code == 2
    assert f"`fedcore {verb} s3://bucket/run`" in result.stderr
    assert "without --on" in result.stderr
    assert not any(tmp_path.iterdir())


def test_python_does_not_look_for_a_bucket_on_a_cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(RunError, match="is read from its bucket, not from a hub or a cluster"):
        fedcore.Run("s3://bucket/run", on="kubernetes")


def test_python_does_not_drop_one_of_two_jobs():
    with pytest.raises(TypeError, match="is taken for a job file, so leave out job"):
        fedcore.run("job.yaml", job={"spec": {"rounds": 3}})
