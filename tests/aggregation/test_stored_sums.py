"""Sums in a file give the bytes of sums in memory, and take a fixed amount of memory."""

from __future__ import annotations

import errno
import os
import tracemalloc

import numpy as np
import pytest

from fedcore._util.files.array_store import ArrayStore
from fedcore.aggregation.exact_mean import Workspace
from fedcore.privacy.client_level.clipped_sum import ClippedSum
from support.aggregation import begin_round, make_rule


def test_entries_are_returned_as_they_were_put(tmp_path):
    generator = np.random.default_rng(0)
    store = ArrayStore(4000, tmp_path)
    expected = {}
    # Entries grow and shrink, so they move between memory and the file, and outgrow their slots.
    for _ in range(500):
        key = int(generator.integers(12))
        rows = int(generator.integers(40))
        expected[key] = [generator.normal(size=(rows, 3)), np.int16(generator.integers(9, size=5))]
        store.put(key, [array.copy() for array in expected[key]])
        for other, arrays in expected.items():
            for found, array in zip(store.get(other), arrays, strict=True):
                np.testing.assert_array_equal(found, array, strict=True)
    assert list(tmp_path.iterdir()) == []
    store.clear()
    assert store.get(key) is None


def draw_model(generator):
    wide = generator.normal(size=3000) * 10.0 ** generator.integers(-30, 30, 3000)
    return {
        "long": np.float32(generator.normal(size=2**18 + 77)),
        "wide": np.float32(wide),
        "double": generator.normal(size=500),
        "half": np.float16(generator.normal(size=70)),
        "mask": np.float32([-np.inf, -0.0, generator.normal()]),
        "count": generator.integers(-(2**62), 2**62, 5),
        "flag": generator.random(9) < 0.5,
    }


def aggregate(algorithm, base, batches, workspace):
    aggregation = begin_round(base, algorithm, workspace=workspace)
    *earlier, last = batches
    for batch in earlier:
        aggregation.add(*batch)
    model, state = bytearray(), bytearray()
    aggregation.finish(model.extend, state.extend, last=last)
    return model, state


@pytest.mark.parametrize("algorithm", [make_rule(), make_rule(optimizer="fedavgm")])
@pytest.mark.parametrize("memory_bytes", [0, 50_000])
def test_the_mean_does_not_depend_on_where_the_sums_are(files, tmp_path, algorithm, memory_bytes):
    generator = np.random.default_rng(memory_bytes)
    base = files.base(draw_model(generator))
    updates = [
        files.update(draw_model(generator), int(generator.integers(1, 2**29)), index=index)
        for index in range(7)
    ]
    small = Workspace(2, create_store=lambda: ArrayStore(memory_bytes, tmp_path))
    in_passes = aggregate(algorithm, base, [updates[:1], updates[1:5], updates[5:]], small)
    assert in_passes == aggregate(algorithm, base, [updates], Workspace())


def test_a_clipped_sum_does_not_depend_on_where_it_is(files, tmp_path):
    generator = np.random.default_rng(0)
    base, *updates = ({"w": np.float32(generator.normal(size=70_000))} for _ in range(4))
    in_memory = ClippedSum(files.base(base), 1.0)
    in_file = ClippedSum(files.base(base), 1.0, ArrayStore(0, tmp_path))
    in_memory.add(*map(files.update, updates))
    for update in updates:
        in_file.add(files.update(update))
    assert in_file.encode() == in_memory.encode()


def test_memory_does_not_grow_with_the_model(files, tmp_path):
    def peak_bytes(values):
        generator = np.random.default_rng(0)
        base = files.base({"w": generator.standard_normal(values, np.float32)})
        update = files.update({"w": generator.standard_normal(values, np.float32)}, 1000)
        workspace = Workspace(create_store=lambda: ArrayStore(0, tmp_path))
        tracemalloc.start()
        try:
            aggregation = begin_round(base, workspace=workspace)
            aggregation.add(update)
            aggregation.finish(lambda _piece: None, last=[update])
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    # A part's sums take 2 MB, and those of the model 67 MB.
    assert peak_bytes(2**23) < 8e6


def test_sums_that_could_not_be_written_are_never_used(files, tmp_path, monkeypatch):
    def fill_disk(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    model = {"w": np.ones(100, np.float32)}
    workspace = Workspace(create_store=lambda: ArrayStore(0, tmp_path))
    aggregation = begin_round(files.base(model), workspace=workspace)
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", fill_disk)
        with pytest.raises(OSError, match="No space"):
            aggregation.add(files.update(model))
    with pytest.raises(RuntimeError, match="incomplete"):
        aggregation.finish(bytearray().extend, last=[files.update(model)])
