"""The template `statistics`: its results are exactly those of the pooled data."""

import json

import numpy as np
import pytest
from safetensors.numpy import load_file

from fedcore.tasks import Context

pytestmark = pytest.mark.long


def test_totals_and_results_are_those_of_pooled_data(run_template, load_template):
    run_dir = run_template("statistics")
    module = load_template("statistics")
    sites = [module.patients(Context(index=index, replicas=3, seed=0)) for index in range(3)]
    age, months, died = [np.concatenate(column) for column in zip(*sites, strict=True)]
    totals = load_file(run_dir / "model.safetensors")
    assert np.repeat(np.arange(121), totals["ages"]).tolist() == sorted(age)
    assert np.repeat(np.arange(61), totals["deaths"]).tolist() == sorted(months[died])
    assert np.repeat(np.arange(61), totals["observed"]).tolist() == sorted(months)

    results = json.loads((run_dir / "summary.json").read_text())["metrics"]
    assert results["patients"] == len(age)
    assert results["mean_age"] == age.mean()
    assert abs(results["sd_age"] - age.std(ddof=1)) < 1e-12
    assert results["median_age"] == np.median(age)
    survival = 1.0  # by the definition of Kaplan and Meier
    for month in range(13):
        survival *= 1 - (died & (months == month)).sum() / (months >= month).sum()
    assert abs(results["survival_12_months"] - survival) < 1e-12
    assert np.loadtxt(run_dir / "results/survival.csv", delimiter=",", skiprows=1)[12].tolist() == [
        12,
        results["survival_12_months"],
    ]
