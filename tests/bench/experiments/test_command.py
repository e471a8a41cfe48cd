"""``python -m bench experiment``: flags, and what is refused before anything starts."""

from __future__ import annotations

import pytest
from typer.testing import CliRunner

from bench.__main__ import app
from bench.experiments import commands
from fedcore.reporting.write_report import INSTALL_HINT


@pytest.fixture
def invoke(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda *arguments: CliRunner().invoke(
        commands.app, arguments, env={"TERM": "dumb", "COLUMNS": "200"}
    )


@pytest.mark.parametrize("name", ["accuracy-vs-workers", "round-trips", "failures"])
def test_help(invoke, name):
    result = invoke(name, "--help")
    assert result.exit_code == 0
    assert "--seeds" in result.stdout


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("accuracy-vs-workers", "--workers", "1,x"), "distinct numbers from 1 to 1000"),
        (("accuracy-vs-workers", "--workers", "0,1"), "distinct numbers from 1 to 1000"),
        (("accuracy-vs-workers", "--workers", "2,2"), "distinct numbers from 1 to 1000"),
        (("failures", "--workers", "4", "--kill", "0,5"), "distinct numbers from 0 to 4"),
        (("round-trips", "--slow", "2=4"), "allowed: worker-INDEX=FACTOR"),
        (("round-trips", "--seeds", "0"), "--seeds"),
    ],
)
def test_usage_errors(invoke, tmp_path, arguments, said):
    result = invoke(*arguments)
    assert result.exit_code == 2
    assert said in " ".join(result.stderr.split())
    assert not list(tmp_path.iterdir())


def test_without_the_report_extra_nothing_starts(invoke, tmp_path, monkeypatch):
    monkeypatch.setattr(commands, "find_spec", lambda name: None)
    result = invoke("failures")
    assert result.exit_code == 2
    assert result.stderr == f"error: matplotlib not installed; {INSTALL_HINT}\n"
    assert not list(tmp_path.iterdir())


def test_it_is_a_command_of_the_benchmarks(capsys):
    with pytest.raises(SystemExit) as end:
        app(["experiment", "failures", "--help"], prog_name="python -m bench")
    assert end.value.code == 0
    assert "python -m bench experiment failures" in capsys.readouterr().out
