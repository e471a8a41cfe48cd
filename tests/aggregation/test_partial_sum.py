from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedcore.aggregation.exact_mean import ExactMean
from fedcore.aggregation.partial_sum import merge_partial_sum, write_partial_sum
from fedcore.aggregation.tensors.errors import UpdateRefusedError
from fedcore.aggregation.tensors.model_file import StoredFile


def tensors(random, spread):
    def values(size):
        return random.normal(size=size) * np.exp(
            random.normal(size=size) * random.choice([0, spread])
        )

    return {
        "w": values(150).astype(np.float32),
        "mask": np.where(np.arange(70) % 2, -np.inf, 1).astype(np.float32),
        "wide": values(70),
        "empty": np.zeros((0, 3), np.float32),
        "n": random.integers(-(2**63), 2**63 - 1, 3),
        "flags": random.integers(0, 2, 5).astype(bool),
    }


def version(mean):
    return b"".join(piece.raw.tobytes() for piece in mean.pieces())


def saved(files, mean):
    out = bytearray()
    write_partial_sum(mean, out.extend)
    return StoredFile(files.checked(bytes(out)), files.read_at(bytes(out)))


@pytest.mark.long
@given(
    st.integers(0, 2**32 - 1),
    st.floats(0, 15),
    st.lists(st.tuples(st.integers(1, 2**29 - 1), st.integers(0, 2)), min_size=1, max_size=6),
)
def test_groups_give_the_same_bytes_as_all_updates_together(files, seed, spread, workers):
    random = np.random.default_rng(seed)
    base = files.base(tensors(random, 0))
    updates = [
        (files.update(tensors(random, spread), samples), group) for samples, group in workers
    ]
    together = ExactMean(base)
    together.add(*(update for update, _ in updates))
    merged = ExactMean(base)
    for number in random.permutation(3):
        group = ExactMean(base)
        group.add(*(update for update, own in updates if own == number))
        if group.count:
            merge_partial_sum(merged, saved(files, group))
    assert (merged.count, merged.samples) == (together.count, together.samples)
    merged.add(updates[0][0])
    together.add(updates[0][0])
    assert version(merged) == version(together)


def test_example_of_the_protocol(files):
    """One update with 3 samples of the values 0.5 and -2, written by hand."""
    integers = np.zeros((1, 64), np.int64)
    integers[0, :2] = 3 * 1, 3 * -4
    none = np.zeros(0, np.int64)
    arrays = {"updates": np.array([[0, 3]]), "integers:w": integers, "units:w": np.array([-1])}
    arrays |= {
        "planes:w": none,
        "blocks:w": none,
        "digits:w": np.zeros((0, 64), np.int64),
        "constants:w": none,
    }
    data = files.pack(arrays)
    mean = ExactMean(files.base({"w": np.zeros(2, np.float32)}))
    merge_partial_sum(mean, StoredFile(files.checked(data), files.read_at(data)))
    assert next(mean.pieces()).raw.view(np.float32).tolist() == [0.5, -2]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        pytest.param(
            {"updates": np.array([[0, 3], [1, 0]])},
            "3 samples of 2 updates",
            id="an update without samples",
        ),
        pytest.param(
            {"integers:w": np.zeros((2, 64), np.int64)},
            r"'integers:w' is I64 \[1, 64\]",
            id="another size",
        ),
        pytest.param({"units:w": np.array([5000])}, "number out of range", id="impossible unit"),
        pytest.param(
            {"blocks:w": np.array([0, 0])}, "twice in the same plane", id="the same block twice"
        ),
        pytest.param({"digits:w": np.zeros((2, 64))}, "'digits:w' is I64", id="floats"),
    ],
)
def test_file_that_is_no_sum_of_this_model_is_refused(files, change, message):
    arrays = {
        "updates": np.array([[0, 1]]),
        "integers:w": np.zeros((1, 64), np.int64),
        "units:w": np.array([0]),
    }
    arrays |= {
        "planes:w": np.zeros(2, np.int64),
        "blocks:w": np.array([0, 1]),
        "digits:w": np.zeros((2, 64), np.int64),
    }
    data = files.pack(arrays | {"constants:w": np.zeros(0, np.int64)} | change)
    mean = ExactMean(files.base({"w": np.zeros(2, np.float32)}))
    with pytest.raises(UpdateRefusedError, match=message):
        merge_partial_sum(mean, StoredFile(files.checked(data), files.read_at(data)))
    assert mean.count == 0
