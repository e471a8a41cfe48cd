"""The summary: its keys, and how it speaks of ends that the coordinator did not write down."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedcore.protocol.reasons import EndReason, Phase
from fedcore.protocol.run_files import RUN_FORMAT
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.state import RunState
from fedcore.runs.summary import End, RunSummary, summarize, summarize_state
from support.events import make_event


def test_a_finished_run(two_rounds):
    assert summarize(two_rounds, run_dir=Path("/runs/a")).to_json() == {
        "schema": RUN_FORMAT,
        "job": "mnist",
        "aggregation": "fedavg",
        "run_id": "r1",
        "phase": "Succeeded",
        "reason": "Completed",
        "message": "",
        "exit_code": 0,
        "rounds_completed": 2,
        "rounds_target": 2,
        "metrics": {"accuracy": 0.875, "loss": 0.5, "f1": 0.8},
        "duration_s": 4.0,
        "quorum": {"required": 2, "rounds_with_quorum": 2},
        "updates": {"accepted": 4, "late": 1, "duplicate": 1, "rejected": 1},
        "participation": {
            "worker-0": {
                "data_share": 0.5,
                "rounds_selected": 2,
                "rounds_counted": 2,
                "epochs": 2.0,
                "seconds": {"training": 0.75, "transfer": 0.5, "waiting": 1.185, "missed": 0.0},
            },
            "worker-1": {
                "data_share": 0.5,
                "rounds_selected": 2,
                "rounds_counted": 2,
                "epochs": 0.75,
                "seconds": {"training": 1.375, "transfer": 0.375, "waiting": 0.685, "missed": 0.0},
            },
        },
        "goodput": 0.4363,
        "workers_left_out": [],
        "workers_unfinished": {},
        "worker_restarts": 1,
        "coordinator_restarts": 0,
        "bytes": {"sent": 1610, "received": 2020},
        "run_dir": "/runs/a",
    }


def test_a_failed_run_after_a_resume(resumed):
    summary = summarize(resumed, run_dir=Path("/runs/a")).to_json()
    assert (summary["phase"], summary["reason"], summary["exit_code"]) == (
        "Failed",
        "QuorumLost",
        3,
    )
    assert summary["rounds_completed"] == summary["quorum"]["rounds_with_quorum"] == 1
    assert summary["metrics"] is None
    assert summary["coordinator_restarts"] == 1
    assert summary["bytes"] == {"sent": 1010, "received": 920}


def test_a_job_that_grew_while_it_ran(two_rounds):
    two_rounds.insert(-1, make_event("spec_changed", 4, rounds=9, workers=4, required=3))
    summary = summarize(two_rounds, run_dir=Path("/runs/a")).to_json()
    assert (summary["rounds_target"], summary["quorum"]["required"]) == (9, 3)


def test_metrics_of_an_older_version_are_not_those_of_the_final_model(two_rounds):
    events = [event for event in two_rounds if getattr(event, "version", None) != 2]
    assert summarize(events, run_dir=Path("/runs/a")).to_json()["metrics"] is None


def test_an_unfinished_run_is_interrupted(two_rounds):
    state = RunState.of(two_rounds[:-1])
    summary = summarize_state(state, run_dir=Path("/runs/a"), worker_restarts=5).to_json()
    assert (summary["phase"], summary["reason"], summary["exit_code"]) == (
        "Interrupted",
        "Interrupted",
        130,
    )
    assert summary["worker_restarts"] == 5


def test_a_run_that_never_started_has_the_supervisors_word():
    end = End(Phase.FAILED, EndReason.COORDINATOR_FAILED, "exit 1")
    summary = summarize([], run_dir=Path("/runs/a"), job="mnist", end=end).to_json()
    assert (summary["job"], summary["reason"], summary["exit_code"], summary["duration_s"]) == (
        "mnist",
        "CoordinatorFailed",
        1,
        0.0,
    )


def test_the_events_own_end_wins_over_the_supervisors(two_rounds):
    end = End(Phase.FAILED, EndReason.COORDINATOR_FAILED, "exit 1")
    assert (
        summarize(two_rounds, run_dir=Path("/runs/a"), end=end).to_json()["reason"] == "Completed"
    )


def test_a_worker_whose_only_update_was_late_is_left_out():
    events = [
        make_event("run_started", job="j", run_id="r", rounds=2, workers=2, required=1),
        make_event("round_opened", round=1, required=1),
        make_event("update", round=1, worker="worker-0"),
        make_event("round_closed", round=1, outcome="quorum"),
        make_event("round_opened", round=2, required=1),
        make_event("update", round=1, worker="worker-1", result="stale"),
        make_event("update", round=2, worker="worker-0"),
        make_event("round_closed", round=2, outcome="quorum"),
    ]
    assert summarize(events, run_dir=Path("/runs/a")).to_json()["workers_left_out"] == ["worker-1"]


def test_workers_without_an_update_are_named():
    events = [
        make_event("run_started", job="j", run_id="r", rounds=1, workers=4, required=2),
        make_event("worker_registered", worker="worker-2", attempt=1, kind="new", samples=5),
        make_event("worker_registered", worker="site-a", attempt=1, kind="new", samples=5),
        make_event("round_opened", round=1, required=2, participants=2),
        make_event("update", round=1, worker="site-a", result="accepted"),
        make_event("update", round=1, worker="worker-0", result="accepted"),
        make_event("round_closed", round=1, outcome="quorum", accepted=2, required=2),
    ]
    summary = summarize(events, run_dir=Path("/runs/a")).to_json()
    assert summary["workers_left_out"] == ["worker-1", "worker-2"]
    assert describe_caveats(RunSummary.from_json(summary)) == [
        "worker-1, worker-2 took part in 0 of 1 round: their data is not in this model"
    ]
    assert not describe_caveats(
        RunSummary.from_json({**summary, "workers_left_out": [], "last_round_lacked": {}})
    )


def test_workers_that_could_not_finish_are_named_with_the_reason(two_rounds):
    two_rounds.insert(
        -1, make_event("finish_failed", 4, worker="worker-1", reason="OSError at task.py:9")
    )
    summary = summarize(two_rounds, run_dir=Path("/runs/a")).to_json()
    assert (summary["phase"], summary["workers_unfinished"]) == (
        "Succeeded",
        {"worker-1": "OSError at task.py:9"},
    )
    assert describe_caveats(RunSummary.from_json(summary)) == [
        "worker-1 (OSError at task.py:9) could not finish with the final model"
    ]


def test_an_update_counts_once_unless_a_rollback_has_undone_it(tmp_path):
    def update(number):
        return make_event("update", round=number, worker="worker-0", result="accepted")

    events = [
        make_event("round_opened", round=1),
        update(1),
        make_event("round_opened", round=1),
        update(1),
        make_event("round_closed", round=1, outcome="aborted", accepted=1, clients_empty=3),
        make_event("round_opened", round=1),
        update(1),
        make_event("round_closed", round=1, outcome="full", accepted=1, clients_empty=3),
        make_event("round_opened", round=2),
        update(2),
    ]
    counts = {"accepted": 2, "late": 0, "duplicate": 0, "rejected": 0, "empty": 3}
    assert summarize(events, run_dir=tmp_path).updates == counts
    events.append(make_event("rolled_back", version=1))
    assert summarize(events, run_dir=tmp_path).updates == counts | {"accepted": 1}


@pytest.mark.parametrize(("best", "is_warned"), [(1, True), (2, False)])
def test_a_best_model_that_earlier_code_has_measured_is_warned_of(best, is_warned):
    def evaluated(version):
        return make_event(
            "evaluated",
            version=version,
            metrics={"loss": 1.0},
            main_metric="loss",
            best_version=min(version, best),
        )

    events = [
        make_event("run_started", rounds=2, workers=1, required=1),
        make_event("round_closed", round=1, outcome="full"),
        evaluated(1),
        make_event("code_changed", round=2),
        make_event("round_closed", round=2, outcome="full"),
        evaluated(2),
    ]
    summary = summarize(events, run_dir=Path("/runs/a"))
    assert summary.best.round == best
    warnings = [text for text in describe_caveats(summary) if "before the code was changed" in text]
    assert len(warnings) == is_warned
