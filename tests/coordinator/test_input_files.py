"""The coordinator uses the start file that it has checked, in the task's layout."""

import os

import numpy as np
import pytest
from safetensors.numpy import save

from fedcore._util.files.fingerprint import hash_file
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.coordinator.input_files import merge_layouts, open_initial


def test_a_task_can_train_what_was_frozen_in_its_start_file():
    weights = {"embedding": np.zeros(1)}
    start = WeightsFile.encode(weights, {"embedding": "constant"})
    task = WeightsFile.encode(weights, {})
    assert merge_layouts(start.layout, task.layout).role("embedding") == "trained"


def test_a_start_file_that_is_overwritten_after_its_check_is_not_used(tmp_path):
    pinned, other = (save({"w": np.full(4, value, np.float32)}) for value in (1, 1000))
    path = tmp_path / "start.safetensors"
    path.write_bytes(pinned)

    start = open_initial(path, tmp_path / "spool", hash_file(path))
    path.write_bytes(other)

    content = bytearray(start.size_bytes)
    start.file.readinto_at(0, memoryview(content))
    os.close(start.file.descriptor)
    assert content == pinned


@pytest.mark.parametrize(
    "stored", ["body.weight", "body._orig_mod.weight", "_orig_mod.body.weight"]
)
@pytest.mark.parametrize("own", ["body.weight", "body._orig_mod.weight"])
def test_a_start_file_fits_whatever_is_compiled(stored, own):
    start = WeightsFile.encode({stored: np.zeros(1)}, {stored: "statistic"})
    merged = merge_layouts(start.layout, WeightsFile.encode({own: np.zeros(1)}).layout)
    assert (merged.names, merged.role(own)) == ((own,), "statistic")
