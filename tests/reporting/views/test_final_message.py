"""The last words of a run."""

from __future__ import annotations

import pytest

from fedcore._util.process.notes import NOTES_VARIABLE, leave_note
from fedcore.client.metrics import read_evaluation
from fedcore.client.task_runner import log_task_line
from fedcore.reporting.views.final_message import final_lines
from fedcore.runs.summary import RunSummary
from fedcore.runs.worker_notes import find_fatal_error
from fedcore.tasks import Evaluated
from tests.reporting.test_results_by_site import result

SUMMARY = {
    "phase": "Succeeded",
    "reason": "Completed",
    "message": "",
    "rounds_completed": 10,
    "metrics": {"accuracy": 0.974, "loss": 0.081},
    "duration_s": 19.8,
    "quorum": {"required": 4, "rounds_with_quorum": 10},
    "updates": {"accepted": 46, "late": 3, "duplicate": 0, "rejected": 0},
    "worker_restarts": 1,
    "coordinator_restarts": 0,
}


def message_of(summary, *arguments):
    return final_lines(RunSummary.from_json(summary), *arguments)


def test_a_run_that_succeeded(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run_dir = tmp_path / "runs" / "a"
    run_dir.mkdir(parents=True)
    (run_dir / "rounds.csv").touch()
    (run_dir / "model.safetensors").touch()
    assert message_of({**SUMMARY, "run_dir": str(run_dir)}, ["fedcore init my-project"]) == [
        (
            "✔ Succeeded: 10 rounds in 19.8 s · accuracy 0.974 · loss 0.081 · quorum in 10 of 10 "
            "rounds · 3 late updates · 1 worker restart"
        ),
        "  Metrics accuracy, loss: averaged over the workers' own values",
        "  Model   runs/a/model.safetensors",
        "  Data    runs/a/  rounds.csv",
        "  Next    fedcore init my-project",
    ]


def test_a_run_that_failed(tmp_path):
    (tmp_path / "logs").mkdir()
    failed = {
        "phase": "Failed",
        "reason": "QuorumUnreachable",
        "message": "5 of 16 workers are gone for good",
        "metrics": None,
    }
    lines = message_of(
        {
            **SUMMARY,
            **failed,
            "rounds_completed": 1,
            "quorum": {"rounds_with_quorum": 1},
            "run_dir": str(tmp_path),
        },
        ["again"],
    )
    assert lines[0].startswith(
        "✖ Failed: QuorumUnreachable after 1 round in 19.8 s · quorum in 1 of 1 round"
    )
    assert lines[1] == "  5 of 16 workers are gone for good"
    assert lines[3] == f"  Logs    {tmp_path}/logs/"


@pytest.fixture
def act_as(tmp_path, monkeypatch):
    """Return a function that makes this process leave its notes as a worker of the run."""
    (tmp_path / "logs").mkdir()
    return lambda worker: monkeypatch.setenv(NOTES_VARIABLE, f"{tmp_path}/logs/{worker}.notes")


def test_a_run_that_failed_by_an_error_in_the_task(tmp_path, act_as):
    act_as("worker-0")
    leave_note("failed", "an earlier attempt")
    leave_note("ended")
    act_as("worker-1")
    leave_note("failed", "training failed: KeyError at task.py:3: '\"a\\b\"'\n" + "x" * 600)
    with (tmp_path / "logs/worker-1.notes").open("a") as notes:
        notes.write('{"kind": "en')  # the next attempt was killed
    failed = {
        "phase": "Failed",
        "reason": "TaskFailed",
        "message": "the task failed",
        "metrics": None,
        "run_dir": str(tmp_path),
    }
    lines = message_of({**SUMMARY, **failed}, [])
    assert (
        lines[2]
        == "  Error   worker-1: training failed: KeyError at task.py:3: '\"a\\b\"' " + "x" * 600
    )


def test_a_run_with_a_report(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rounds.csv").touch()
    lines = message_of({**SUMMARY, "run_dir": str(tmp_path)}, [], tmp_path / "report.html")
    assert lines[2:] == ["  Report  report.html", "  Data    ./  rounds.csv"]


def test_the_main_metric_is_first_with_its_best_round_and_each_metric_has_its_source(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "best.safetensors").touch()
    selection = {
        "main_metric": "roc_auc",
        "best": {"round": 7, "metrics": {"roc_auc": 0.641}},
        "metrics_pooled": ["roc_auc"],
    }
    metrics = {
        "metrics": {"test_loss": 2e-5, "loss": 0.5, "roc_auc": 0.635},
        "metrics_clients": 10,
        "evaluators": 1,
    }
    lines = message_of({**SUMMARY, **selection, **metrics, "run_dir": str(tmp_path)}, [])
    assert " s · roc_auc 0.635 · loss 0.500 · test_loss 2e-05 · " in lines[0]
    assert lines[1:3] == [
        (
            "  Metrics roc_auc: computed on the workers' validation data together · loss: averaged "
            "over the workers' own values · test_loss: computed on the test set · validated on "
            "10 simulated clients"
        ),
        "  Best    best.safetensors  roc_auc 0.641 in round 7",
    ]


def test_a_metric_that_a_worker_left_out_is_named(tmp_path, act_as):
    act_as("worker-1")
    read_evaluation(Evaluated(1, {"auc": None, "my score": None}))
    read_evaluation(Evaluated(1, {"auc": None}))
    assert message_of({**SUMMARY, "run_dir": str(tmp_path)}, [])[1].startswith(
        "  Warning worker-1 left out metrics at least once: auc, my score."
    )


def test_the_warnings_of_a_task_are_shown_once(tmp_path, act_as):
    act_as("worker-1")
    for line in ('warning: "age" is empty', "loaded 9 rows", 'warning: "age" is empty'):
        log_task_line(line)
    lines = message_of({**SUMMARY, "run_dir": str(tmp_path)}, [])
    assert [line for line in lines if "Warning" in line] == ['  Warning worker-1: "age" is empty']


@pytest.mark.parametrize(("best_round", "warns"), [(7, True), (10, False)])
def test_personal_layers_fit_only_the_last_model(tmp_path, best_round, warns):
    (tmp_path / "state/worker-0").mkdir(parents=True)
    (tmp_path / "state/worker-0/personal.pt").touch()
    selection = {
        "main_metric": "loss",
        "best": {"round": best_round, "metrics": {"loss": 0.05}},
        "run_dir": str(tmp_path),
    }
    assert (
        any(
            "personal layers of that round are not kept" in line
            for line in message_of(SUMMARY | selection, [])
        )
        == warns
    )


def test_an_error_may_name_a_file_that_is_not_utf_8(tmp_path, act_as):
    act_as("worker-0")
    leave_note("failed", "no file \udcff.csv")
    assert find_fatal_error(tmp_path / "logs") == ("worker-0", "no file \udcff.csv")


def test_an_interrupted_run_shows_why_a_worker_kept_crashing(tmp_path, act_as):
    act_as("worker-0")
    leave_note("failed", "no file a.csv")
    lines = message_of(
        {**SUMMARY, "phase": "Interrupted", "reason": "Interrupted", "run_dir": str(tmp_path)}, []
    )
    assert lines[0].startswith("✖ Interrupted after 10 rounds")
    assert lines[1] == "  Error   worker-0: no file a.csv"


def test_a_run_with_baselines_shows_the_gain_of_each_site(tmp_path):
    values = {
        ("alone", "a"): 0.5,
        ("federated", "a"): 0.25,
        ("alone", "b"): 0.125,
        ("federated", "b"): 0.25,
    }
    (tmp_path / "events.jsonl").write_bytes(
        b"".join(
            result(*key, error=value).model_copy(update={"version": 10}).to_line()
            for key, value in values.items()
        )
    )
    lines = message_of(
        {
            **SUMMARY,
            "metrics": {"error": 0.25},
            "main_metric": "error",
            "mode": "min",
            "run_dir": str(tmp_path),
        },
        [],
    )
    title = lines.index("  Training alone vs. federated training: error")
    assert [line.split() for line in lines[title + 2 : title + 4]] == [
        ["a", "0.500", "0.250", "+0.250"],
        ["b", "0.125", "0.250", "-0.125"],
    ]
