"""Masked runs end with the same bytes as a plain run, whoever is killed."""

from __future__ import annotations

import os
import shutil
import signal

import pytest

from fedcore.runs.caveats import describe_caveats
from fedcore.runs.summary import RunSummary
from support.runs import TASK, Runs, children, wait_for_file
from support.sum_faults_task import FAULTS

pytestmark = pytest.mark.integration

PLAIN = {"spec.rounds": 4, "spec.workers.replicas": 4}
MASKED = PLAIN | {"spec.security.secureAggregation.mode": "required"}


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    """Return the result of a plain run, in which workers arrive in another order than in the masked
    ones.
    """
    folder = tmp_path_factory.mktemp("plain")
    shutil.copy(TASK, folder)
    runs = Runs(folder)
    done = runs.run(PLAIN, "--slow", "worker-0=8")
    assert done.exit_code == 0, done.stderr
    return done


def assert_same(done, plain):
    assert done.exit_code == 0, done.stderr
    assert done.model == plain.model
    assert {row["accepted"] for row in done.rounds if row["outcome"] == "full"} == {"4"}
    done.assert_nothing_counted_twice()


def test_masked_run_has_the_same_bytes(runs, plain):
    done = runs.run(MASKED)
    assert_same(done, plain)
    uploaded = {int(row["bytes"]) for row in done.updates}
    assert uploaded == {50_000 * 40}
    assert {(event["train_loss"], str(event["metrics"])) for event in done.named("update")} == {
        (None, "{}")
    }
    for column in ("train_loss", "loss"):
        assert [float(row[column]) for row in done.rounds] == pytest.approx(
            [float(row[column]) for row in plain.rounds]
        )


def test_rounds_that_ask_some_of_the_workers(runs):
    """A model that stays the same does not tie later rounds to the same workers."""
    more = {
        "spec.workers.replicas": 6,
        "spec.quorum.workersPerRound": 3,
        "spec.task.entrypoint": "drift_task:WarmingUp",
    }
    masked = runs.run(MASKED | more, "--kill", "coordinator@3")
    assert masked.exit_code == 0, masked.stderr
    masked.assert_nothing_counted_twice()
    assert len({row["worker"] for row in masked.updates}) > 3


@pytest.mark.long
@pytest.mark.parametrize("workers", [4, 8, 40])
def test_workers_and_coordinator_killed_at_each_step(runs, workers):
    shutil.copy(TASK.with_name("sum_faults_task.py"), runs.folder)
    more = {
        "spec.workers.replicas": workers,
        "spec.rounds": len(FAULTS),
        "spec.quorum.roundTimeoutSeconds": 300,
    }
    faults = {
        "spec.task.entrypoint": "sum_faults_task:task",
        "spec.coordinator.maxRestarts": 4,
        "spec.workers.maxRestartsPerWorker": 4,
    }
    masked = runs.run(MASKED | more | faults, limit=600)
    assert masked.exit_code == 0, masked.stderr[-5000:]
    assert {tuple(path.stem.split("-")) for path in runs.folder.glob("*.killed")} == set(FAULTS)
    assert (masked.summary["worker_restarts"], masked.summary["coordinator_restarts"]) == (4, 4)
    assert masked.model == runs.run(PLAIN | more, run_dir=runs.folder / "plain", limit=600).model


def test_a_worker_killed_while_others_train(runs, plain):
    assert_same(runs.run(MASKED, "--kill", "worker-2@2"), plain)


def test_coordinator_killed_when_members_may_have_agreed(runs, plain):
    process = runs.start(MASKED)
    runs.wait_for(process, "listening")
    coordinator = children(process)["coordinator"].pid
    wait_for_file(runs.run_dir / "masked-sum" / "state.json")
    os.kill(coordinator, signal.SIGKILL)
    assert_same(runs.finish(process), plain)


def test_an_upload_may_be_much_longer_than_the_model(runs):
    done = runs.run(
        MASKED
        | {
            "spec.task.parameters.values": 100000,
            "spec.rounds": 1,
        }
    )
    assert {(row["result"], row["bytes"]) for row in done.updates} == {("accepted", "4000000")}


def test_a_job_that_loses_the_change_of_a_tensor_says_so(runs):
    changes = {
        "spec.task.entrypoint": "drift_task:Cancelling",
        "spec.transport.exactBytes": 0,
        "spec.rounds": 1,
        "spec.workers.replicas": 3,
    }
    done = runs.run(MASKED | changes)
    assert (done.exit_code, done.summary["tensors_imprecise"]) == (0, ["w"])
    assert "precision_lost" in done.stderr
    assert describe_caveats(RunSummary.from_json(done.summary))[0].startswith(
        "secure aggregation lost precision in w; "
    )
