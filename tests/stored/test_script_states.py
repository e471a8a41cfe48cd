"""A script's state of format 1 lacks the generators of its datasets, and has fewer parts."""

import pickle
import random
from types import SimpleNamespace

import numpy as np
import pytest

from fedcore.integrations.scripts.files import ScriptFiles
from fedcore.integrations.scripts.pickling import dump_state
from fedcore.integrations.scripts.placement import torch_accelerators
from fedcore.integrations.scripts.script_side.state import ClientState
from fedcore.tasks.errors import TaskSetupError


class Rows(list):
    """A dataset that can hold generators."""


@pytest.fixture
def script(tmp_path):
    """The objects of a script whose dataset has a generator of its own, and one that it shares."""
    import torch

    from fedcore.tasks.torch.devices import get_generator_states

    shared = np.random.default_rng(0)
    rows = Rows(range(4))
    rows.own, rows.shared = np.random.default_rng(1), shared
    loop = {}
    counters = SimpleNamespace(state_dict=dict, load_state_dict=lambda state: loop.update(state[0]))
    files = ScriptFiles(tmp_path)

    def save_in_format_1(at_epoch_start, now):
        others = [random.getstate(), np.random.get_state(), get_generator_states()]  # noqa: NPY002
        data_order = pickle.dumps([at_epoch_start.bit_generator.state, *others])
        position = {"data_order": data_order, "skipped_epochs": 0}
        values = [(position, 4, {}), now.bit_generator.state, *others]
        return dump_state((torch_accelerators(), len(values), dict(enumerate(values))), files)

    objects = [counters, shared, torch.utils.data.DataLoader(rows)]
    return SimpleNamespace(
        objects=objects, files=files, rows=rows, loop=loop, save_in_format_1=save_in_format_1
    )


def test_a_generator_that_a_dataset_shares_is_restored_and_its_own_is_left(script):
    state = ClientState(script.objects, script.files)

    state.load(script.save_in_format_1(np.random.default_rng(2), np.random.default_rng(3)))
    assert script.rows.shared.random() == np.random.default_rng(3).random()

    state.load_data_order(script.loop["data_order"])
    assert script.rows.shared.random() == np.random.default_rng(2).random()
    assert script.rows.own.random() == np.random.default_rng(1).random()


def test_a_script_that_passes_other_objects_is_refused(script):
    state = ClientState([*script.objects, np.random.default_rng()], script.files)
    with pytest.raises(TaskSetupError, match="passes different objects"):
        state.load(script.save_in_format_1(np.random.default_rng(), np.random.default_rng()))
