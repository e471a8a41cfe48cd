"""Norm and direction of updates against their formulas, and clipping against the coordinator's own
check.
"""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedcore.aggregation.clipping import clip_update
from fedcore.aggregation.similarity import compare_updates
from fedcore.aggregation.tensors.dtypes import DTYPES
from fedcore.aggregation.tensors.model_file import CheckedLayout
from fedcore.aggregation.tensors.update import ModelBytes
from fedcore.aggregation.tensors.validation import UpdateValidator

ROLES = {"fedcore.roles": '{"variance": "statistic"}'}


def compare(files, *rows):
    updates = [files.update({"w": np.float64(row)}, index=index) for index, row in enumerate(rows)]
    return [
        (one.norm, one.cosine) for one in compare_updates(files.base({"w": np.zeros(2)}), updates)
    ]


def clip(files, base, update, limit):
    clipped = bytearray(update)
    layout = files.checked(base).layout
    return clip_update(
        ModelBytes(layout, memoryview(clipped)), ModelBytes(layout, memoryview(base)), limit
    ), bytes(clipped)


def test_each_update_is_compared_with_the_weighted_mean_of_the_others(files):
    start, *rows = np.random.default_rng(0).standard_normal((4, 70_003), np.float32)
    samples, changes = [1, 20, 300], np.float64(rows) - start
    base = files.base(
        {"a": start[:3], "b": start[3:], "variance": np.ones(1), "steps": np.array([0])},
        metadata=ROLES,
    )
    updates = [
        files.update(
            {"steps": np.array([900]), "b": row[3:], "variance": np.float64([900]), "a": row[:3]},
            samples[n],
            f"w{n}",
            n,
        )
        for n, row in enumerate(rows)
    ]
    compared = compare_updates(base, updates[::-1])
    for n, change in enumerate(changes):
        others, norm = (
            np.average(np.delete(changes, n, 0), 0, np.delete(samples, n)),
            np.linalg.norm(change),
        )
        assert compared[n][:3] == (
            f"w{n}",
            pytest.approx(norm),
            pytest.approx(change @ others / norm / np.linalg.norm(others)),
        )


def test_a_huge_update_does_not_hide_where_the_others_point(files):
    assert compare(files, [3, 4], [-3e25, -4e25], [3, 4])[1] == pytest.approx((5e25, -1))


def test_what_has_no_direction_has_no_cosine(files):
    assert compare(files, [3, 4]) == [(5, None)]
    assert compare(files, [0, 0], [0, 1], [0, 2]) == [(0, None), (1, 1), (2, 1)]
    assert compare(files, [1e200, 0], [1, 0]) == [(None, None), (1, None)]


def test_clipping_keeps_the_direction_and_all_that_is_not_trained(files):
    base = files.pack(
        {"steps": np.array([0]), "variance": np.ones(1), "w": np.float32([1, 1])}, metadata=ROLES
    )
    update = files.pack(
        {"steps": np.array([9]), "variance": np.float64([90]), "w": np.float32([7, -7])},
        metadata=ROLES,
    )
    norm, clipped = clip(files, base, update, 5)
    assert (norm, clipped[:-8]) == (10, update[:-8])
    assert np.frombuffer(clipped[-8:], np.float32) == pytest.approx([4, -3], rel=1e-5)
    assert clip(files, base, update, 10) == (10, update)


@given(
    st.sampled_from(["F16", "BF16", "F32", "F64"]),
    st.integers(0, 2**32),
    st.integers(1, 50),
    st.floats(1e-9, 10),
)
def test_a_clipped_update_passes_max_norm_of_the_same_size(files, code, seed, size, limit):
    bits = np.empty((2, size), DTYPES[code].unsigned)
    DTYPES[code].store(np.random.default_rng(seed).standard_normal((2, size)), bits)
    base, update = (files.pack({"w": row}, codes={"w": code}) for row in bits)
    validator = UpdateValidator(files.base_of(base), size_bytes=len(update), max_norm=limit)
    validator.feed(clip(files, base, update, limit)[1])
    assert isinstance(validator.finish(), CheckedLayout)


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_clipping_does_not_hide_a_diverged_training(files, value):
    base, update = (files.pack({"w": np.float32(row)}) for row in ([0, 0], [50, value]))
    assert clip(files, base, update, 1)[1] == update
