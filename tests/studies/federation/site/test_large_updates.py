"""Sites under a hub save the state of a large update during its upload."""

from contextlib import closing

import numpy as np
import pytest
import safetensors.numpy

from support.programs import program
from tests.studies.slurm.federation import SlurmFederation

# Each update depends on the last one's state. It has to come from the file, because the evaluation
# in between changes it in memory.
_SCRIPT = """
import numpy as np, fedcore
from fedcore.client.lifecycle import LARGE_UPDATE_BYTES

class Momentum:
    value = np.ones(5000, np.float32)
    def state_dict(self):
        return self.value
    def load_state_dict(self, state):
        self.value = state

def evaluate():
    momentum.value[:] = 0
    return {"samples": 120, "loss": 1.0}

model = {"w": np.zeros(LARGE_UPDATE_BYTES // 4, np.float32)}
momentum = Momentum()
for epoch in fedcore.epochs(2, model, momentum, samples=120, evaluate=evaluate):
    momentum.value *= 2
    model["w"] += momentum.value[0]
"""
_SPEC = {
    "rounds": 2,
    "task": {"script": {"path": "train.py"}},
    "quorum": {"percent": 60},
    "security": {"secureAggregation": {"mode": "off"}},
}


@pytest.mark.long
@pytest.mark.linux
def test_a_script_in_the_sandbox_goes_on_from_that_state(tmp_path):
    program("bwrap")
    with closing(SlurmFederation(tmp_path / "a", None, _SPEC, {"train.py": _SCRIPT})) as federation:
        federation.configure()
        federation.begin()
        model = safetensors.numpy.load(federation.finish())
        trainings = [line for line in federation.audit("asked") if line["kind"] == "train"]
    assert [line["may_sit_out"] for line in trainings] == [True, True]
    assert np.unique(model["w"]).tolist() == [2 + 4]
