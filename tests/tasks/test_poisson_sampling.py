import numpy as np
import pytest
from scipy import stats

from fedcore.tasks import poisson_sampling
from fedcore.tasks.poisson_sampling import poisson_sample


def starting_with(leading, rest):
    """Return a source whose first gaps all have these leading bits."""
    first = [True]
    return lambda count: (
        np.full(count // 8, leading << 11, "<u8").tobytes()
        if first and first.pop()
        else rest(count)
    )


@pytest.mark.integration
@pytest.mark.parametrize("rate", [0.2, 0.7])
def test_each_subset_has_the_probability_of_independent_draws(rate):
    source = np.random.default_rng(0).bytes
    counts = np.bincount(
        [(1 << poisson_sample(4, rate, source)).sum() for _ in range(4000)], minlength=16
    )
    sizes = np.array([subset.bit_count() for subset in range(16)])
    assert stats.chisquare(counts, 4000 * rate**sizes * (1 - rate) ** (4 - sizes)).pvalue > 0.001


def test_the_work_does_not_grow_with_the_dataset():
    drawn = poisson_sample(10**12, 1e-9, np.random.default_rng(0).bytes)
    assert stats.binomtest(len(drawn), 10**12, 1e-9).pvalue > 0.001
    assert stats.kstest(drawn / 10**12, "uniform").pvalue > 0.001


def test_floating_point_and_exact_arithmetic_agree():
    source = np.random.default_rng(0).bytes
    block = source(8 * 100)
    exact = [
        poisson_sampling._settle_gap(int(word) >> 11, 0.001, 2000, source)
        for word in np.frombuffer(block, "<u8")
    ]
    assert poisson_sampling._draw_gaps(100, 0.001, 2000, lambda _count: block).tolist() == exact


def test_further_bits_decide_a_gap_between_two_integers():
    # The gap is 0 if U > 1 - rate, which holds in the upper quarter of the last interval of 53
    # bits.
    gaps = poisson_sampling._draw_gaps(
        200, 2.0**-55, 1, starting_with(2**53 - 1, np.random.default_rng(0).bytes)
    )
    assert stats.binomtest(int((gaps == 0).sum()), 200, 1 / 4).pvalue > 0.001


def test_gaps_go_beyond_what_53_bits_can_express():
    gaps = poisson_sampling._draw_gaps(
        100, 0.5, 1000, starting_with(0, np.random.default_rng(0).bytes)
    )
    assert gaps.min() == 53 < gaps.max() < 80
