"""What a resumed epoch feeds to the model or reports to the job is restored, or warned of."""

import random

import pytest

from fedcore.integrations.scripts.script_side.loaders import loader_objects
from fedcore.protocol.caveats import CaveatKind
from support.tiers import slow_except
from tests.integrations.scripts.test_batches import (
    SCRIPT,
    Worker,
    assert_same_rows_despite_faults,
    run,
)
from tests.reference.scripts.threads import script_threads

pytestmark = [pytest.mark.torch, pytest.mark.fresh_process]

_SAMPLER = """
import numpy as np
elsewhere = np.random.default_rng(5)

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
}
_OUT_OF_REACH = {
    "generator elsewhere": ("elsewhere.permutation(14).tolist()", _BY_SAMPLER),
    "counter": ("random.Random(self.passes).sample(range(14), 14)", _BY_BATCHES),
    "shuffled in place": ("random.shuffle(self.rows) or self.rows", _BY_SAMPLER),
    "same last batch": (
        "[(row + self.passes) % 12 for row in range(14)][:2] + [0] * 12",
        _BY_SAMPLER,
    ),
    "stream": ("elsewhere.permutation(14).tolist()", _AS_STREAM),
}


@pytest.mark.parametrize("kind", slow_except(_RESTORED, ["class attribute", "Python", "global"]))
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
def test_an_order_that_cannot_be_restored_is_warned_of(tmp_path, order, loader):
    setup = _SAMPLER.format(order=order, loader=loader)
    worker = run(tmp_path, setup, restarts={4})
    assert worker.task.caveats.kinds == (CaveatKind.OTHER_ROWS,)


def test_a_stream_of_plain_numbers_that_differs_is_warned_of(tmp_path):
    loop = """
elsewhere = random.Random(5)
for epoch in fedcore.epochs(100, model, optimizer, samples=7):
    for row in fedcore.batches(elsewhere.random() for _ in range(7)):
        step(torch.tensor([row]))
"""
    worker = run(tmp_path, loop=loop, restarts={4})
    assert worker.task.caveats.kinds == (CaveatKind.OTHER_ROWS,)


def test_random_transforms_are_no_other_rows(tmp_path):
    setup = "Rows.__getitem__ = lambda _, row: row + torch.rand(())"
    assert not run(tmp_path, setup, restarts={2, 4}).task.caveats.kinds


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
    """Return the warnings, and the result of the round that ends the epoch with the restart."""
    loop = _LOGGING.format(samples=samples, before=before, within=within, after=after)
    with script_threads(SCRIPT.format(setup="", loop=loop), folder):
        worker = Worker(folder)
        for _ in range(restart_before - 1):
            worker.train()
        worker.restart()
        trained = worker.train()
    return set(worker.task.caveats.kinds) - {CaveatKind.STREAM_WEIGHT}, trained


def test_a_sum_over_a_resumed_epoch_is_warned_of(tmp_path):
    warnings, _ = _resume_and_log(tmp_path, 3, after="fedcore.log(loss=total)")
    assert warnings == {CaveatKind.PARTIAL_SUMS}


def test_metrics_of_single_batches_need_no_warning(tmp_path):
    warnings, trained = _resume_and_log(tmp_path, 3, within="fedcore.log(loss=len(batch))")
    assert (warnings, trained.loss) == (set(), 2)


def test_the_top_of_a_resumed_epoch_is_not_logged_twice(tmp_path):
    _, trained = _resume_and_log(tmp_path, 3, before="fedcore.log(loss=epoch)")
    assert trained.loss == 1


def test_samples_that_a_resumed_epoch_has_counted_do_not_change_the_weight(tmp_path):
    warnings, trained = _resume_and_log(tmp_path, 5, after="fedcore.log(samples=total)")
    assert (warnings, trained.samples) == (set(), 14)


def test_samples_that_were_first_counted_in_a_resumed_epoch_are_warned_of(tmp_path):
    warnings, _ = _resume_and_log(tmp_path, 3, samples="", after="fedcore.log(samples=total)")
    assert warnings == {CaveatKind.PARTIAL_SUMS}
