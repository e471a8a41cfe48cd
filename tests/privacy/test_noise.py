import math
import threading

import numpy as np
import pytest
from scipy import stats

from fedcore.privacy import noise
from fedcore.privacy.noise import (
    GaussianMechanism,
    add_noise,
    lattice_spacing,
    rounded_gaussian,
    sensitivity,
)


def seeded(seed=0):
    return np.random.default_rng(seed).bytes


def starting_with(u_bits, v_bits, seed=0):
    """Return a source whose first block of candidates all have these leading bits."""
    rest, first = seeded(seed), [True]
    return lambda count: (
        np.repeat([u_bits, v_bits << 11], count // 16).astype("<i8").tobytes()
        if first and first.pop()
        else rest(count)
    )


@pytest.mark.parametrize("scale", [0.7, 3.0])
def test_each_integer_has_the_probability_of_its_interval(scale):
    limit = int(3.5 * scale)
    counts = np.bincount(rounded_gaussian(scale, 400_000, seeded()).clip(-limit, limit) + limit)

    def p_value(deviation):
        edges = stats.norm.cdf([-np.inf, *np.arange(-limit + 0.5, limit), np.inf], scale=deviation)
        return stats.chisquare(counts, np.diff(edges) * counts.sum()).pvalue

    assert p_value(scale) > 0.001
    assert p_value(scale / 0.98) < 1e-9


def test_floating_point_and_exact_arithmetic_agree_on_every_candidate():
    block = seeded()(16 * 308)
    words = np.frombuffer(block, "<i8").reshape(2, -1)
    exact = [
        noise._resolve(int(u) & (2**53 - 1), int(v) >> 11, 2.0**25, seeded()) for u, v in words.T
    ]
    assert (
        rounded_gaussian(2.0**25, 200, lambda _count: block).tolist()
        == [one for one in exact if one is not None][:200]
    )


def test_further_bits_decide_a_candidate_between_two_integers():
    # z = 0.875 * 0.25 / 0.5, so 8 z is 3.5 before the undrawn bits. Those of v move it up four
    # times as fast as those of u move it down.
    samples = rounded_gaussian(8.0, 400, starting_with(2**52, 2**50))
    assert set(samples) == {3, 4}
    assert stats.binomtest(int((samples == 3).sum()), 400, 1 / 8).pvalue > 0.001


def test_the_tails_go_beyond_what_53_bits_can_express():
    # Z is at least 10.5, and rejected above about 12.1.
    samples = rounded_gaussian(1000.0, 200, starting_with(0, 6))
    assert (samples > 10_500).sum() > 3


@pytest.mark.parametrize(("clip", "size"), [(1.0, 1), (0.3, 1000), (1e-9, 7), (1e9, 100_000)])
def test_the_sensitivity_covers_the_worst_rounding(clip, size):
    spacing = lattice_spacing(clip, size)
    before = np.full(size, 0.4999 * spacing)
    term = np.full(size, (math.floor(clip / math.sqrt(size) / spacing - 0.001) + 0.001) * spacing)
    moved = np.linalg.norm(add_noise(before + term, clip, 0.0) - add_noise(before, clip, 0.0))
    assert np.linalg.norm(term) <= clip <= moved <= sensitivity(clip, size) <= 1.0015 * clip


def test_nothing_below_the_spacing_reaches_the_result_not_even_the_sign_of_zero():
    tiny = np.full((50, 2), 0.4 * lattice_spacing(1.0, 100))
    for multiplier in (0.0, 1.0):
        assert (
            add_noise(tiny, 1.0, multiplier, source=seeded()).tobytes()
            == add_noise(-tiny, 1.0, multiplier, source=seeded()).tobytes()
        )


def test_a_part_of_a_sum_gets_the_lattice_and_the_noise_of_the_whole():
    spacing = lattice_spacing(2.0, 10**6)
    expected = rounded_gaussian(1.5 * sensitivity(2.0, 10**6) / spacing, 10, seeded()) * spacing
    assert np.array_equal(add_noise(np.zeros(10), 2.0, 1.5, size=10**6, source=seeded()), expected)


def test_the_default_source_does_not_repeat():
    assert not np.array_equal(add_noise(np.zeros(10), 1.0, 1.0), add_noise(np.zeros(10), 1.0, 1.0))


@pytest.mark.parametrize("total", [np.zeros(2, np.float32), np.array([0.0, np.nan]), np.zeros(3)])
def test_a_sum_that_the_sensitivity_does_not_cover_is_refused(total):
    with pytest.raises(ValueError, match="at most 2 finite float64 values"):
        add_noise(total, 1.0, 1.0, size=2)


def test_noise_that_was_drawn_ahead_is_that_of_add_noise_and_serves_once():
    total = np.linspace(-1, 1, 70_000)
    mechanism = GaussianMechanism(seeded())
    mechanism.prepare(total.size, 2.0, 1.5)
    source = seeded()
    for _ in range(2):
        assert np.array_equal(mechanism(total, 2.0, 1.5), add_noise(total, 2.0, 1.5, source=source))


@pytest.mark.parametrize("prepared", [(99, 1.0, 1.0), (100, 2.0, 1.0), (100, 1.0, 0.5)])
def test_noise_that_was_drawn_for_another_sum_is_not_used(prepared):
    def source(count):
        # The other thread gets other bytes.
        return np.random.default_rng(threading.get_ident()).bytes(count)

    mechanism = GaussianMechanism(source)
    mechanism.prepare(*prepared)
    total = np.zeros(100)
    assert np.array_equal(mechanism(total, 1.0, 1.0), add_noise(total, 1.0, 1.0, source=source))
