"""The template `diloco` equals DiLoCo written with PyTorch's own optimizers, although workers and
coordinator crash.
"""

import sys
from unittest.mock import patch

import numpy as np
import pytest

from support.diloco import SITES, train_diloco
from tests.examples.conftest import TEMPLATES
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario
from tests.reference.scripts.threads import script_threads

pytestmark = pytest.mark.fresh_process
JOB = {
    "rounds": 3,
    "task.script.path": "train.py",
    "task.script.args": ["--site", "{index}", "--sites", str(SITES), "--steps", "{steps}"],
    "aggregation.serverOptimizer": "nesterov",
    "aggregation.weighting": "equal",
    "workload.steps": 4,
    "workers.replicas": SITES,
    "quorum.percent": 100,
}


def run(folder, faults):
    text = (TEMPLATES["diloco"] / "train.py").read_text()
    with patch.object(sys, "path", [str(folder), *sys.path]), script_threads(text, folder):
        return run_job(Scenario(0, JOB, faults), folder)


@pytest.mark.long
def test_it_equals_the_algorithm_by_hand_and_crashes_change_no_byte(tmp_path_factory, monkeypatch):
    monkeypatch.chdir(tmp_path_factory.mktemp("saved"))
    calm, crashed = (
        run(tmp_path_factory.mktemp("job"), faults)
        for faults in (Faults(), Faults(worker_crashes={9, 14}, coordinator_crashes={19}))
    )
    assert {"restart", "reconnect"} <= {event.get("kind") for event in crashed.events}
    for name, expected in train_diloco(rounds=3, round_steps=4).state_dict().items():
        # Softmax ignores the bias of the keys, so Adam follows the rounding errors of its gradient.
        if not name.endswith("in_proj_bias"):
            np.testing.assert_allclose(calm.model[name], expected, atol=1e-5, err_msg=name)
        assert crashed.model[name].tobytes() == calm.model[name].tobytes()
