from __future__ import annotations

import numpy as np
import pytest

from fedcore.aggregation.tensors.errors import NoUpdatesError
from fedcore.aggregation.tensors.model_file import BaseVersion
from support.aggregation import begin_round, make_rule


@pytest.fixture
def fedavg():
    return make_rule()


def test_fedavg_needs_one_update_and_no_parameters(fedavg):
    assert fedavg.check_parameters() == []
    assert fedavg.min_updates == 1
    assert not fedavg.needs_each_update
    assert not fedavg.keeps_state


def test_fedavg_refuses_parameters():
    assert make_rule("fedavg", {"beta": "0.9"}).check_parameters() == [
        "beta: fedavg has no parameters"
    ]


def test_finish_returns_the_same_as_a_check_of_the_file(fedavg, files):
    base = files.base(
        {"w": np.array([1.0, -5.0], np.float32), "n": np.array(3), "e": np.zeros(0)},
        metadata={"format": "pt"},
    )
    aggregation = begin_round(base, fedavg)
    aggregation.add(
        files.update(
            {"w": np.array([1.0, -9.0], np.float32), "n": np.array(-8), "e": np.zeros(0)}, 5
        )
    )
    out = bytearray()
    written, checked = aggregation.finish(out.extend), files.checked(bytes(out), base)
    assert written == checked
    assert out.startswith(base.layout.encode())


def test_each_version_is_the_base_of_the_next(fedavg, files):
    data = files.pack({"w": np.zeros(3, np.float32)})
    for value in (1.0, 3.0, 40.0):
        base = BaseVersion(files.checked(data), files.read_at(data))
        data = files.average(base, [files.update({"w": np.full(3, value, np.float32)}, 7)])
    assert np.frombuffer(data[-12:], np.float32).tolist() == [40.0] * 3


def test_finish_without_updates_writes_nothing(fedavg, files):
    out = bytearray()
    with pytest.raises(NoUpdatesError):
        begin_round(files.base({"w": np.zeros(1)}), fedavg).finish(out.extend)
    assert not out
