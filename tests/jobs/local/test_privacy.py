"""Private jobs with real processes: what is shown, and what the ledgers say after kills."""

import json
import shutil

import pytest
from safetensors.numpy import load_file

from fedcore.privacy.ledger import read_ledger
from tests.cluster.places import REPOSITORY

pytestmark = pytest.mark.integration

PRIVATE = ("--set=spec.task.entrypoint=private_task:PrivateMean", "--set=spec.privacy.epsilon=1")
MASKED = ("--set=spec.security.secureAggregation.mode=required",)


@pytest.fixture(autouse=True)
def _task(runs):
    shutil.copy(REPOSITORY / "tests/support/private_task.py", runs.folder)


def charged(runs, index):
    return [one.round for one in read_ledger(runs.run_dir / f"state/worker-{index}.ledger")]


def final_mean(runs):
    return load_file(runs.run_dir / "model.safetensors")["mean"][0]


def test_a_job_spends_its_budget_and_its_seed_does_not_repeat_the_noise(runs):
    done = runs.run(*PRIVATE, "--workers=1", "--report")
    assert (done.exit_code, done.summary["reason"]) == (0, "Completed"), done.stderr
    first, second, last = (float(row["epsilon"]) for row in done.rounds)
    assert first < second < 0.99 < last <= 1
    assert {row["train_loss"] for row in done.rounds} == {""}
    assert "epsilon 1.00" in done.stdout + done.stderr
    assert "privacy budget spent" in (runs.run_dir / "report.html").read_text()
    shown = json.loads(runs.command("privacy", "run/state/worker-0.ledger", "--json").stdout)
    assert (shown["epsilon"], shown["runs"][0]["steps"]) == (done.summary["epsilon"], 15)
    noise = read_ledger(runs.run_dir / "state/worker-0.ledger")[0].noise_multiplier
    assert done.summary["noise_multiplier"] == noise
    assert f"noise multiplier {noise:.3g}" in " ".join((done.stdout + done.stderr).split())
    mean = final_mean(runs)
    assert mean == pytest.approx(0.5, abs=0.1)
    shutil.rmtree(runs.run_dir)
    assert runs.run(*PRIVATE, "--workers=1").exit_code == 0
    assert final_mean(runs) != mean


def test_a_training_that_was_killed_is_spent_and_the_job_succeeds_a_round_early(runs):
    done = runs.run(*PRIVATE, *MASKED, "--set=spec.task.parameters.dies=2")
    assert done.summary["noise_multiplier"] >= 0.5
    assert (done.exit_code, done.summary["reason"], done.summary["rounds_completed"]) == (
        0,
        "PrivacyBudgetSpent",
        2,
    ), done.stderr
    assert "round 3 would exceed the privacy budget of worker-0" in done.stdout + done.stderr
    assert charged(runs, 0) == [1, 2, 2]
    assert [float(path.read_text()) for path in runs.run_dir.glob("state/*/final")] == [
        final_mean(runs)
    ] * 3


def test_each_training_is_charged_when_the_coordinator_is_killed(runs):
    done = runs.run(*PRIVATE, "--rounds=6", "--kill=coordinator@2")
    assert (done.exit_code, done.summary["coordinator_restarts"]) == (0, 1), done.stderr
    assert done.summary["epsilon"] <= 1
    for index in range(3):
        assert charged(runs, index) == list(
            map(int, (runs.run_dir / f"state/worker-{index}/trainings").read_text().split())
        )


def test_a_trial_names_a_task_without_noise(runs):
    runs.job.write_text(runs.job.read_text() + "  privacy: {epsilon: 1}\n")
    done = runs.command("validate", "--try", "job.yaml")
    assert (done.exit_code, "its task adds no noise" in done.stderr) == (2, True)
