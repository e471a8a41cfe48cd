from __future__ import annotations

import re

import numpy as np
import pytest

from fedcore.aggregation.memory_budget import MemoryBudget

VALUES = 200_000


def weights(seed, deviation=0.02):
    return (np.random.default_rng(seed).normal(size=VALUES) * deviation).astype(np.float32)


@pytest.fixture(scope="module")
def base(files):
    return files.base({"bias": np.zeros(10, np.float32), "w": weights(0)})


def update(files, w, bias=0.0):
    return files.update({"w": w, "bias": np.full(10, bias, np.float32)}).checked


def swollen():
    values = weights(1)
    values[::64] = 1e30
    return values


@pytest.mark.parametrize(
    "values",
    [
        pytest.param(np.full(VALUES, 1e38, np.float32), id="diverged"),
        pytest.param(swollen(), id="one large value in each block"),
    ],
)
def test_update_that_would_swell_the_sums_is_refused_by_its_tensor(files, base, values):
    assert "most in tensor 'w'" in MemoryBudget(base.checked).refusal(update(files, values))


def test_refused_updates_do_not_change_what_others_may_send(files, base):
    budget = MemoryBudget(base.checked)
    for seed in range(1, 30):
        assert budget.refusal(update(files, np.full(VALUES, 1e38, np.float32)))
        ordinary = update(files, weights(seed, 0.03), bias=3e37)
        assert budget.refusal(ordinary) is None
        budget.add(ordinary)


def test_small_tensors_may_have_any_values(files):
    budget = MemoryBudget(files.base({"w": np.ones(100), "v": np.ones(1000, np.float32)}).checked)
    assert (
        budget.refusal(
            files.update({"w": np.full(100, 1e300), "v": np.full(1000, 1e-38, np.float32)}).checked
        )
        is None
    )


@pytest.mark.parametrize("value", [1e-6, 1.0, 1e12])
def test_first_round_from_zeros_may_go_anywhere_reasonable(files, value):
    budget = MemoryBudget(files.base({"w": np.zeros(VALUES, np.float32)}).checked)
    for seed in (1, 2):
        moved = files.update({"w": weights(seed, value)}).checked
        assert budget.refusal(moved) is None
        budget.add(moved)
    assert budget.refusal(files.update({"w": np.full(VALUES, 1e38, np.float32)}).checked)


def test_all_updates_together_are_limited(files, base):
    budget = MemoryBudget(base.checked)
    accepted = 0
    for start in range(0, VALUES, VALUES // 20):
        values = weights(1)
        values[start : start + VALUES // 20] *= 1e36
        moved = update(files, values)
        if budget.refusal(moved) is None:
            budget.add(moved)
            accepted += 1
    assert 0 < accepted < 20


def test_refusal_quotes_the_limit_that_is_exceeded(files, base):
    budget = MemoryBudget(base.checked)
    assert "allowed: 1 MB" in budget.refusal(update(files, swollen()))

    # Each of these updates is within the limit for one update, but together they are not.
    for start in range(0, VALUES, VALUES // 20):
        values = weights(1)
        values[start : start + VALUES // 20] *= 1e36
        moved = update(files, values)
        assert MemoryBudget(base.checked).refusal(moved) is None
        refusal = budget.refusal(moved)
        if refusal is None:
            budget.add(moved)
        else:
            break

    needed, allowed = map(int, re.findall(r"(\d+) MB", refusal))
    assert needed >= allowed == 6
    assert "together with the round's other updates" in refusal
