"""Clipping limits what a worker that pulls the other way does to the model."""

import numpy as np
import pytest
from safetensors.numpy import load_file

pytestmark = pytest.mark.integration

ODD = {"spec.task.entrypoint": "drift_task:Contrary", "spec.rounds": 2}


def test_an_update_is_clipped_before_it_is_masked(runs):
    masked = {
        "spec.security.secureAggregation.mode": "required",
    }
    done = runs.run(
        ODD
        | masked
        | {
            "spec.aggregation.clipNorm": 6,
            "spec.aggregation.maxNorm": 6,
        }
    )
    assert done.exit_code == 0, done.stderr
    step = np.average([1, -6 / 5, 1], weights=[100, 101, 102])
    assert load_file(done.run_dir / "model.safetensors")["w"] == pytest.approx(
        [2 * 3 * step, 2 * 4 * step], rel=1e-4
    )
    assert ["update_clipped" in done.log(f"worker-{index}") for index in range(3)] == [
        False,
        True,
        False,
    ]


@pytest.mark.long
def test_two_groups_compress_their_sums_to_different_steps(runs):
    masked = {
        "spec.security.secureAggregation.mode": "required",
        "spec.transport.compression": "true",
        "spec.workers.replicas": 34,
        "spec.quorum.roundTimeoutSeconds": 300,
    }
    done = runs.run(ODD | masked, limit=600)
    step = np.average([1, -10] + [1] * 32, weights=range(100, 134))
    weights = load_file(done.run_dir / "model.safetensors")["w"]
    assert weights == pytest.approx([2 * 3 * step, 2 * 4 * step], rel=0.01)
