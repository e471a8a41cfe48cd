"""An experiment of real runs, with little training."""

import csv
from dataclasses import replace

import pytest

from bench.experiments.failures import KilledWorkers
from bench.experiments.runner import run_experiment


class Quick(KilledWorkers):
    def runs(self):
        less = ["--set", "spec.workload.epochs=3"]
        return [replace(run, flags=[*run.flags, *less]) for run in super().runs()]


@pytest.mark.long
def test_a_job_ends_by_itself_if_too_few_workers_are_left(tmp_path):
    assert run_experiment(Quick(workers=3, kill=(0, 2), seeds=1), tmp_path).exit_code == 0
    [folder] = tmp_path.iterdir()
    with (folder / "results.csv").open(newline="") as file:
        rows = list(csv.DictReader(file))
    ends = {(row["killed"], row["reason"], row["exit_code"]) for row in rows}
    assert ends == {("0", "Completed", "0"), ("2", "QuorumUnreachable", "3")}
    assert [row["killed"] + row["round"] for row in rows] == ["01", "02", "03", "21", "22"]
    assert {"figure.png", "report.html"} <= {file.name for file in folder.iterdir()}
