"""A training that is interrupted at random steps gives the bytes of the undisturbed one.

tests/examples has the trainers.
"""

import pytest

from support.markers import long_except

pytest.importorskip("torch")

from tests.integrations.scripts.test_batches import LOADERS, LOOP, SCRIPT
from tests.reference.local_round.interrupted import (
    Faults,
    Killed,
    assert_edited_rate_applies,
    assert_same_bytes,
    draw_job,
    run_worker,
)

pytestmark = [pytest.mark.integration, pytest.mark.fresh_process]

SPEC = {"rounds": 2, "workers.replicas": 1, "workload.epochs": 3, "task.script.path": "train.py"}
_WHOLE_EPOCHS = """
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
for epoch in fedcore.epochs(6, model, optimizer, scheduler, loader):
    for batch in loader:
        step(batch)
    {sync}
    scheduler.step()
"""
_ONLY_SYNC = """
synced = fedcore.sync(model, optimizer, loader)
while not synced.is_over:
    for batch in fedcore.batches(loader):
        step(batch)
    synced = fedcore.sync(model, optimizer, loader)
"""
_TWO_PROCESSES = """
torch.distributed.init_process_group("gloo")
loader = DataLoader(rows, 1, sampler=DistributedSampler(rows))
model = torch.nn.parallel.DistributedDataParallel(model)
torch.manual_seed(torch.distributed.get_rank())
"""


@pytest.mark.parametrize("way", ["task", "script"])
@pytest.mark.parametrize("seed", long_except(range(20), [0]))
def test_a_random_job(tmp_path, way, seed):
    text, spec, fraction = draw_job(way, seed)
    assert_same_bytes(tmp_path, text, spec, seed, fraction)


@pytest.mark.parametrize("way", ["task", "script"])
def test_an_edited_rate_applies_after_a_restart(tmp_path, way):
    assert_edited_rate_applies(tmp_path, way, decays=True)


@pytest.mark.parametrize("loader", long_except(LOADERS, ["stream"]))
def test_each_kind_of_loader(tmp_path, loader):
    loop = LOOP.replace("*others", "samples=14")
    assert_same_bytes(
        tmp_path, SCRIPT.format(setup=f"loader = {LOADERS[loader]}", loop=loop), SPEC, 1
    )


class _KilledAtReports(Faults):
    """Saves at each report, and kills the worker at these, counted over all of its processes."""

    def __init__(self, *numbers):
        super().__init__()
        self._numbers = numbers
        self._reports = 0

    def at_report(self, activity):
        activity.checkpoint_requests += 1
        self._reports += 1
        if self._reports in self._numbers:
            raise Killed


_ONE_EPOCH = SPEC | {"rounds": 1, "workload.epochs": 1}
_STREAMS = {
    "generator": "(batch for batch in loader)",
    "two loaders": "(first + second for first, second in zip(loader, loader))",
    "noisy": "(batch + torch.rand(1) for batch in loader)",
    "dataset": "DataLoader(Stream(), 2)",
}
_STREAM_LOOP = """
for epoch in fedcore.epochs(6, model, optimizer, loader):
    for batch in fedcore.batches({}):
        step(batch)
    note("last", batch.tolist())
"""


def _count_steps(folder):
    return len((folder / "trained").read_text().splitlines())


@pytest.mark.parametrize("stream", _STREAMS.values(), ids=_STREAMS)
def test_batches_without_a_length_repeat_only_the_steps_since_a_checkpoint(tmp_path, stream):
    text = SCRIPT.format(setup="", loop=_STREAM_LOOP.format(stream))
    whole = run_worker(tmp_path / "whole", text, _ONE_EPOCH, Faults())
    disturbed = run_worker(tmp_path / "disturbed", text, _ONE_EPOCH, _KilledAtReports(3, 5, 7))
    assert _count_steps(tmp_path / "disturbed") == 7 + 3
    assert disturbed.model == whole.model


def test_a_stream_is_not_resumed_after_its_last_batch(tmp_path):
    text = SCRIPT.format(setup="", loop=_STREAM_LOOP.format("iter(list(loader))"))
    run_worker(tmp_path / "job", text, _ONE_EPOCH, _KilledAtReports(8))
    assert _count_steps(tmp_path / "job") == 7 + 1


