"""What a resumed epoch feeds to the model or reports to the job is restored, or it is stopped."""

import random

import pytest

from fedcore.integrations.scripts.script_side.loaders import loader_objects
from fedcore.tasks.errors import TaskRefusedError
from support.markers import long_except
from tests.integrations.scripts.test_batches import (
    ROUNDS,
    SCRIPT,
    STEPS,
    Worker,
    assert_same_rows_despite_faults,
    run,
)
from tests.reference.scripts.threads import script_threads

pytestmark = [pytest.mark.integration, pytest.mark.fresh_process]

_SAMPLER = """
import numpy as np
random.seed(5)
elsewhere = np.random.default_rng(5)
endless = (number for number in range(999))

class Own:
    in_class = np.random.default_rng(5)

    def __init__(self):
        self.numpy, self.python = np.random.RandomState(5), random.Random(5)
        self.torch = torch.Generator().manual_seed(5)
        self.rows, self.passes = list(range(14)), 0

    def __len__(self):
        return 14

    def __iter__(self):
        self.passes += 1
        return iter({order})

class OwnBatches(Own):
    def __len__(self):
        return 7

    def __iter__(self):
        return iter(np.reshape(list(super().__iter__()), (7, 2)).tolist())

class OwnWithState(Own):
    def state_dict(self):
        return {{"passes": self.passes}}

    def load_state_dict(self, state):
        self.passes = state["passes"]

class OwnStream(Own, IterableDataset):
    pass

loader = DataLoader({loader})
"""
_BY_SAMPLER = "rows, 2, sampler=Own()"
_BY_BATCHES = "rows, batch_sampler=OwnBatches()"
_AS_STREAM = "OwnStream(), 2"
_RESTORED = {
    "class attribute": ("self.in_class.permutation(14).tolist()", _BY_SAMPLER),
    "NumPy": ("self.numpy.permutation(14).tolist()", _BY_BATCHES),
    "Python": ("self.python.sample(range(14), 14)", _AS_STREAM),
    "PyTorch": ("torch.randperm(14, generator=self.torch).tolist()", _BY_SAMPLER),
    "state": (
        "random.Random(self.passes).sample(range(14), 14)",
        "rows, 2, sampler=OwnWithState()",
    ),
    "global": ("torch.randperm(14).tolist()", _BY_BATCHES),
    "chained": (
        "self.python.sample(range(14), 14)",
        "torch.utils.data.ChainDataset([OwnStream()]), 2",
    ),
    "generator elsewhere": ("elsewhere.permutation(14).tolist()", _BY_SAMPLER),
    "counter": ("random.Random(self.passes).sample(range(14), 14)", _BY_BATCHES),
    "shuffled in place": ("random.shuffle(self.rows) or self.rows", _BY_SAMPLER),
    "stream": ("elsewhere.permutation(14).tolist()", _AS_STREAM),
}
_OUT_OF_REACH = {
    "same last batch": ("[next(endless) % 12] + [0] * 13", _BY_SAMPLER),
    "stream": ("[next(endless) for _ in range(14)]", _AS_STREAM),
}


@pytest.mark.parametrize("kind", long_except(_RESTORED, ["Python", "state", "shuffled in place"]))
def test_the_generator_of_a_sampler_or_dataset_is_restored(tmp_path, monkeypatch, kind):
    order, loader = _RESTORED[kind]
    setup = _SAMPLER.format(order=order, loader=loader)
    assert_same_rows_despite_faults(tmp_path, monkeypatch, setup)


def test_generators_are_found_inside_the_wrappers_of_pytorch():
    from torch.utils import data

    class Noisy(data.Dataset):
        def __init__(self):
            self.generator = random.Random(5)

        def __len__(self):
            return 2

    parts = [Noisy() for _ in range(4)]
    joined = data.Subset(data.ConcatDataset(parts[:2]), [0, 3])
    by_position = data.StackDataset(joined, parts[2])
    by_name = data.StackDataset(image=by_position, mask=parts[3])
    assert loader_objects(data.DataLoader(by_name)) == [part.generator for part in parts]


@pytest.mark.parametrize(("order", "loader"), _OUT_OF_REACH.values(), ids=_OUT_OF_REACH)
def test_an_order_that_cannot_be_restored_is_refused(tmp_path, order, loader):
    with pytest.raises(TaskRefusedError, match="another order"):
        run(tmp_path, _SAMPLER.format(order=order, loader=loader), restarts={4})


def test_a_stream_of_plain_numbers_that_differs_is_refused(tmp_path):
    loop = """
endless = (number for number in range(999))
for epoch in fedcore.epochs(100, model, optimizer, samples=7):
    for row in fedcore.batches(next(endless) / 99 for _ in range(7)):
        step(torch.tensor([row]))
"""
    with pytest.raises(TaskRefusedError, match="another order"):
        run(tmp_path, loop=loop, restarts={4})


@pytest.mark.parametrize(
    "setup",
    [
        "Rows.__getitem__ = lambda _, row: row + torch.rand(())",
        "loader = DataLoader(Stream(), 2, collate_fn=lambda x: torch.stack(x) + torch.rand(2))",
    ],
    ids=["dataset", "stream"],
)
def test_random_transforms_are_no_other_rows(tmp_path, setup):
    assert len(run(tmp_path, setup, restarts={2, 3}).accepted) == ROUNDS * STEPS


_LOGGING = """
for epoch in fedcore.epochs(100, model, optimizer, {samples}):
    {before}
    total = 0
    for batch in fedcore.batches(loader):
        step(batch)
        total += len(batch)
        {within}
    {after}
"""


def _resume_and_log(folder, restart_before, samples="samples=14", before="", within="", after=""):
    """Return the result of the round that ends the epoch with the restart."""
    loop = _LOGGING.format(samples=samples, before=before, within=within, after=after)
    with script_threads(SCRIPT.format(setup="", loop=loop), folder):
        worker = Worker(folder)
        for _ in range(restart_before - 1):
            worker.train()
        worker.restart()
        return worker.train()


def test_a_sum_over_a_resumed_epoch_has_all_its_batches(tmp_path):
    assert _resume_and_log(tmp_path, 3, after="fedcore.log(loss=total)").loss == 14


def test_metrics_of_single_batches_are_those_of_the_round(tmp_path):
    assert _resume_and_log(tmp_path, 3, within="fedcore.log(loss=len(batch))").loss == 2


def test_the_top_of_a_resumed_epoch_is_not_logged_twice(tmp_path):
    assert _resume_and_log(tmp_path, 3, before="fedcore.log(loss=epoch)").loss == 1


def test_samples_that_a_resumed_epoch_has_counted_are_its_whole_weight(tmp_path):
    assert _resume_and_log(tmp_path, 3, "", after="fedcore.log(samples=total)").samples == 14
