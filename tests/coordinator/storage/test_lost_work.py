"""Whole jobs that are continued after their end, some of them from damaged files."""

import json
import shutil
from datetime import timedelta
from unittest.mock import patch

import pytest

from fedcore.coordinator.aggregator import Aggregator
from fedcore.coordinator.errors import StartupError
from fedcore.protocol.events import QuorumLost, QuorumRegained, RunStarted, current_time
from fedcore.protocol.run_files import EVENTS
from fedcore.runs import event_log
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.continuation import RunMismatchError, reopen_run
from fedcore.runs.event_reader import read_events
from fedcore.runs.state import RunState
from fedcore.runs.summary import RunSummary, summarize
from tests.reference.compare import assert_same_tensors
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario, expand

SECURE = {"security.secureAggregation.mode": "required"}


def run(folder, options, faults=None):
    folder.mkdir(exist_ok=True)
    spec = expand({"aggregation.serverOptimizer": "fedavgm", "workload.policy": "fixed", **options})
    return run_job(
        Scenario(
            0, spec | {"task.parameters": {"traits": "personal", "odd": ""}}, faults or Faults()
        ),
        folder,
    )


def flip(path, position=-3):
    content = bytearray(path.read_bytes())
    content[position] ^= 1
    path.write_bytes(content)


def assert_same_result(continued, whole):
    assert continued.summary["phase"] == "Succeeded", continued.summary["message"]
    assert_same_tensors(continued.model, whole.model, "the model")
    for index, (_, state) in whole.finished.items():
        assert_same_tensors(continued.finished[index][1], state, "the client state")
    for key in ("rounds_completed", "metrics", "best"):
        assert continued.summary.get(key) == whole.summary.get(key)


@pytest.mark.integration
@pytest.mark.parametrize("options", [{}, SECURE], ids=["plain", "secure"])
@pytest.mark.parametrize(
    "stop",
    [{"evaluation.target": 1e9}, {"evaluation.patience": 1, "evaluation.minDelta": 1e9}],
    ids=str,
)
def test_a_run_that_has_stopped_early_continues_only_without_the_cause(tmp_path, options, stop):
    options = options | {"evaluation.metric": "loss"}
    assert run(tmp_path / "parts", options | stop).summary["rounds_completed"] < 3
    with pytest.raises(RunMismatchError, match="has stopped early"):
        run(tmp_path / "parts", options | stop | {"rounds": 5})
    assert_same_result(run(tmp_path / "parts", options), run(tmp_path / "whole", options))


@pytest.mark.integration
def test_a_privacy_budget_is_not_stretched_over_more_rounds(tmp_path):
    options = {
        "privacy.unit": "client",
        "privacy.epsilon": 8,
        "aggregation.serverOptimizer": None,
        "rounds": 1,
    }
    assert run(tmp_path, options).summary["phase"] == "Succeeded"
    with pytest.raises(RunMismatchError, match="privacy budget"):
        run(tmp_path, options | {"rounds": 2})


@pytest.mark.integration
@pytest.mark.parametrize("options", [{}, SECURE], ids=["plain", "secure"])
@pytest.mark.parametrize("name", ["000002.json", "000002.optimizer", "missing"])
def test_a_damaged_checkpoint_is_reported_and_its_round_repeated(tmp_path, options, name):
    run(tmp_path / "parts", options | {"rounds": 2})
    versions = tmp_path / "parts/run/versions"
    if name == "missing":
        (versions / "000002.json").unlink()
    else:
        flip(versions / name)
    continued = run(tmp_path / "parts", options)
    assert_same_result(continued, run(tmp_path / "whole", options))
    [caveat] = [
        one
        for one in describe_caveats(RunSummary.from_json(continued.summary))
        if "went back to the model after 1 round" in one
    ]
    assert name in caveat
    assert name == "missing" or (versions / "damaged" / name).exists()


@pytest.mark.integration
def test_sites_repeat_a_secure_round_only_after_their_approval(tmp_path, capfd):
    options = {"workers.sites": True}
    run(tmp_path, options | {"rounds": 2})
    flip(tmp_path / "run/versions/000002.safetensors")
    refused = run(tmp_path, options)
    assert (
        max(event["version"] for event in refused.events if event["event"] == "checkpoint_written")
        == 2
    )
    assert "its site has to approve that rounds are repeated" in json.dumps(refused.events)
    assert (
        run(tmp_path, options, Faults(approved_rollback="1:1")).events[-1].get("phase")
        != "Succeeded"
    )
    assert run(tmp_path, options, Faults(approved_rollback="1:2")).summary["rounds_completed"] == 3


def fail_with_a_stored_sum(folder, options):
    """Run a masked job that ends after it has stored the sum of round 1."""
    with patch.object(Aggregator, "_reduce_and_commit", side_effect=OSError("the disk is full")):
        assert run(folder, options).summary["reason"] == "CheckpointFailed"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "field"),
    [
        pytest.param({}, "workers_with_state", id="client states"),
        pytest.param({"privacy.unit": "record", "privacy.epsilon": 8}, "epsilon", id="budget"),
    ],
)
def test_a_stored_masked_sum_keeps_what_its_workers_have_reported(tmp_path, options, field):
    options = SECURE | options | {"rounds": 1}
    fail_with_a_stored_sum(tmp_path / "parts", options)
    continued = run(tmp_path / "parts", options)
    whole = run(tmp_path / "whole", options)
    assert continued.summary.get(field) == whole.summary[field]


