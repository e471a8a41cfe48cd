"""The command that resumes a run."""

import shlex

import pytest

from fedcore.jobs.local.resume_command import resume_command, save_command

FLAGS = ["my job.yaml", "--simulate", "--set", 'spec.task.parameters["a b"]=$1']


@pytest.mark.parametrize("given", [[], ["--run-dir", "old"], ["--run-dir=old"]])
def test_it_keeps_all_flags_and_names_the_directory_once(tmp_path, monkeypatch, given):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run").mkdir()
    save_command(tmp_path / "run", [*given, *FLAGS])
    assert shlex.split(resume_command(tmp_path / "run")) == [
        "fedcore",
        "run",
        *FLAGS,
        "--run-dir",
        "run",
    ]

    monkeypatch.chdir(tmp_path / "run")
    expected = [
        "cd",
        str(tmp_path),
        "&&",
        "fedcore",
        "run",
        *FLAGS,
        "--run-dir",
        str(tmp_path / "run"),
    ]
    assert shlex.split(resume_command(tmp_path / "run")) == expected


def test_a_run_without_a_saved_command(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert resume_command(tmp_path / "old") == "fedcore run JOB.yaml --run-dir old"
