"""Measure differential privacy: ``python -m bench privacy`` for accuracy and epsilon,
``python -m bench audit`` for planted records.
"""

from __future__ import annotations

import json
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from safetensors.numpy import load_file

from bench.figures import machine, spread, tell
from bench.job import FEDCORE, ROOT
from fedcore.privacy.ledger import read_ledger
from fedcore.protocol.messages import DEFAULT_DELTA
from fedcore.protocol.run_files import MODEL
from fedcore.tasks import Context
from fedcore.tasks.mnist.cnn import task as mnist_task
from tests.support.privacy_audit import opacus_epsilon


def measure_privacy(seeds: int) -> dict[str, Any]:
    """Train examples/private.yaml, and test its model on all test images.

    The control is examples/mnist.yaml: the same model, data and epochs without noise.
    """
    pairs = [(_train("private", seed), _train("mnist", seed)) for seed in range(seeds)]
    return {
        "bench": "privacy",
        "seeds": seeds,
        **spread("accuracy", [ours["metrics"]["accuracy"] for ours, _ in pairs]),
        **spread("control_accuracy", [control["metrics"]["accuracy"] for _, control in pairs]),
        **spread(
            "ratio", [ours["duration_s"] / control["duration_s"] for ours, control in pairs], 2
        ),
        **spread("epsilon", [ours["epsilon"] for ours, _ in pairs]),
        **spread("opacus_epsilon", [ours["opacus"] for ours, _ in pairs]),
        **machine(),
    }


def _train(example: str, seed: int) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as folder:
        words = [
            "run",
            f"examples/{example}.yaml",
            f"--seed={seed}",
            f"--run-dir={folder}",
            "--no-report",
            "--json",
        ]
        alike = [
            "--set=spec.quorum.percent=100",
            "--set=spec.workload.policy=fixed",
            "--set=spec.task.parameters.partition=iid",
        ]
        summary = json.loads(
            subprocess.run(
                [*FEDCORE, *words, *alike], cwd=ROOT, check=True, capture_output=True
            ).stdout
        )
        epsilons = [
            opacus_epsilon(read_ledger(path), DEFAULT_DELTA)
            for path in Path(folder).glob("state/*.ledger")
        ]
        whole = mnist_task(Context(0, 1, seed))  # the metrics of a private job are noisy
        summary["metrics"] = whole.evaluate(load_file(Path(folder, MODEL))).metrics
    tell(f"privacy: {example}, seed {seed}: accuracy {summary['metrics']['accuracy']:.4f}")
    return {**summary, "opacus": max(epsilons, default=None)}
