"""The apps in examples/flower give what Flower's own simulation gives.

With ``-s``, the differences are printed.
"""

import json
import runpy
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

pytestmark = pytest.mark.flower

ROOT = Path(__file__).parents[3]
NODES = 3


def evaluate_afresh(app, weights):
    """Return the accuracy of a delivered model on the validation data of all nodes, with the app's
    own functions.
    """
    task = runpy.run_path(str(next(app.glob("*/task.py"))))
    samples, accuracies = [], []
    for node in range(NODES):
        if app.name == "pytorch":
            import torch

            model, (_, data) = task["create_model"](), task["load_data"](node, NODES)
            model.load_state_dict(
                {name: torch.tensor(weights[name]) for name in model.state_dict()}
            )
            count, accuracy = len(data), task["test"](model, data)
        elif app.name == "scikit-learn":
            _, (x, y) = task["load_data"](node, NODES)
            count, accuracy = len(y), task["create_model"]([weights["0"], weights["1"]]).score(x, y)
        else:
            _, (x, y) = task["load_data"](node)
            count, accuracy = len(y), task["test"]([weights["0"], weights["1"]], x, y)[1]
        samples.append(count)
        accuracies.append(accuracy)
    return np.average(accuracies, weights=samples)


@pytest.mark.parametrize(
    "name", ["numpy", "scikit-learn", "pytorch", "numpy-client", "custom-strategy"]
)
def test_an_app_gives_the_same_result_as_in_flower(name, run_app, tmp_path):
    app = ROOT / "examples/flower" / name
    command = [
        sys.executable,
        "-P",
        ROOT / "tests/integrations/flower/flower_simulation.py",
        app,
        str(NODES),
        "{}",
    ]
    control = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert control.returncode == 0, control.stderr
    run = run_app(app, "--workers", NODES, "coordinator.checkpoint.keep=10")

    first = load_file(run.folder / "run/versions/000001.safetensors")
    with np.load(tmp_path / "first_round.npz") as expected:
        assert {name for name in first if not name.startswith("fedcore.")} == set(expected)
        difference = max(
            abs(first[name] - array).max()
            for name, array in expected.items()
            if first[name].dtype.kind == "f"
        )
    accuracy, expected_accuracy = (
        run.summary["metrics"]["accuracy"],
        json.loads((tmp_path / "control.json").read_text())["accuracy"],
    )
    print(
        f"{name}: weights differ by {difference:.1e}; accuracy {accuracy:.4f}, in Flower "
        f"{expected_accuracy:.4f}"
    )
    assert difference <= 1e-6
    assert accuracy > 0.7
    assert accuracy == pytest.approx(expected_accuracy, abs=0.005)
    assert accuracy == pytest.approx(evaluate_afresh(app, run.weights), rel=1e-6)

    if name != "custom-strategy":
        killed = run_app(app, "--workers", NODES, "--kill", "coordinator@3")
        assert killed.summary["coordinator_restarts"] == 1
        assert (killed.bytes, killed.summary["metrics"]) == (run.bytes, run.summary["metrics"])
