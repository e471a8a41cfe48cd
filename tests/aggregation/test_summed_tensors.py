"""Tensors that a strategy asks to sum."""

from __future__ import annotations

import json
from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays
from safetensors.numpy import load

from fedcore.aggregation.exact_mean import Workspace
from fedcore.aggregation.tensors.errors import (
    InvalidResultError,
    NoUpdatesError,
    UpdateRefusedError,
)
from support.aggregation import begin_round


def summed(files, tensors):
    """Return a blank reply whose tensors have the role ``sum``."""
    return files.base(
        tensors, metadata={"fedcore.roles": json.dumps(dict.fromkeys(tensors, "sum"))}
    )


def total(base, updates, split=0):
    """Return the bytes of the aggregate; the first ``split`` updates are added before the last
    pass.
    """
    aggregation = begin_round(base, workspace=Workspace())
    aggregation.add(*updates[:split])
    out = bytearray()
    aggregation.finish(out.extend, last=updates[split:])
    return bytes(out)


@st.composite
def many(draw, dtype):
    """Arrays of the same shape, and an order in which they arrive."""
    shape = draw(st.sampled_from([(), (0,), (3,), (70, 2)]))
    values = arrays.arrays(
        dtype,
        shape,
        elements=arrays.from_dtype(np.dtype(dtype), allow_nan=False, allow_infinity=False),
    )
    drawn = draw(st.lists(values, min_size=1, max_size=5))
    return drawn, draw(st.permutations(range(len(drawn)))), draw(st.integers(0, len(drawn)))


@pytest.mark.long
@given(many("int64"))
def test_sums_of_integers_are_exact_or_refused(files, drawn):
    values, order, split = drawn
    base = summed(files, {"n": np.ones_like(values[0])})
    updates = [
        files.update({"n": value}, 1 + 7 * index, index=index) for index, value in enumerate(values)
    ]
    expected = np.sum([value.astype(object) for value in values], axis=0)
    limits = np.iinfo(np.int64)
    if any(not limits.min <= value <= limits.max for value in np.ravel(expected)):
        with pytest.raises(InvalidResultError, match="the sum of tensor 'n' overflows int64"):
            total(base, updates)
        return
    data = total(base, [updates[index] for index in order], split)
    assert data == total(base, updates)
    np.testing.assert_array_equal(load(data)["n"], expected)


@pytest.mark.long
@given(many("float64"))
def test_sums_of_floats_are_rounded_once(files, drawn):
    values, order, split = drawn
    base = summed(files, {"x": np.ones_like(values[0])})
    updates = [
        files.update({"x": value}, 1 + 7 * index, index=index) for index, value in enumerate(values)
    ]
    columns = [
        [Fraction(float(value)) for value in column]
        for column in zip(*map(np.ravel, values), strict=True)
    ]
    try:
        expected = [float(sum(column)) for column in columns]
    except OverflowError:
        with pytest.raises(InvalidResultError, match="the sum of tensor 'x' overflows float64"):
            total(base, updates)
        return
    data = total(base, [updates[index] for index in order], split)
    assert data == total(base, updates)
    assert load(data)["x"].ravel().tolist() == expected


def test_a_sum_needs_updates_that_fit(files):
    base = summed(files, {"n": np.zeros(2, np.int64)})
    with pytest.raises(NoUpdatesError):
        total(base, [])
    with pytest.raises(UpdateRefusedError, match=r"'n' is F64 \[2\], expected I64 \[2\]"):
        total(base, [files.update({"n": np.zeros(2)})])
