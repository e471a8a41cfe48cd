"""How far a client can go back with the snapshots that it has kept."""

import numpy as np
import pytest

from fedcore.client.state import StateStore, WeightsFormatError


@pytest.fixture
def store(tmp_path):
    store = StateStore(tmp_path, "run")
    for number in range(1, 6):
        store.write(number, {"momentum": np.full(2, number)})
        store.commit(number)
    return store


def test_it_goes_back_one_round(store):
    assert store.discard_after(4)[-1].round == 4
    assert store.read(4)["momentum"].tolist() == [4, 4]


def test_it_cannot_go_back_to_a_deleted_snapshot(store):
    with pytest.raises(WeightsFormatError, match="the client state of round 1 is needed"):
        store.discard_after(1)
    assert store.confirm(5)


def test_it_needs_no_snapshot_to_go_back_to_the_start(store):
    assert store.discard_after(0) == []
    assert not store.confirm(5)
