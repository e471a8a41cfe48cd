"""Batches and noise of DP-SGD. They have no seed, so each bound is missed by chance less than once in a billion runs."""

from dataclasses import replace

import numpy as np
import pytest
from scipy import stats

from fedcore.tasks import Context, PrivateSteps, Work
from fedcore.tasks.errors import NotPrivateError
from fedcore.tasks.mnist import numpy_task

STEPS = PrivateSteps(samples=100, batch_size=10, sampling_rate=0.1, steps=10_000, clip=2.0, noise_multiplier=1.5)


def test_each_record_is_drawn_by_itself_and_only_for_the_booked_steps():
    steps = replace(STEPS)
    batches = list(steps)
    with pytest.raises(NotPrivateError, match="iterate over it once"):
        list(steps)
    sizes = [len(batch) for batch in batches]
    assert (np.mean(sizes), np.var(sizes)) == (pytest.approx(10, abs=0.2), pytest.approx(9, abs=1))
    assert np.bincount(np.concatenate(batches)) == pytest.approx(np.full(100, 1000), abs=220)


def test_the_noise_is_normal_and_as_large_as_booked():
    assert stats.kstest(STEPS.noisy_mean(np.full(200_000, 50.0)), stats.norm(5, 0.3).cdf).pvalue > 1e-10


def test_long_gradients_are_shortened_and_broken_ones_dropped():
    assert STEPS.clip_factors(np.array([0, 1, 8, np.inf, np.nan])).tolist() == [1, 1, 0.25, 0, 0]


def test_one_image_moves_the_perceptron_by_the_clip():
    task = numpy_task(Context(0, 1, 0, {"images": "1", "learningRate": "1"}, private=True))
    base = task.initial_weights(0)
    trained = task.train(base, Work(1, 0, 1, private=PrivateSteps(1, 1, 1.0, 1, 0.25, 0.0)))
    assert np.sqrt(sum(np.square(trained.weights[name] - base[name]).sum() for name in base)) == pytest.approx(0.25, rel=1e-4)
