"""How the layout of a start file is combined with that of the task."""

import numpy as np

from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.coordinator.input_files import merge_layouts


def test_a_task_can_train_what_was_frozen_in_its_start_file():
    weights = {"embedding": np.zeros(1)}
    start = WeightsFile.encode(weights, {"embedding": "constant"})
    task = WeightsFile.encode(weights, {})
    assert merge_layouts(start.layout, task.layout).role("embedding") == "trained"
