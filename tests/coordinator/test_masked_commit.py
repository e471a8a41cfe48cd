"""A masked sum is checked while the model is written. What that reveals precedes the commit."""

import json
from unittest.mock import patch

import pytest

from fedcore.privacy.secure_aggregation.encoding import EncodedUpdate
from support.markers import long_except
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario, expand

WAYS = {
    "mean": {},
    "server optimizer": {"aggregation.serverOptimizer": "fedavgm"},
    "strategy": {"strategy.entrypoint": "fedcore.strategy:FedAvg"},
    "bucket": {"coordinator.checkpoint.url": "s3://bucket/run"},
}


def run(folder, way):
    """Run one round, in which the large updates of two workers cancel."""
    options = {
        "task.entrypoint": "support.drift_task:Cancelling",
        "rounds": 1,
        "workers.replicas": 3,
        "security.secureAggregation.mode": "required",
        "transport.exactBytes": 0,
    }
    spec = expand(options | WAYS[way]) | {"task.parameters": {"values": "70000"}}
    return run_job(Scenario(0, spec, Faults()), folder)


@pytest.mark.parametrize("way", long_except(WAYS, ["mean"]))
def test_the_checkpoint_has_the_event_of_lost_precision(tmp_path, way):
    record = run(tmp_path, way)
    assert record.summary["tensors_imprecise"] == ["w"]
    state = json.loads((tmp_path / "run/versions/000001.json").read_bytes())
    assert state["closed"][0] == ["precision_lost", {"round": 1, "tensors": ["w"]}]


@pytest.mark.parametrize("way", long_except(WAYS, ["mean"]))
def test_a_sum_that_is_invalid_only_at_its_end_leaves_no_version(tmp_path, way):
    def mask_and_spoil(update, *arguments, mask=EncodedUpdate.mask):
        body = bytearray(mask(update, *arguments))
        body[-1] = (body[-1] + 0x20) % 256  # in the highest bits of the last word
        return memoryview(body)

    with patch.object(EncodedUpdate, "mask", mask_and_spoil):
        record = run(tmp_path, way)
    assert record.summary["phase"] == "Failed"
    assert "a worker sent wrong values or masks" in record.summary["message"]
    assert not list(tmp_path.glob("run/versions/000001*"))
