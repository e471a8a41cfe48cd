"""The sample counts of loaders.

The random scripts in tests/reference/scripts cover the usual samplers in a job.
"""

import random

import numpy as np
import pytest

from fedcore.integrations.scripts.script_side.loaders import (
    loader_samples,
    site_samples,
    unwrap_loaders,
)

torch = pytest.importorskip("torch")
data = torch.utils.data


class Stream(data.IterableDataset):
    def __iter__(self):
        return iter(range(5))


def distributed():
    return data.DataLoader(
        range(10), 2, sampler=data.DistributedSampler(range(10), num_replicas=2, rank=0)
    )


@pytest.mark.parametrize(
    ("loader", "options", "samples"),
    [
        pytest.param(data.DataLoader(range(10), 4), {"batches": 2}, 8, id="the first batches"),
        pytest.param(data.DataLoader(range(10), 4), {"batches": 3}, 10, id="a short last batch"),
        pytest.param(
            data.DataLoader(range(10), batch_sampler=[[0], [1, 2, 3]]),
            {},
            4,
            id="a list of batches",
        ),
        pytest.param(
            data.DataLoader(range(10), batch_sampler=[[0], [1, 2, 3]]),
            {"batches": 1},
            1,
            id="the first of a list of batches",
        ),
        pytest.param(distributed(), {}, 5, id="the shard of one rank"),
        pytest.param(data.DataLoader(Stream(), 2), {}, None, id="no length"),
    ],
)
def test_loader_samples(loader, options, samples):
    assert loader_samples(loader, **options) == samples


@pytest.mark.parametrize(
    "loader",
    [
        pytest.param(distributed(), id="a DistributedSampler"),
        pytest.param(data.DataLoader(range(10), sampler=range(0, 10, 2)), id="a custom sampler"),
        pytest.param(data.DataLoader(range(10), batch_sampler=[[0], [2, 4, 6, 8]]), id="batches"),
        pytest.param(data.DataLoader(range(10), sampler=range(6)), id="a padded shard"),
        pytest.param(data.DataLoader(range(10)), id="no shards"),
    ],
)
def test_two_processes_count_the_whole_site(loader):
    assert site_samples([loader], processes=2) == 10


class Prefetcher:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        return iter(self.loader)


def test_a_wrapped_loader_is_found_and_none_is_skipped():
    loader = data.DataLoader(range(10), 4)
    assert unwrap_loaders([None, Prefetcher(loader)]) == [loader]


@pytest.mark.parametrize(
    ("seed", "draw"),
    [
        pytest.param(random.seed, random.random, id="Python"),
        pytest.param(np.random.seed, np.random.rand, id="NumPy"),
        pytest.param(torch.manual_seed, lambda: torch.rand(()).item(), id="PyTorch"),
    ],
)
def test_counting_random_batches_leaves_the_global_generator_alone(seed, draw):
    class RandomBatches:
        def __len__(self):
            return 1

        def __iter__(self):
            draw()
            yield [0, 1]

    seed(0)
    expected = draw()
    seed(0)
    assert loader_samples(data.DataLoader(range(4), batch_sampler=RandomBatches())) == 2
    assert draw() == expected
