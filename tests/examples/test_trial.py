"""examples/trial, as docs/tutorial.md runs it."""

import json
import runpy
import shutil
import sys
from pathlib import Path

import pytest

from fedcore.spec.loading import load_job
from support import warm
from support.delivered import assert_reported, evaluate_delivered

ROOT = Path(__file__).parents[2]


@pytest.mark.examples
def test_the_tutorial_shows_what_the_example_gives(tmp_path, capsys):
    project = shutil.copytree(ROOT / "examples/trial", tmp_path / "trial", ignore=shutil.ignore_patterns("data"))
    runpy.run_path(str(project / "prepare.py"))
    tutorial = (ROOT / "docs/tutorial.md").read_text()
    assert capsys.readouterr().out in tutorial
    command = [sys.executable, "-m", "fedcore.cli.main", "run", project, "--run-dir", tmp_path / "run", "--no-report", "--json"]
    summary = json.loads(warm.run(command, check=True, capture_output=True).stdout)
    assert f"roc_auc {summary['metrics']['roc_auc']:.3f} · loss {summary['metrics']['loss']:.3f}" in tutorial
    assert_reported(tmp_path / "run", evaluate_delivered(load_job(project / "job.yaml").spec, project, tmp_path / "run"))
    own = json.loads((tmp_path / "run/state/worker-0/comparison.json").read_text())["scores"]
    assert "an AUC of {1:.3f}, against {0:.3f}".format(*(score["metrics"]["roc_auc"] for score in own)) in tutorial
