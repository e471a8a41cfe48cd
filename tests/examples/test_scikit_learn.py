"""The template `scikit-learn`: its scaler is that of the pooled data, and its classifier the mean
that one gets by hand.
"""

import copy

import numpy as np
import pytest
from safetensors.numpy import load_file

from fedcore.protocol.seeds import task_seed
from fedcore.tasks import Context, Work

pytestmark = pytest.mark.examples


def train_by_hand(module):
    """Return the model and the sites after five rounds, with the scaler of the pooled rows."""
    sites = [module.task(Context(index, 3, 0)) for index in range(3)]
    x = np.concatenate([site.x for site in sites])
    weights = sites[0].initial_weights(0) | {"mean": x.mean(0), "variance": x.var(0)}
    for number in range(1, 6):
        works = [Work(2, task_seed(0, index, number), number) for index in range(3)]
        updates = [
            site.train(copy.deepcopy(weights), work).weights
            for site, work in zip(sites, works, strict=True)
        ]
        weights = {
            name: np.average(
                [update[name] for update in updates], 0, [site.samples() for site in sites]
            )
            for name in weights
        }
    return weights, sites


def test_the_scaler_is_that_of_pooled_data(run_template, load_template):
    from sklearn.preprocessing import StandardScaler

    module = load_template("scikit-learn")
    expected, sites = train_by_hand(module)
    model = load_file(run_template("scikit-learn") / "model.safetensors")
    assert model.keys() == expected.keys()
    for name, value in expected.items():
        np.testing.assert_allclose(model[name], value, rtol=1e-9, err_msg=name)

    x, validation_x = (
        np.concatenate([getattr(site, name) for site in sites]) for name in ("x", "validation_x")
    )
    scaler, pooled = module.pipeline(model)[0], StandardScaler().fit(x)
    np.testing.assert_allclose(
        scaler.transform(validation_x), pooled.transform(validation_x), atol=1e-9
    )
    assert np.mean([site.evaluate(model).metrics["accuracy"] for site in sites]) > 0.95


def test_scalers_of_their_own_would_mislead_the_sites(load_template, monkeypatch):
    from sklearn.preprocessing import StandardScaler

    module = load_template("scikit-learn")
    read = module.data

    def scaled(context):
        x, y = read(context)
        return StandardScaler().fit_transform(x), y

    monkeypatch.setattr(module, "data", scaled)
    model, sites = train_by_hand(module)
    assert np.mean([site.evaluate(model).metrics["accuracy"] for site in sites]) < 0.85
