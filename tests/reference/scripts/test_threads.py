"""The stand-in for a script's process."""

import gc
import threading

import pytest

from fedcore.integrations.scripts.worker_side.task import load_script
from fedcore.tasks.context import Context
from tests.reference.scripts.threads import script_threads

pytestmark = pytest.mark.fresh_process

SCRIPT = """
import numpy as np
import fedcore

for epoch in fedcore.epochs(1, {"weight": np.zeros(1)}):
    pass
"""


@pytest.mark.integration
def test_a_dropped_script_ends_with_the_block_and_not_in_the_garbage_collector(tmp_path):
    """The collector has once waited for a script while NumPy's generator was locked, forever."""
    others = set(threading.enumerate())
    with script_threads(SCRIPT, tmp_path):
        task = load_script("train.py", tmp_path)(Context(0, 1, 0, state_dir=tmp_path / "state"))
        (thread,) = set(threading.enumerate()) - others
        del task
        gc.collect()
        assert thread.is_alive()
    assert not thread.is_alive()