@pytest.mark.integration
def test_a_damaged_masked_sum_is_not_unmasked(tmp_path):
    fail_with_a_stored_sum(tmp_path / "parts", SECURE)
    flip(tmp_path / "parts/run/masked-sum/words")
    continued = run(tmp_path / "parts", SECURE)
    assert "masked sum" in continued.summary["rollbacks"][0]["problem"]
    assert_same_result(continued, run(tmp_path / "whole", SECURE))


def test_a_damaged_best_model_is_not_published(tmp_path):
    options = {
        "evaluation.metric": "loss",
        "evaluation.mode": "min",
        "coordinator.checkpoint.keep": 2,
    }
    best = run(tmp_path, options | {"rounds": 4}).summary["best"]["round"]
    flip(tmp_path / f"run/versions/retained/{best:06d}.safetensors")
    continued = run(tmp_path, options | {"rounds": 5})
    assert (continued.summary["best"]["round"], continued.best) == (best, None)
    assert any(
        "best.safetensors is missing" in one
        for one in describe_caveats(RunSummary.from_json(continued.summary))
    )


def test_client_state_is_not_reset_silently_if_the_run_goes_back_too_far(tmp_path):
    run(tmp_path, {})
    for number in (2, 3):
        flip(tmp_path / f"run/versions/{number:06d}.json")
    continued = run(tmp_path, {"rounds": 4})
    assert continued.events[-1].get("phase") != "Succeeded"
    assert "the client state of round 1 is needed" in json.dumps(continued.events)


@pytest.mark.integration
@pytest.mark.parametrize("options", [{}, SECURE], ids=["plain", "secure"])
@pytest.mark.parametrize("said", ["is damaged", "is needed"])
def test_a_worker_does_not_train_from_a_damaged_or_outdated_state(tmp_path, options, said):
    run(tmp_path, options | {"rounds": 2})
    (path,) = tmp_path.glob("state-1/*/.fedcore/state/000002.*")
    flip(path, -12) if said == "is damaged" else path.unlink()
    continued = run(tmp_path, options)
    assert continued.events[-1].get("phase") != "Succeeded"
    assert f"the client state of round 2 {said}" in json.dumps(continued.events)


@pytest.mark.integration
@pytest.mark.parametrize(
    "options",
    [{}, {"workers.sites": True, "security.secureAggregation.mode": "off"}],
    ids=["plain", "sites"],
)
def test_a_task_that_has_lost_its_own_state_stops(tmp_path, options):
    run(tmp_path, options | {"rounds": 2})
    shutil.rmtree(tmp_path / "state-1")
    continued = run(tmp_path, options | {"rounds": 4})
    updates = [event for event in continued.events if event["event"] == "update"]
    assert {event["round"] for event in updates if event["worker"].endswith("-1")} <= {0, 1, 2}
    cause = "its state directory cannot be used" if options else "its state of round 2 is gone"
    assert cause in json.dumps(continued.events)


def test_a_run_without_any_checkpoint_does_not_start_over(tmp_path):
    run(tmp_path, {"rounds": 2})
    shutil.rmtree(tmp_path / "run/versions")
    with pytest.raises(StartupError, match="has 2 rounds, but no checkpoint"):
        run(tmp_path, {})


def test_the_final_model_can_be_overwritten_and_the_event_log_lost(tmp_path):
    first = run(tmp_path / "parts", {"rounds": 2})
    flip(tmp_path / "parts/run/model.safetensors")
    (tmp_path / "parts/run" / EVENTS).unlink()
    continued = run(tmp_path / "parts", {})
    assert ("rollbacks" in continued.summary, continued.summary["rounds_completed"]) == (False, 3)
    assert continued.summary["run_id"] == first.summary["run_id"]
    assert_same_tensors(continued.model, run(tmp_path / "whole", {}).model, "the model")


def test_torn_lines_in_the_event_log_are_passed_over(tmp_path):
    run(tmp_path / "parts", {"rounds": 2})
    path = tmp_path / "parts/run" / EVENTS
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(
        b"".join(
            [
                *lines[:2],
                b'{"event": "round_opened"}\n',
                lines[2][:30],
                bytes(99),
                b"\xff\n",
                *lines[2:],
                lines[2][:30],
            ]
        )
    )
    assert_same_result(run(tmp_path / "parts", {}), run(tmp_path / "whole", {}))


@pytest.mark.parametrize("jump", [86_400, -86_400])
def test_a_clock_jump_is_not_running_time(tmp_path, monkeypatch, jump):
    clocks = {"wall": current_time(), "monotonic": 0.0}
    monkeypatch.setattr(event_log, "current_time", lambda: clocks["wall"])
    monkeypatch.setattr(event_log, "monotonic", lambda: clocks["monotonic"])
    log, lost = event_log.EventLog(tmp_path), QuorumLost(round=1, live=0, required=1)
    for event, skipped in [
        (RunStarted(rounds=1, workers=1, required=1), 0),
        (lost, jump),
        (QuorumRegained(round=1, lost_s=1), 0),
        (lost, 0),
    ]:
        log.append(event)
        clocks = {
            "wall": clocks["wall"] + timedelta(seconds=60 + skipped),
            "monotonic": clocks["monotonic"] + 60,
        }
    log.close()
    past = list(read_events(tmp_path / EVENTS))
    assert (
        RunState.of(past).active_seconds
        == summarize(past, run_dir=tmp_path).to_json()["duration_s"]
        == 180
    )
    assert RunState.of(past[:3]).lost_seconds == 60

    reopen_run(tmp_path, continuations=1)
    past = list(read_events(tmp_path / EVENTS))
    assert (RunState.of(past).active_seconds, RunState.of(past).lost_seconds) == (0, 0)
