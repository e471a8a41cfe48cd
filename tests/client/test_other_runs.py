"""The client states of several runs in one state directory."""

import os

import numpy as np
import pytest

from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.client.other_runs import switch_to_run
from fedcore.client.state import StateStore


def train(folder, run_id, value):
    switch_to_run(folder, run_id)
    store = StateStore(folder, run_id)
    store.write(1, {"task/value": np.array(value)})
    store.commit(1)


def states_of(folder, run_id):
    switch_to_run(folder, run_id)
    store = StateStore(folder, run_id)
    return [store.read(snapshot.round)["task/value"] for snapshot in store.discard_after(1)]


def test_only_the_three_latest_other_runs_are_kept(tmp_path):
    for number in range(5):
        train(tmp_path, f"../run {number}", number)
        # The clock of a file system is too coarse to order these.
        for folder in tmp_path.glob(".fedcore/other-runs/*"):
            os.utime(folder, (0, min(folder.stat().st_mtime, number)))
    assert states_of(tmp_path, "../run 1") == [1]
    assert states_of(tmp_path, "../run 4") == [4]
    assert states_of(tmp_path, "../run 0") == []


def test_the_state_of_another_round_is_refused(tmp_path):
    train(tmp_path, "run", 1)
    folder = tmp_path / ".fedcore/state"
    (folder / "000001.safetensors").rename(folder / "000002.safetensors")
    with pytest.raises(WeightsFormatError, match=r"another run, worker or round; restore .*000002"):
        StateStore(tmp_path, "run").read(2)


def test_the_state_of_another_worker_is_refused(tmp_path):
    train(tmp_path / "worker-0", "run", 1)
    (tmp_path / "worker-1").mkdir()
    (tmp_path / "worker-0/.fedcore").rename(tmp_path / "worker-1/.fedcore")
    with pytest.raises(WeightsFormatError, match=r"worker or round; restore .*000001"):
        StateStore(tmp_path / "worker-1", "run").read(1)
