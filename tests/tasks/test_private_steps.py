"""Batches, clipping and noise of DP-SGD in numpy."""

from dataclasses import replace

import numpy as np
import pytest

from fedcore.privacy.noise import add_noise
from fedcore.tasks import Context, PrivateSteps, Work
from fedcore.tasks.errors import NotPrivateError
from fedcore.tasks.mnist import numpy_task
from support.noise import RecordedNoise

STEPS = PrivateSteps(
    samples=100,
    batch_size=10,
    sampling_rate=0.1,
    steps=10_000,
    clip=2.0,
    noise_multiplier=1.5,
    mechanism=add_noise,
)


def full_batch(samples, **changes):
    """Return steps whose first batch, with all records, has been drawn."""
    steps = replace(STEPS, samples=samples, sampling_rate=1.0, **changes)
    next(iter(steps))
    return steps


@pytest.mark.integration
def test_each_record_is_drawn_by_itself_and_only_for_the_charged_steps():
    """It uses the operating system's randomness.

    Each bound is missed by chance less than once in a billion runs.
    """
    steps = replace(STEPS)
    batches = list(steps)
    with pytest.raises(NotPrivateError, match="iterate over it once"):
        list(steps)
    sizes = [len(batch) for batch in batches]
    assert (np.mean(sizes), np.var(sizes)) == (pytest.approx(10, abs=0.2), pytest.approx(9, abs=1))
    assert np.bincount(np.concatenate(batches)) == pytest.approx(np.full(100, 1000), abs=220)


def test_a_patient_is_drawn_with_all_rows_or_none():
    patients = np.array([0, 1, 2, 1, 1, 2])
    steps = replace(
        STEPS, samples=6, steps=4000, patients=patients, source=np.random.default_rng(0).bytes
    )
    drawn = np.array([np.bincount(patients[batch], minlength=3) for batch in steps])
    assert ((drawn == 0) | (drawn == [1, 3, 2])).all()
    assert (drawn > 0).mean(0) == pytest.approx([0.1] * 3, abs=0.02)


def test_a_patient_with_300_rows_moves_the_sum_by_the_clip():
    steps = full_batch(301, patients=np.array([0] * 300 + [1]))
    assert steps.clipped_sum(np.array([[50.0, 0]] * 300 + [[0, 0.5]])) == pytest.approx([2, 0.5])


@pytest.mark.integration
@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64])
def test_noisy_sums_lie_on_the_lattice_and_have_the_noise_that_is_charged(dtype):
    def step(multiplier):
        noise = RecordedNoise()
        steps = full_batch(3, noise_multiplier=multiplier, mechanism=noise)
        gradients = np.random.default_rng(1).standard_normal((3, 400_000)).astype(dtype)
        mean = steps.noisy_mean(
            steps.clipped_sum({"first": gradients[:, :7], "second": gradients[:, 7:]})
        )
        assert np.array_equal(
            np.concatenate([mean["first"], mean["second"]]), noise.result[:-1] / 10
        )
        return noise

    step(1.5).check(1.5)
    assert step(1.5 * 0.98).p_value(1.5) < 1e-6


def test_long_gradients_are_shortened_and_broken_ones_dropped():
    assert full_batch(5).clip_factors(np.array([0, 1, 8, np.inf, np.nan])).tolist() == [
        1,
        1,
        0.25,
        0,
        0,
    ]
    # The first square overflows in float16.
    gradients = np.array([[60_000, 0], [np.nan, 1], [1, np.inf]], np.float16)
    assert full_batch(3).clipped_sum(gradients) == pytest.approx([2, 0])


def test_an_empty_batch_sums_to_zero():
    assert (
        STEPS.clipped_sum(np.zeros((0, 2, 3), np.float32), np.zeros(0, np.int64)).tolist()
        == [[0] * 3] * 2
    )


@pytest.mark.parametrize(
    ("use", "said"),
    [
        (lambda steps: steps.clip_factors(np.ones(2, np.float32)), "float32 norms are too inexact"),
        (lambda steps: steps.clip_factors(np.ones(1)), "one gradient for each record"),
        (lambda steps: steps.noisy_mean(np.ones(2, np.float16)), "computed in float64"),
        (lambda steps: steps.noisy_mean(np.full(2, np.nan)), "a finite sum"),
        (
            lambda steps: [steps.noisy_mean(np.ones(2)) for _ in range(2)],
            "only one noisy sum per batch",
        ),
    ],
)
def test_a_step_that_the_accountant_does_not_cover_is_refused(use, said):
    with pytest.raises(NotPrivateError, match=said):
        use(full_batch(2))


def test_one_skipped_record_cannot_fail_a_round_but_many_do():
    def train(samples):
        steps = full_batch(samples, batch_size=samples, steps=1, mechanism=RecordedNoise())
        steps.noisy_mean(steps.clipped_sum(np.full((samples, 1), np.nan)))

    train(1)
    with pytest.raises(
        NotPrivateError, match="most records raise an error or have a non-finite gradient"
    ):
        train(20)


def test_one_image_moves_the_perceptron_by_the_clip():
    task = numpy_task(Context(0, 1, 0, {"images": "1", "learningRate": "1"}, private=True))
    base = task.initial_weights(0)
    trained = task.train(
        base, Work(1, 0, 1, private=PrivateSteps(1, 1, 1.0, 1, 0.25, 0.0, add_noise))
    )
    assert np.sqrt(
        sum(np.square(trained.weights[name] - base[name]).sum() for name in base)
    ) == pytest.approx(0.25, rel=1e-4)
