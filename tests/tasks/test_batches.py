import numpy as np
import pytest

from fedcore.tasks import Batches


@pytest.mark.parametrize(
    ("samples", "batch", "epochs", "sizes"),
    [
        pytest.param(100, 25, 1, [25] * 4, id="one epoch"),
        pytest.param(100, 25, 0.5, [25, 25], id="half an epoch"),
        pytest.param(100, 25, 0.51, [25, 25, 25], id="rounded up to whole batches"),
        pytest.param(100, 10, 0.1, [10], id="rounding error adds no batch"),
        pytest.param(100, 10, 0.7, [10] * 7, id="seven tenths of an epoch"),
        pytest.param(
            100, 30, 1.25, [30, 30, 30, 10, 30], id="smaller last batch, then the next epoch"
        ),
        pytest.param(100, 25, 0.01, [25], id="at least one batch"),
        pytest.param(61, 30, 1, [30, 31], id="single sample joins the batch before"),
        pytest.param(3, 1, 1, [1, 1, 1], id="batches of one"),
        pytest.param(1, 32, 2, [1, 1], id="a single sample"),
    ],
)
def test_batch_sizes(samples, batch, epochs, sizes):
    batches = Batches(samples, batch, epochs, seed=1)
    assert [len(indices) for indices in batches] == sizes
    assert len(batches) == len(sizes)


def test_each_epoch_has_every_sample_once_in_another_order():
    indices = np.concatenate(list(Batches(50, 8, 2, seed=3)))
    assert sorted(indices[:50]) == sorted(indices[50:]) == list(range(50))
    assert list(indices[:50]) != list(indices[50:])


def test_order_depends_on_the_seed():
    one, same, other = (np.concatenate(list(Batches(50, 8, 1, seed))) for seed in (3, 3, 4))
    assert list(one) == list(same) != list(other)


def test_fraction_is_the_beginning_of_the_epoch():
    whole, half = list(Batches(64, 8, 1, seed=5)), list(Batches(64, 8, 0.5, seed=5))
    assert all((a == b).all() for a, b in zip(half, whole[:4], strict=True))