def test_a_checkpoint_in_a_stream_is_given_up_if_the_script_cannot_go_on_from_it(tmp_path):
    text = SCRIPT.format(setup="", loop=_STREAM_LOOP.format(_STREAMS["generator"]))
    run_worker(tmp_path / "job", text, _ONE_EPOCH, _KilledAtReports(3, 4, 5))
    assert _count_steps(tmp_path / "job") == 5 + 7


@pytest.mark.long
def test_processes_with_streams_of_different_lengths_do_not_wait_for_each_other(tmp_path):
    loop = """
for epoch in fedcore.epochs(6, model, optimizer, loader):
    with model.join():
        for batch in fedcore.batches(itertools.islice(loader, 2 + torch.distributed.get_rank())):
            step(batch)
"""
    text = SCRIPT.format(setup=_TWO_PROCESSES, loop=loop)
    spec = _ONE_EPOCH | {"task.script.processes": 2}
    run_worker(tmp_path / "job", text, spec, Faults(), in_processes=True)
    assert _count_steps(tmp_path / "job") == 2 + 3


def test_a_script_without_batches_goes_on_after_its_last_whole_epoch(tmp_path):
    text = SCRIPT.format(setup="", loop=_WHOLE_EPOCHS.format(sync=""))
    assert_same_bytes(tmp_path, text, SPEC | {"workload.epochs": 6, "rounds": 1}, 3)


def test_the_code_after_a_sync_runs_before_the_checkpoint(tmp_path):
    text = SCRIPT.format(setup="", loop=_WHOLE_EPOCHS.format(sync="fedcore.sync(model)"))
    assert_same_bytes(tmp_path, text, SPEC | {"workload.epochs": 6, "rounds": 1}, 3)


def test_a_script_that_only_calls_sync(tmp_path):
    assert_same_bytes(tmp_path, SCRIPT.format(setup="", loop=_ONLY_SYNC), SPEC, 1)


@pytest.mark.long
def test_two_processes(tmp_path):
    text = SCRIPT.format(setup=_TWO_PROCESSES, loop=LOOP)
    spec = SPEC | {"rounds": 1, "task.script.processes": 2}
    assert_same_bytes(tmp_path, text, spec, 1, in_processes=True)


_TEACHER = """
import copy
for epoch in fedcore.epochs(6, model, optimizer, loader):
    teacher = copy.deepcopy(model).eval().requires_grad_(False)
    for batch in fedcore.batches(loader):
        step(batch + teacher(batch[:, None])[:, 0])
"""
_UNSEEN_STATE = {
    "an optimizer that is new in each epoch": """
for epoch in fedcore.epochs(6, model, loader):
    optimizer = torch.optim.Adam(model.parameters())
    for batch in fedcore.batches(loader):
        step(batch)
""",
    "arrays that only sync gets": """
import numpy as np
synced = fedcore.sync({"w": np.zeros(1)}, samples=14)
while not synced.is_over:
    weights = synced.model
    for batch in fedcore.batches(range(7)):
        weights = {"w": 0.9 * weights["w"] + batch}
    synced = fedcore.sync(weights)
""",
}


class _KilledInSecondEpoch(Faults):
    def at_report(self, activity):
        activity.checkpoint_requests += 1
        if activity.round == 1 and activity.done > 0.5 and not activity.resumed.done:
            raise Killed


def test_the_top_of_an_epoch_sees_the_model_with_which_the_round_began(tmp_path):
    text = SCRIPT.format(setup="", loop=_TEACHER)
    assert_same_bytes(tmp_path, text, SPEC | {"workload.epochs": 1, "rounds": 3}, 1)


@pytest.mark.parametrize("loop", _UNSEEN_STATE.values(), ids=_UNSEEN_STATE)
def test_a_script_whose_state_is_out_of_sight_is_saved_only_between_epochs(tmp_path, loop):
    text = SCRIPT.format(setup="", loop=loop)
    whole = run_worker(tmp_path / "whole", text, SPEC, Faults())
    disturbed = run_worker(tmp_path / "disturbed", text, SPEC, _KilledInSecondEpoch())
    assert disturbed.resumed_at == [pytest.approx(1 / 3)]
    assert disturbed.model == whole.model
