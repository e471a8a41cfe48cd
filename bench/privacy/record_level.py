"""Measure the accuracy and epsilon of DP-SGD: ``python -m bench privacy``."""

from __future__ import annotations

from typing import Any

from safetensors.numpy import load_file

from bench.harness.figures import summarize, tell
from bench.harness.job import ROOT, run_job, temporary_folder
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
    pairs = []
    for seed in range(seeds):
        private = _train("private", seed)
        control = _train("mnist", seed)
        comparison = {
            "accuracy": private["accuracy"],
            "control_accuracy": control["accuracy"],
            "ratio": private["duration_s"] / control["duration_s"],
            "epsilon": private["epsilon"],
            "opacus_epsilon": private["opacus_epsilon"],
        }
        pairs.append(comparison)
    return {"seeds": seeds, **summarize(pairs)}


def _train(example: str, seed: int) -> dict[str, Any]:
    """Return an example's summary, with its exact accuracy and its epsilon according to Opacus."""
    options = [
        f"--seed={seed}",
        "--set=spec.quorum.percent=100",
        "--set=spec.workload.policy=fixed",
        "--set=spec.task.parameters.partition=iid",
    ]
    with temporary_folder() as folder:
        summary = run_job(folder, ROOT / f"examples/{example}.yaml", *options)
        ledgers = [read_ledger(file) for file in folder.glob("run/state/*.ledger")]
        model = load_file(folder / "run" / MODEL)
    epsilons = [opacus_epsilon(ledger, DEFAULT_DELTA) for ledger in ledgers]

    # The metrics of a private job are noisy, so evaluate its model here.
    accuracy = mnist_task(Context(0, 1, seed)).evaluate(model).metrics["accuracy"]
    tell(f"privacy: {example}, seed {seed}: accuracy {accuracy:.4f}")
    return {**summary, "accuracy": accuracy, "opacus_epsilon": max(epsilons, default=None)}
