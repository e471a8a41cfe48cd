"""examples/mcmahan, whose results on the full dataset are in docs/guides/sweeps.md."""

import json
import runpy
import sys
from pathlib import Path

import numpy as np
import pytest

from fedcore.tasks import Context, Work
from support import warm
from support.limits import HANG_SECONDS

EXAMPLE = Path(__file__).parents[2] / "examples/mcmahan"


def test_a_step_equals_that_of_pytorch():
    torch = pytest.importorskip("torch")
    # Ten images: one batch.
    task = runpy.run_path(str(EXAMPLE / "task.py"))["task"](
        Context(0, 1200, 0, {"dataset": "shipped"})
    )
    weights = task.initial_weights(0)
    assert sum(array.size for array in weights.values()) == 199_210
    tensors = {name: torch.tensor(array, requires_grad=True) for name, array in weights.items()}
    values = torch.tensor(task.images) / 255
    for layer in range(3):
        values = (values.relu() if layer else values) @ tensors[f"{layer}.weight"] + tensors[
            f"{layer}.bias"
        ]
    loss = torch.nn.functional.cross_entropy(values, torch.tensor(task.labels).long())
    loss.backward()

    trained = task.train(weights, Work(epochs=1, seed=0, round=1))
    assert trained.loss == pytest.approx(loss.item(), rel=1e-5)
    for name, tensor in tensors.items():
        np.testing.assert_allclose(
            trained.weights[name], (tensor - 0.1 * tensor.grad).detach(), atol=1e-6
        )


@pytest.mark.long
def test_shards_need_more_rounds_than_iid_data(tmp_path):
    """The sweep of the documentation, on the subset in the package and with a lower target."""
    rounds = {}
    for partition in ("iid", "shards(2)"):
        options = [
            "--simulate",
            "--json",
            f"--set=spec.task.parameters.partition={partition}",
            "--set=spec.task.parameters.dataset=shipped",
            "--set=spec.evaluation.target=0.85",
        ]
        command = [sys.executable, "-m", "fedcore.cli.main", "run", EXAMPLE, *options]
        done = warm.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=HANG_SECONDS)
        assert done.returncode == 0, done.stderr
        rounds[partition] = json.loads(done.stdout)["target_round"]
    assert 2 * rounds["iid"] < rounds["shards(2)"]
