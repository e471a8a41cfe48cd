"""The server's optimizers against the formulas of their papers, written out for single numbers."""

import json
import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedcore.aggregation.tensors.errors import InvalidResultError
from fedcore.aggregation.tensors.model_file import BaseVersion, StoredFile
from support.aggregation import begin_round, make_rule

ADAPTIVE = {"beta1": 0.8, "beta2": 0.9, "tau": 0.01, "learningRate": 0.5}


def train(files, name, parameters, start, rounds):
    """Return the versions that follow from the start if the workers' means are these; each round
    reads version and state from files.
    """
    rule = make_rule("fedavg", {key: str(value) for key, value in parameters.items()}, name)
    state = None
    data = files.pack(
        start,
        metadata={"fedcore.roles": json.dumps({"mean": "statistic"})} if "mean" in start else None,
    )
    versions = []
    for mean in rounds:
        base = BaseVersion(files.checked(data), files.read_at(data))
        aggregation = begin_round(base, rule, state=state)
        aggregation.add(files.update(mean, 3))
        version, kept = bytearray(), bytearray()
        assert aggregation.finish(version.extend, kept.extend) == files.checked(bytes(version))
        data, state = (
            bytes(version),
            StoredFile(files.checked(bytes(kept)), files.read_at(bytes(kept))),
        )
        tensors = {}
        for index, tensor in enumerate(base.layout.tensors):
            tensors[tensor.name] = np.empty(
                tensor.shape, {"F32": np.float32, "F64": np.float64, "I64": np.int64}[tensor.dtype]
            )
            StoredFile(files.checked(data), files.read_at(data)).read(
                index, 0, memoryview(tensors[tensor.name].reshape(-1)).cast("B")
            )
        versions.append(tensors)
    return versions


def fedavgm(x, means, momentum, learning_rate):
    velocity = 0.0
    for mean in means:
        velocity = momentum * velocity + (mean - x)
        x += learning_rate * velocity
    return x


def adaptive(rule, x, means):
    beta1, beta2, tau, eta = (
        ADAPTIVE["beta1"],
        ADAPTIVE["beta2"],
        ADAPTIVE["tau"],
        ADAPTIVE["learningRate"],
    )
    m, v = 0.0, tau**2
    for mean in means:
        delta = mean - x
        m = beta1 * m + (1 - beta1) * delta
        if rule == "fedadagrad":
            v = v + delta**2
        elif rule == "fedadam":
            v = beta2 * v + (1 - beta2) * delta**2
        else:
            v = v - (1 - beta2) * delta**2 * math.copysign(1, v - delta**2) * (v != delta**2)
        x += eta * m / (math.sqrt(v) + tau)
    return x


NUMBERS = st.floats(-100, 100).map(lambda value: round(value, 3))


@pytest.mark.long
@given(start=NUMBERS, means=st.lists(NUMBERS, min_size=1, max_size=5))
@pytest.mark.parametrize("name", ["fedavgm", "fedadagrad", "fedadam", "fedyogi"])
def test_each_follows_its_paper(files, name, start, means):
    parameters = {"momentum": 0.7, "learningRate": 0.3} if name == "fedavgm" else dict(ADAPTIVE)
    if name == "fedadagrad":
        del parameters["beta2"]
    rounds = [{"w": np.array([mean, start])} for mean in means]
    last = train(files, name, parameters, {"w": np.array([start, start])}, rounds)[-1]["w"]
    wanted = fedavgm(start, means, 0.7, 0.3) if name == "fedavgm" else adaptive(name, start, means)
    assert last[0] == pytest.approx(wanted, rel=1e-9, abs=1e-9)
    assert last[1] == start, "a value that no worker changes stays"


@pytest.mark.parametrize("name", ["fedavgm", "fedadagrad", "fedadam", "fedyogi"])
def test_untrained_tensors_get_the_mean(files, name):
    start = {"w": np.zeros(3, np.float32), "mean": np.zeros(2, np.float32), "batches": np.array(4)}
    means = [
        {"w": np.ones(3, np.float32), "mean": np.full(2, 7, np.float32), "batches": np.array(9)}
    ] * 2
    last = train(files, name, {}, start, means)[-1]
    assert last["mean"].tolist() == [7.0, 7.0]
    assert last["batches"] == 9
    assert 0 < last["w"][0] == last["w"][2]


def test_a_step_beyond_the_dtype_ends_with_its_cause(files):
    with pytest.raises(InvalidResultError, match="lower learningRate"):
        train(
            files,
            "fedavgm",
            {"learningRate": 1e30},
            {"w": np.zeros(1, np.float32)},
            [{"w": np.full(1, 1e10, np.float32)}],
        )


@pytest.mark.parametrize(
    ("name", "parameters", "problems"),
    [
        ("fedavgm", {"momentum": "0", "learningRate": "0.1"}, []),
        ("fedavgm", {"beta1": "0.9"}, ["beta1: fedavgm has learningRate, momentum"]),
        (
            "fedadam",
            {"beta2": "1"},
            ['beta2: invalid value "1"; allowed: a number from 0 to below 1'],
        ),
        (
            "fedyogi",
            {"tau": "0", "learningRate": "fast"},
            [
                'tau: invalid value "0"; allowed: a number above 0',
                'learningRate: invalid value "fast"; allowed: a number above 0',
            ],
        ),
        (
            "fedadam",
            {"learningRate": "nan"},
            ['learningRate: invalid value "nan"; allowed: a number above 0'],
        ),
    ],
)
def test_parameters(name, parameters, problems):
    assert make_rule("fedavg", parameters, name).check_parameters() == problems
