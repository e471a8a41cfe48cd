"""What a job's status tells about its result."""

import json

import pytest

from fedcore.jobs.kubernetes.status_summary import summarize_status
from fedcore.reporting.views.final_message import final_lines
from fedcore.runs.account import for_status
from fedcore.runs.degradation import Degradation
from fedcore.runs.summary import RunSummary
from fedcore_operator.controller.observation import parse_summary
from support.fedjob_objects import NOW, VALID, ago, job, running, snapshot

METRICS = [{"name": "f1", "value": "0.5"}, {"name": "accuracy", "value": "0.9"}]


def summarize(raw):
    return summarize_status(snapshot(raw), NOW)


def test_a_result_has_the_best_round_and_does_not_claim_how_a_metric_was_computed():
    best = {"round": 3, "metric": "f1", "value": "0.75"}
    result = {"reason": "NoImprovement", "rounds": 6, "metrics": METRICS, "best": best}
    end = ("Complete", "True", "NoImprovement", "")
    lines = final_lines(summarize(running(end, result=result, completionTime=ago(10))), [])
    assert lines[0].startswith(
        "✔ Succeeded: NoImprovement after 6 rounds in 50.0 s · f1 0.500 · accuracy 0.900"
    )
    assert "  Best    f1 0.750 in round 3" in lines
    assert "averaged over" not in "".join(lines)


def test_a_failure_has_its_counts_but_not_the_metrics_of_an_earlier_model():
    rounds = [{"round": 4, "seconds": "1", "accepted": 3, "required": 3, "late": 1}]
    raw = running(
        ("Failed", "True", "QuorumLost", "1 of 3 are there"),
        completionTime=ago(5),
        workers={"restarts": 2},
        progress={"round": 5, "late": 1, "recentRounds": rounds, "metrics": METRICS},
    )
    summary = summarize(raw)
    assert summary.exit_code == 3
    assert final_lines(summary, [])[:2] == [
        "✖ Failed: QuorumLost after 4 rounds in 55.0 s · quorum in 4 of 4 rounds · 1 late update · "
        "2 worker restarts",
        "  1 of 3 are there",
    ]


@pytest.mark.parametrize(
    ("raw", "phase", "reason", "exit_code"),
    [
        (job(), "Running", "Pending", 0),
        (running(), "Running", "", 0),
        (running(spec={"suspend": True}), "Running", "", 0),
        (job(VALID, spec={"suspend": True}, phase="Suspended"), "Interrupted", "Interrupted", 130),
        (job(VALID, phase="Suspended"), "Running", "Suspended", 0),
    ],
    ids=["new", "running", "told to stop", "stopped", "told to resume"],
)
def test_a_job_that_has_not_ended(raw, phase, reason, exit_code):
    summary = summarize(raw)
    assert (summary.phase, summary.reason, summary.exit_code) == (phase, reason, exit_code)


def test_a_refused_edit_is_not_shown_except_for_its_suspension():
    accepted = json.dumps(job()["spec"])
    edit = {"rounds": 50, "workers": {"replicas": 9}, "suspend": True}
    shown = snapshot(running(spec=edit, acceptedSpec=accepted))
    assert (shown.rounds, shown.replicas, shown.suspend) == (20, 4, True)


def test_the_required_updates_follow_all_fields_of_the_quorum():
    quorum = {"workersPerRound": 4, "percent": 25, "minWorkers": 2}
    spec = {"workers": {"replicas": 20}, "quorum": quorum}
    assert snapshot(job(spec=spec)).required == 2


@pytest.mark.parametrize("last", [7e8, None])
def test_a_model_that_got_far_worse_is_known_from_the_status(last):
    found = Degradation("loss", 1.5, last)
    sent = for_status(RunSummary(degradation=found)).to_api()
    raw = job(summary=parse_summary(sent).to_api())
    assert summarize_status(snapshot(raw), NOW).degradation == found
