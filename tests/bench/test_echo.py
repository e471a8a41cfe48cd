"""The check that a timed job has really averaged its workers."""

import numpy as np
import pytest

from bench.harness.echo import STEP, random_model, require_mean

MEGABYTES = 0.01


def average(indexes, rounds):
    model = random_model(MEGABYTES)
    for _ in range(rounds):
        for name, tensor in model.items():
            model[name] = np.mean([tensor + STEP * (index + 1) for index in indexes], axis=0)
    return model


def test_accepts_a_mean_in_float32():
    require_mean(average(range(8), 100), MEGABYTES, workers=8, rounds=100)


@pytest.mark.parametrize(
    ("indexes", "rounds"),
    [
        pytest.param([0, 1, 2, 4, 5, 6, 7], 100, id="a worker is missing"),
        pytest.param([3], 100, id="only one worker counts"),
        pytest.param(range(8), 99, id="a round is missing"),
    ],
)
def test_rejects_any_other_model(indexes, rounds):
    with pytest.raises(SystemExit):
        require_mean(average(indexes, rounds), MEGABYTES, workers=8, rounds=100)
