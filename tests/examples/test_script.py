"""The template `script`: its model is the mean that one gets by hand, and its metrics are those of
that model.
"""

import json
import runpy
import sys

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import fedcore
from fedcore._util.process.landlock import landlock_version
from support.delivered import assert_reported
from tests.examples.conftest import TEMPLATES

pytestmark = pytest.mark.examples


@pytest.fixture
def set_up(tmp_path, monkeypatch):
    """Run the script in this process without training, and return its variables, and as ``random``
    the generator's state at its loop.
    """
    monkeypatch.chdir(tmp_path)
    states = []
    monkeypatch.setattr(
        fedcore, "epochs", lambda *_, **__: states.append(torch.get_rng_state()) or ()
    )

    def run(site):
        monkeypatch.setattr(sys, "argv", ["train.py", f"--site={site}"])
        return runpy.run_path(str(TEMPLATES["script"] / "train.py")) | {"random": states.pop()}

    return run


def mean_by_hand(set_up):
    """Return the weights after 10 rounds. Each site keeps its optimizer and its random numbers."""
    sites = [set_up(index) for index in range(3)]
    weights = sites[0]["model"].state_dict()
    for _ in range(10):
        for site in sites:
            site["model"].load_state_dict(weights)
        for site in sites:
            torch.set_rng_state(site["random"])
            for inputs, targets in site["train"]:
                site["optimizer"].zero_grad()
                torch.nn.functional.cross_entropy(site["model"](inputs), targets).backward()
                site["optimizer"].step()
            site["random"] = torch.get_rng_state()
        weights = {
            name: sum(site["model"].state_dict()[name].double() for site in sites) / 3
            for name in weights
        }
    return weights


def test_it_trains_the_mean_and_reports_the_metrics_of_that_model(run_template, set_up, tmp_path):
    run_dir = run_template("script", "--no-report")
    delivered = load_file(run_dir / "model.safetensors")
    torch.testing.assert_close(
        delivered, mean_by_hand(set_up), rtol=0, atol=1e-5, check_dtype=False
    )

    results = []
    for index in range(3):
        torch.testing.assert_close(
            dict(torch.load(tmp_path / f"project/model-{index}.pt")), delivered, rtol=0, atol=0
        )
        site = set_up(index)
        site["model"].load_state_dict(delivered)
        results.append(site["evaluate"]())
    assert_reported(
        run_dir,
        {name: np.mean([result[name] for result in results]) for name in ("loss", "accuracy")},
    )
    assert min(result["accuracy"] for result in results) > 0.9


@pytest.mark.skipif(not landlock_version(), reason="needs Landlock")
def test_each_baseline_is_the_script_alone_and_the_saved_models_stay(
    run_template, tmp_path, monkeypatch
):
    run_dir = run_template("script", "--no-report", "--set", "spec.evaluation.baselines=true")
    monkeypatch.chdir(tmp_path)
    for index in range(3):
        saved = dict(torch.load(tmp_path / f"project/model-{index}.pt"))
        torch.testing.assert_close(saved, load_file(run_dir / "model.safetensors"), rtol=0, atol=0)
        monkeypatch.setattr(sys, "argv", ["train.py", f"--site={index}"])
        alone = runpy.run_path(str(TEMPLATES["script"] / "train.py"))["evaluate"]()
        _, baseline = json.loads((run_dir / f"state/worker-{index}/comparison.json").read_text())[
            "scores"
        ]
        print(f"site {index}: baseline {baseline['metrics']}, script alone {alone}")
        assert {"samples": baseline["samples"], **baseline["metrics"]} == pytest.approx(
            alone, rel=1e-6
        )
