"""The template `tables`: the sites' rows fit together, and the model is that of the pooled rows."""

import numpy as np
import pytest
from safetensors.numpy import load_file

from fedcore.strategy import StrategyError, run_in_process
from fedcore.tasks import Context


@pytest.mark.slow
def test_rows_mean_the_same_at_all_sites_and_the_model_is_that_of_the_pooled_rows(run_template, load_template):
    model = load_file(run_template("tables") / "model.safetensors")["coefficients"]
    module = load_template("tables")
    sites = [module.task(Context(index=index, replicas=3, seed=0)) for index in range(3)]
    first_rows = [
        [1, (47 - 60) / 15, 36.4 - 37, 0, 0, 0],  # 47,36.4,never,5,yes
        [1, (59 - 60) / 15, (99.1 - 32) / 1.8 - 37, 0, 0, 0],  # 0,0,712,99.1: no days
        [1, 0, 37.5 - 37, (4 - 5) / 3, 1, 0],  # 60,früher,4,"37,5",nein
    ]
    np.testing.assert_allclose([site.x[0] for site in sites], first_rows, atol=1e-12)
    assert [site.y[0] for site in sites] == [1, 0, 0]

    x, y = np.concatenate([site.x for site in sites]), np.concatenate([site.y for site in sites])
    slope = x.T @ (y - 1 / (1 + np.exp(-x @ model)))  # of the likelihood: zero at its maximum alone, as it is concave
    assert abs(slope).max() < 1e-9


def test_a_fit_that_has_not_converged_is_no_result(load_template):
    module = load_template("tables")
    with pytest.raises(StrategyError, match="did not converge"):
        run_in_process(module.Newton, [module.task(Context(index=index, replicas=3, seed=0)) for index in range(3)], rounds=2)
