"""Sites that change nothing leave the model unchanged, whatever the algorithm.

Other frameworks fail this with sampling, masks or a lost site. It needs no reference model, so it
also catches a mistake that the engine and the reference model share.
"""

import numpy as np
import pytest
from safetensors.numpy import load_file

from fedcore.tasks import Trained
from tests.reference import task
from tests.reference.harness import run_job
from tests.reference.jobs import OPTIONS, Faults, Scenario, expand, is_accepted

WEIGHTS = {
    "layer": np.random.default_rng(0).normal(size=(5, 3)).astype(np.float32),
    "batches": np.array([7]),
}
MASKS = {"security.secureAggregation.mode": "required"}
QUORUM = {"quorum.percent": 75, "quorum.graceSeconds": 0}
RULES = [
    (path, name)
    for path in ("aggregation.algorithm", "aggregation.serverOptimizer")
    for name in OPTIONS[path]
]
SITUATIONS = {
    "all sites": {},
    "sampling": {"quorum.workersPerRound": 4},
    "masks": MASKS,
    "a lost site": QUORUM,
    "masks and a lost site": MASKS | QUORUM,
}


class IdleSite:
    def __init__(self, context):
        self.index = context.index

    def samples(self):
        return 1 + 30 * self.index

    def initial_weights(self, seed):
        return WEIGHTS

    def train(self, weights, work):
        task.process.get().train(self.index, work)  # lets the time pass
        return Trained(weights, self.samples())


def jobs():
    for path, name in RULES:
        for situation, settings in SITUATIONS.items():
            options = {"rounds": 3, "workers.replicas": 6, path: name} | settings
            if is_accepted(options):
                yield pytest.param(options, situation, id=f"{name}, {situation}")


@pytest.mark.long
@pytest.mark.parametrize(("options", "situation"), list(jobs()))
def test_the_model_keeps_every_bit(tmp_path, options, situation):
    spec = expand(options) | {"task.entrypoint": f"{__name__}:IdleSite"}
    loses_site = "lost" in situation
    faults = Faults(slow={(5, 2): 500.0} if loses_site else {})
    summary = run_job(Scenario(0, spec, faults), tmp_path).summary
    assert (summary["phase"], summary["rounds_completed"]) == ("Succeeded", 3)
    if loses_site:
        assert summary["participation"]["worker-5"]["rounds_counted"] < 3
    np.testing.assert_equal(load_file(tmp_path / "run/model.safetensors"), WEIGHTS)
