"""The template `median` ignores a client that ruins the mean."""

import numpy as np

from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

MODULE = "fedcore.cli.templates.median.task"
JOB = {
    "rounds": 5,
    "task.entrypoint": f"{MODULE}:Linear",
    "workload.policy": "fixed",
    "workload.epochs": 5,
    "workers.replicas": 5,
}


def test_the_median_finds_the_coefficients_and_the_mean_does_not(tmp_path_factory):
    def error(options):
        record = run_job(Scenario(0, JOB | options, Faults()), tmp_path_factory.mktemp("job"))
        return np.abs(record.model["w"] - [1, -2, 3]).max()

    assert error({"strategy.entrypoint": f"{MODULE}:Median"}) < 0.05
    assert error({}) > 100
