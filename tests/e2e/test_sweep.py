"""A sweep on a real cluster."""

import csv

import pytest

import fedcore
from support.sweep_project import write_project
from tests.e2e.fedjob import Fedjob

pytestmark = [pytest.mark.e2e, pytest.mark.long]

STEP = "spec.task.parameters.step"


def read_without_times(folder):
    rows = list(csv.DictReader((folder / "table.csv").read_text().splitlines()))
    for row in rows:
        del row["duration_s"], row["duration_s_std"]
    return rows


def test_a_sweep_that_is_killed_and_continued_gives_the_local_table(
    operator, cluster, namespace, numpy_worker_image, tmp_path
):
    fedjob = Fedjob.installed(cluster, namespace, tmp_path)
    project = write_project(tmp_path / "project")
    command = ["sweep", str(project), f"--grid={STEP}=1,5,-1", "--seeds=0-1", "--parallel=2"]
    command.append(f"--output={tmp_path / 'cluster'}")
    with fedjob.start(*command) as first:
        assert any(line.startswith("[1/6]") for line in first.stderr)
        first.terminate()
    assert "2 of 2 FAILED" in fedjob(*command, code=1)
    assert fedjob("list").count("count-") == 6

    fedcore.sweep(project, grid={STEP: [1, 5, -1]}, seeds=[0, 1], output=tmp_path / "local")
    assert read_without_times(tmp_path / "cluster") == read_without_times(tmp_path / "local")
