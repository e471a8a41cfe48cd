"""An update may not make the exact sums much larger."""

from __future__ import annotations

import numpy as np
import pytest

from fedcore.aggregation.tensors.validation import Rejected, UpdateValidator
from fedcore.protocol.reasons import Rejection

VALUES = 800_000


def weights(seed, deviation=0.02):
    return (np.random.default_rng(seed).normal(size=VALUES) * deviation).astype(np.float32)


@pytest.fixture(scope="module")
def base(files):
    return files.base({"bias": np.zeros(10, np.float32), "w": weights(0)})


def rejection(files, base, tensors, piece_bytes=2**30, **options):
    data = files.pack(tensors)
    # With a norm of any size, no other check limits the values.
    validator = UpdateValidator(base, max_norm=np.inf, **{"limits_sums": True, **options})
    for start in range(0, len(data), piece_bytes):
        validator.feed(data[start : start + piece_bytes])
    result = validator.finish()
    return result if isinstance(result, Rejected) else None


def update(w, bias=0.0):
    return {"w": w, "bias": np.full(10, bias, np.float32)}


def swollen():
    values = weights(1)
    values[::64] = 1e30
    return values


@pytest.mark.parametrize(
    "values",
    [
        pytest.param(np.full(VALUES, 1e38, np.float32), id="diverged"),
        pytest.param(np.full(VALUES, 1e-38, np.float32), id="vanished"),
        pytest.param(swollen(), id="one large value in each block"),
    ],
)
def test_update_that_would_swell_the_sums_is_refused_by_its_tensor(files, base, values):
    rejected = rejection(files, base, update(values))
    assert rejected.reason is Rejection.OUT_OF_RANGE
    assert "most in tensor 'w'" in rejected.detail
    assert "allowed: 17 MB" in rejected.detail
    assert rejection(files, base, update(values), limits_sums=False) is None


def test_the_figure_does_not_depend_on_how_the_update_arrives(files, base):
    values = update(swollen())
    assert rejection(files, base, values, piece_bytes=10_001) == rejection(files, base, values)


def test_a_few_extreme_values_are_allowed(files, base):
    assert rejection(files, base, update(weights(1, 0.03), bias=3e37)) is None


def test_what_the_global_model_needs_is_not_counted(files):
    wide = files.base({"w": swollen(), "d": weights(2).astype(np.float64)})
    assert rejection(files, wide, {"w": swollen(), "d": weights(3).astype(np.float64)}) is None


def test_small_tensors_may_have_any_values(files):
    small = files.base({"w": np.ones(100), "v": np.ones(1000, np.float32)})
    extreme = {"w": np.full(100, 1e100), "v": np.full(1000, 1e-38, np.float32)}
    assert rejection(files, small, extreme) is None


@pytest.mark.parametrize("value", [1e-6, 1.0, 1e12])
def test_first_round_from_zeros_may_go_anywhere_reasonable(files, value):
    zeros = files.base({"w": np.zeros(VALUES, np.float32)})
    assert rejection(files, zeros, {"w": weights(1, value)}) is None
