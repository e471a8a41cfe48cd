"""A worker's checkpoints and finished updates, and when a later process may use them."""

import errno
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from fedcore.client.activity import Activity
from fedcore.client.errors import WorkerExitError
from fedcore.client.lifecycle import LARGE_UPDATE_BYTES, Contribution
from fedcore.protocol.messages import Base, Order, OrderKind, UpdateReport, WorkOrder
from fedcore.worker.saved_work import checkpoint, store
from fedcore.worker.saved_work.store import WorkOnDisk

BASE = Base(id="model", version=1, href="", bytes=1)
WORK = WorkOrder(epochs=2, deadline_seconds=600)
ORDER = Order(kind=OrderKind.TRAIN, round=2, base=BASE, work=WORK, seed=7, counted=1)
OTHER_ORDERS = {
    "round": {"round": 3},
    "base": {"base": BASE.model_copy(update={"id": "other"})},
    "counted": {"counted": 0},
    "epochs": {"work": WORK.model_copy(update={"epochs": 1})},
    "seed": {"seed": 8},
    "rollback": {"rollbacks": 1},
}
STATE = {"step": np.array(3)}


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(checkpoint, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


def new_process(folder, identity="code", *, keeps_updates=True):
    return WorkOnDisk(folder, lambda: identity, keeps_updates=keeps_updates)


def train_until_stopped(folder):
    activity = Activity(2, done=0.5)
    with new_process(folder).checkpointing(ORDER, activity):
        activity.checkpoints.restore()
        activity.checkpoint_requests += 1
        return activity.checkpoints.offer(lambda: STATE)


def restore(folder, order=ORDER, identity="code"):
    activity = Activity(order.round)
    with new_process(folder, identity).checkpointing(order, activity):
        return activity.checkpoints.restore()


def update(seconds):
    return Contribution(UpdateReport(base="model", samples=1, seconds=seconds), memoryview(b"abc"))


def saving_times(folder, clock, seconds, *, saving_seconds=0, order=ORDER):
    """Train with a step each second, and return when checkpoints were begun."""
    times = []

    def get_state():
        times.append(clock.now)
        clock.now += saving_seconds
        return STATE

    work = new_process(folder)
    activity = Activity(2)
    with work.checkpointing(order, activity):
        while clock.now < seconds:
            clock.now += 1
            activity.checkpoints.offer(get_state)
    return times, work.has_rare_checkpoints


def test_a_checkpoint_is_due_every_five_minutes(tmp_path, clock):
    assert saving_times(tmp_path, clock, 1000) == ([300, 600, 900], False)


def test_a_short_round_writes_none(tmp_path, clock):
    assert saving_times(tmp_path, clock, 299) == ([], False)
    assert not list(tmp_path.iterdir())


def test_the_job_sets_the_interval(tmp_path, clock):
    order = ORDER.model_copy(update={"checkpoint_seconds": 40})
    assert saving_times(tmp_path, clock, 100, order=order) == ([40, 80], False)


def test_slow_saving_takes_three_percent_of_the_time(tmp_path, clock):
    assert saving_times(tmp_path, clock, 2500, saving_seconds=30) == ([300, 1330, 2360], True)


def test_the_cost_of_saving_is_remembered_between_rounds(tmp_path, clock):
    work = new_process(tmp_path)
    saved_in = []

    def get_state():
        saved_in.append(activity.round)
        clock.now += 100
        return STATE

    for number in range(1, 14):
        activity = Activity(number)
        with work.checkpointing(ORDER.model_copy(update={"round": number}), activity):
            for _ in range(600):
                clock.now += 1
                activity.checkpoints.offer(get_state)
    # Each checkpoint of 100 seconds has to be earned by 3,333 seconds of training.
    assert saved_in == [1, 7, 13]


def test_a_new_process_goes_on_with_another_planned_fraction(tmp_path):
    assert train_until_stopped(tmp_path)
    work = WORK.model_copy(update={"fraction": 0.7, "min_fraction": 0.1, "deadline_seconds": 1})
    assert restore(tmp_path, ORDER.model_copy(update={"work": work})) == STATE


@pytest.mark.parametrize("change", OTHER_ORDERS.values(), ids=OTHER_ORDERS)
def test_another_order_gets_neither_checkpoint_nor_update(tmp_path, change):
    other = ORDER.model_copy(update=change)
    new_process(tmp_path).keep(ORDER, update(60))
    train_until_stopped(tmp_path)
    assert new_process(tmp_path).recall(other) is None
    assert not restore(tmp_path, other)
    assert not list((tmp_path / ".fedcore").iterdir())


def test_other_code_or_data_gets_neither(tmp_path):
    new_process(tmp_path).keep(ORDER, update(60))
    train_until_stopped(tmp_path)
    assert new_process(tmp_path, "edited").recall(ORDER) is None
    assert not restore(tmp_path, identity="edited")


def test_only_the_loop_that_has_saved_gets_the_state(tmp_path):
    activity = Activity(2, checkpoint_requests=1)
    with new_process(tmp_path).checkpointing(ORDER, activity):
        activity.checkpoints.restore()
        activity.checkpoints.restore()
        activity.checkpoints.offer(lambda: STATE)
    with new_process(tmp_path).checkpointing(ORDER, activity):
        assert [activity.checkpoints.restore(), activity.checkpoints.restore()] == [{}, STATE]


@pytest.mark.parametrize("damage", [lambda data: data[:-1] + b"?", lambda data: data[:5]])
def test_damaged_files_cost_only_the_work(tmp_path, damage):
    new_process(tmp_path).keep(ORDER, update(60))
    train_until_stopped(tmp_path)
    for file in (tmp_path / ".fedcore").iterdir():
        file.write_bytes(damage(file.read_bytes()))
    assert new_process(tmp_path).recall(ORDER) is None
    assert not restore(tmp_path)


def test_a_full_disk_costs_only_the_work(tmp_path, monkeypatch):
    def fail(*_arguments):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(checkpoint, "write_arrays", fail)
    monkeypatch.setattr(store, "write_answer", fail)
    assert not train_until_stopped(tmp_path)
    new_process(tmp_path).keep(ORDER, update(60))


def test_a_checkpoint_leaves_room_for_the_client_state(tmp_path, monkeypatch):
    free = iter([100, 40])
    monkeypatch.setattr(checkpoint.TrainingCheckpoint, "_free_bytes", lambda _self: next(free))
    assert not train_until_stopped(tmp_path)
    assert not restore(tmp_path)


def test_a_checkpoint_from_which_the_task_fails_twice_is_given_up(tmp_path):
    train_until_stopped(tmp_path)
    for _ in range(2):
        assert restore(tmp_path) == STATE
        with (
            pytest.raises(WorkerExitError),
            new_process(tmp_path).checkpointing(ORDER, Activity(2)),
        ):
            raise WorkerExitError.invalid("the task has failed")
    assert not restore(tmp_path)


@pytest.mark.parametrize(
    ("seconds", "keeps_updates", "is_kept"),
    [(60, True, True), (1, True, False), (60, False, False)],
)
def test_a_finished_update_replaces_the_checkpoint(tmp_path, seconds, keeps_updates, is_kept):
    train_until_stopped(tmp_path)
    new_process(tmp_path, keeps_updates=keeps_updates).keep(ORDER, update(seconds))
    assert new_process(tmp_path).recall(ORDER) == (update(seconds) if is_kept else None)
    assert not restore(tmp_path)


def large_update():
    return replace(update(1), weights=memoryview(bytes(LARGE_UPDATE_BYTES)))


@pytest.mark.parametrize("ending", ["next round", "rejection"])
def test_a_large_update_leaves_the_checkpoint_until_its_round_is_over(tmp_path, ending):
    train_until_stopped(tmp_path)
    work = new_process(tmp_path)
    with work.checkpointing(ORDER, Activity(2)):
        pass
    work.keep(ORDER, large_update())
    assert work.recall(ORDER) is None
    assert restore(tmp_path) == STATE

    if ending == "rejection":
        work.forget_update()
    else:
        work.recall(ORDER.model_copy(update={"round": 3}))
    assert not list((tmp_path / ".fedcore").iterdir())


def test_a_quick_update_is_kept_if_it_has_outlasted_the_interval(tmp_path):
    order = ORDER.model_copy(update={"checkpoint_seconds": 1})
    new_process(tmp_path).keep(order, update(2))
    assert new_process(tmp_path).recall(order) == update(2)


def test_a_restarted_worker_sends_its_update_without_training(server, start, tmp_path, monkeypatch):
    monkeypatch.setattr(store, "MIN_TRAINING_SECONDS", 0)
    monkeypatch.setattr("fedcore.client.state_dir.lock_file", lambda *_: 0)  # it is one process
    for _ in range(2):
        server.add_tasks(server.train(1))
        server.stop_worker()
        start(server.url, state_dir=tmp_path).end()
    first, second = (params[2] for params in server.params_of("PUT"))
    assert first == second
    assert sys.modules["toy_task"].TRAINED == [1]


def test_a_worker_that_is_stopped_saves_its_training_at_once(server, start, tmp_path):
    server.add_tasks(server.train(1))
    run = start(server.url, "Saving", state_dir=tmp_path)
    server.wait_for(lambda: server.params_of("fedcore.heartbeat"))
    run.stop()
    run.end()
    assert list(tmp_path.rglob("checkpoint.safetensors"))


def test_a_state_that_is_no_array_costs_only_the_checkpoint(tmp_path, capsys):
    activity = Activity(2, checkpoint_requests=1)
    with new_process(tmp_path).checkpointing(ORDER, activity):
        assert not activity.checkpoints.offer(lambda: {"generator": {"state": 1}})
    assert "generator" in capsys.readouterr().err


_EDITED_TASK = """
import pathlib, time, toy_task

STEP = 1
IMPORTED_NS = time.time_ns()

class Task(toy_task.Toy):
    def train(self, weights, work):
        file = pathlib.Path(__file__)
        file.write_text(file.read_text().replace(f"STEP = {STEP}", f"STEP = {STEP}0", 1))
        while file.stat().st_ctime_ns <= IMPORTED_NS:  # a file system's clock is coarse
            file.touch()
        trained = super().train(weights, work)
        weights["w"] += STEP
        return trained
"""


def test_work_is_not_credited_to_code_that_was_edited_before_it_was_saved(
    server, start, tmp_path, monkeypatch
):
    monkeypatch.setattr(store, "MIN_TRAINING_SECONDS", 0)
    monkeypatch.setattr("fedcore.client.state_dir.lock_file", lambda *_: 0)  # it is one process
    monkeypatch.syspath_prepend(Path(__file__).parent)
    project = tmp_path / "project"
    project.mkdir()
    (project / "edited_task.py").write_text(_EDITED_TASK)
    for _ in range(2):
        server.add_tasks(server.train(1))
        server.stop_worker()
        options = {"entrypoint": "edited_task:Task", "job_dir": project, "state_dir": tmp_path}
        assert start(server.url, **options).end().exit_code == 0
        del sys.modules["edited_task"]
    first, second = (params[2] for params in server.params_of("PUT"))
    assert first != second
