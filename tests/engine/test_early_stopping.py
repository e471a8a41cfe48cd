"""Early stopping and the best model do not depend on when the coordinator is killed."""

import random

import pytest

from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

JOB = {
    "rounds": 40,
    "task.entrypoint": "support.scored_task:OverfittingTask",
    "workers.replicas": 4,
    "workers.evaluators": 1,
    "quorum.percent": 100,
    "workload.policy": "fixed",
    "coordinator.checkpoint.keep": 2,
    "evaluation.metric": "rmse",
}
STOPS = {
    "NoImprovement": {"evaluation.patience": 3},
    "TargetReached": {"evaluation.metric": "test_rmse", "evaluation.target": 0.45},
}
SECURE = {"security.secureAggregation.mode": "required"}


def outcome(folder, spec, crashes=()):
    folder.mkdir()
    record = run_job(
        Scenario(0, spec, Faults(coordinator_crashes=set(crashes)), is_random=True), folder
    )
    summary = {
        key: record.summary.get(key)
        for key in ("reason", "message", "rounds_completed", "best", "target_round", "metrics")
    }
    files = [
        (folder / "run" / name).read_bytes() for name in ("model.safetensors", "best.safetensors")
    ]
    return (summary, files), record.summary["coordinator_restarts"]


@pytest.mark.long
@pytest.mark.parametrize(
    "seeds", [range(2), pytest.param(range(2, 100), marks=pytest.mark.long)], ids=["few", "many"]
)
@pytest.mark.parametrize("secure", [{}, SECURE], ids=["plain", "secure"])
@pytest.mark.parametrize("reason", STOPS)
def test_the_same_round_and_the_same_bytes(reason, secure, seeds, tmp_path):
    expected, _ = outcome(tmp_path / "control", JOB | STOPS[reason])
    summary, (last, best) = expected
    assert summary["reason"] == reason
    assert summary["rounds_completed"] == (
        summary["target_round"] if reason == "TargetReached" else summary["best"]["round"] + 3
    )
    assert (last == best) == (reason == "TargetReached")
    restarts = 0
    for seed in seeds:
        requests = (summary["rounds_completed"] + 1) * (35 if secure else 10)
        found, count = outcome(
            tmp_path / str(seed),
            JOB | STOPS[reason] | secure,
            random.Random(seed).sample(range(requests), 7),
        )
        assert found == expected, seed
        restarts += count
    assert restarts >= 2 * len(seeds)
