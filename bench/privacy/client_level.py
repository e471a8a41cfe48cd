"""Measure client-level differential privacy with 1,000 simulated MNIST clients:
``python -m bench client-privacy``.

It needs the full dataset, from the folder ``FEDCORE_DATA`` or from a download.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bench.harness.figures import spread, summarize, tell
from bench.harness.job import run_job, temporary_folder
from fedcore.privacy.ledger import read_ledger
from fedcore.protocol.messages import DEFAULT_DELTA
from fedcore.protocol.run_files import LEDGER
from tests.support.privacy_audit import opacus_epsilon

if TYPE_CHECKING:
    from collections.abc import Sequence

_CLIENTS = 1000
_PER_ROUND = 200
_ROUNDS = 60
_CLIP = 0.3
_PARAMETERS = {
    "dataset": "full",
    "partition": "iid",
    "batchSize": "15",
    "learningRate": "0.1",
    "momentum": "0.5",
}


def measure_client_privacy(epsilons: Sequence[float], seeds: int) -> dict[str, Any]:
    """Train the numpy perceptron with each budget.

    The control is the same job without ``privacy``: no clipping and no noise.
    """
    budgets = []
    for epsilon in epsilons:
        runs = [_train(epsilon, seed) for seed in range(seeds)]
        budgets.append({"budget": epsilon, **summarize(runs)})
    return {
        "clients": _CLIENTS,
        "clients_per_round": _PER_ROUND,
        "rounds": _ROUNDS,
        "delta": DEFAULT_DELTA,
        "seeds": seeds,
        "budgets": budgets,
        **spread("control_accuracy", [_train(None, seed)["accuracy"] for seed in range(seeds)]),
    }


def _train(epsilon: float | None, seed: int) -> dict[str, float]:
    spec = {
        "rounds": _ROUNDS,
        "seed": seed,
        "task": {"entrypoint": "fedcore.tasks.mnist:numpy_task", "parameters": _PARAMETERS},
        "workers": {"replicas": _CLIENTS},
        "quorum": {"workersPerRound": _PER_ROUND},
        "evaluation": {"everyRounds": 0},
    }
    if epsilon is not None:  # the test images are public
        spec["privacy"] = {
            "unit": "client",
            "epsilon": epsilon,
            "clip": _CLIP,
            "revealMetrics": True,
        }
    with temporary_folder() as folder:
        summary = run_job(folder, spec, "--simulate")
        charges = [] if epsilon is None else read_ledger(folder / "run" / LEDGER)
    result = {"accuracy": summary["metrics"]["accuracy"]}
    tell(
        f"client-privacy: epsilon {epsilon}, seed {seed}: accuracy {result['accuracy']:.4f} after "
        f"{summary['rounds_completed']} rounds"
    )
    if not charges:
        return result
    opacus = opacus_epsilon(charges, DEFAULT_DELTA)
    return {
        **result,
        "epsilon": summary["epsilon"],
        "opacus_epsilon": opacus,
        "noise_multiplier": charges[0].noise_multiplier,
    }
