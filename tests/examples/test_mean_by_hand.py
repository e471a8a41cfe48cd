"""Templates whose model is the mean that one gets by hand."""

import numpy as np
import pytest
from safetensors.numpy import load_file

# What the packages warn about is their own business.
pytestmark = [pytest.mark.examples, pytest.mark.filterwarnings("default")]


def check(run_dir, expected):
    model = load_file(run_dir / "model.safetensors")
    assert model.keys() == expected.keys()
    for name, value in expected.items():
        np.testing.assert_allclose(model[name], value, atol=1e-5, err_msg=name)


def test_a_task_written_out_in_full(run_template, load_template, train_by_hand):
    weights, sites = train_by_hand(load_template("numpy"))
    check(run_template("numpy"), weights)
    assert max(site.evaluate(weights).metrics["loss"] for site in sites) < 0.02


def test_with_personal_layers_each_site_does_better_than_with_a_shared_model(
    run_template, load_template, train_by_hand, monkeypatch
):
    module = load_template("personal-layers")
    weights, sites = train_by_hand(module)
    assert all(name.startswith("body.") for name in weights)
    check(run_template("personal-layers"), weights)

    torch_task = module.TorchTask
    monkeypatch.setattr(
        module, "TorchTask", lambda **options: torch_task(**{**options, "share": "all"})
    )
    shared, others = train_by_hand(module)
    for site, other in zip(sites, others, strict=True):
        assert site.evaluate(weights).metrics["loss"] < other.evaluate(shared).metrics["loss"] / 2
