"""How long evaluations and ``finish`` wait for an absent worker, and what the user is told."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import pytest

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.patience import MAJORITY_SECONDS, RESTART_SECONDS
from fedcore.protocol.causes import Departure
from fedcore.protocol.messages import OrderKind
from fedcore.protocol.reasons import EndReason
from fedcore.runs.account import for_status
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.summary import summarize

ALL_KINDS = frozenset({OrderKind.INIT, OrderKind.TRAIN, OrderKind.EVALUATE, OrderKind.FINISH})


def train(bottle, round_seconds=0, load_seconds=0, kinds=ALL_KINDS, **parts):
    """Return a job whose three workers have trained its only round."""
    job = bottle(3, rounds=1, **{"quorum": {"percent": 100}, **parts})
    job.register(2, samples=0, eval_samples=0)
    job.now += load_seconds
    job.begin(kinds=kinds)
    for _ in range(round_seconds // 5):
        for index in range(3):
            job.beat(index, 1, wait=0.0)
        job.wait(5)
    for index in range(3):
        job.submit(index, 1, eval_samples=10, metrics={"loss": 2.0})
    return job


def leave(job, index, attempt=1):
    departure = Departure.from_wire("left")
    job.call(lambda ticket: msg.LeaveJob(f"s{index}.{attempt}", ticket, departure))


def seconds_until_the_end(job, workers=(0, 1), loading=None):
    """Let these workers do as they are told, while the session ``loading`` only stays alive."""
    began = job.now
    while job.engine.end is None:
        for index in workers:
            while (order := job.task(index)) is not None and order.kind in ALL_KINDS:
                job.measure(index, 1, loss=1.0)
        if loading is not None:
            job.send(msg.SignOfLife(loading))
        if job.engine.end is None:
            job.wait(5)
    assert job.engine.end.reason is EndReason.COMPLETED
    return job.now - began


def summary_of(job):
    time = datetime(2025, 1, 1, tzinfo=UTC)
    events = [event.model_copy(update={"time": time}) for event in job.records]
    return summarize(events, run_dir=Path("run"))


@pytest.mark.parametrize(
    "quorum", [{}, {"graceSeconds": 0}, {"workersPerRound": 2}], ids=["default", "grace", "sample"]
)
def test_the_final_evaluation_includes_a_worker_that_is_killed_and_returns(bottle, quorum):
    job = train(bottle, quorum={"percent": 100, **quorum})
    leave(job, 2)
    for index in (0, 1):
        job.measure(index, 1, loss=1.0)
    job.wait(10)
    job.register(2, attempt=2, kinds=ALL_KINDS)
    assert job.task(2, attempt=2).kind is OrderKind.EVALUATE
    job.measure(2, 1, attempt=2, loss=4.0)
    assert job.engine.metrics == {"loss": 2.0}
    assert not summary_of(job).workers_not_evaluating


@pytest.mark.parametrize(
    ("round_seconds", "expected"), [(0, RESTART_SECONDS), (200, 200), (3 * 3600, 600)]
)
def test_both_stages_together_wait_one_patience_for_a_lost_worker(bottle, round_seconds, expected):
    job = train(bottle, round_seconds)
    leave(job, 2)
    assert seconds_until_the_end(job) == expected


@pytest.mark.parametrize(("load_seconds", "allowed"), [(0, RESTART_SECONDS), (100, 200)])
def test_a_worker_that_hangs_while_loading_gets_twice_its_last_time(bottle, load_seconds, allowed):
    job = train(bottle, load_seconds=load_seconds)
    job.register(2, attempt=2, samples=0, eval_samples=0)
    assert seconds_until_the_end(job, loading="s2.2") == RESTART_SECONDS + allowed
    summary = summary_of(job)
    expected = {"worker-2": "the worker was still loading its data"}
    assert summary.workers_not_evaluating == summary.workers_unfinished == expected


def test_a_restarted_coordinator_waits_no_longer_for_a_worker_that_hangs(bottle):
    job = train(bottle, load_seconds=100).restarted()
    for index in (0, 1):
        job.register(index, kinds=ALL_KINDS)
    job.register(2, attempt=2, samples=0, eval_samples=0)
    assert seconds_until_the_end(job, loading="s2.2") == MAJORITY_SECONDS + 200


def test_a_worker_that_keeps_crashing_is_waited_for_once(bottle):
    job = train(bottle, kinds=ALL_KINDS - {OrderKind.FINISH})
    for index in (0, 1):
        job.measure(index, 1, loss=1.0)
    began = job.now
    for attempt in range(1, 20):
        leave(job, 2, attempt)
        if job.engine.end is not None:
            break
        job.register(2, attempt + 1)
        job.wait(10)
        for index in (0, 1):
            job.ask(index)
    assert job.now - began == RESTART_SECONDS


def test_nobody_waits_for_a_worker_that_has_nothing_to_do(bottle):
    job = train(bottle, kinds=frozenset({OrderKind.INIT, OrderKind.TRAIN, OrderKind.EVALUATE}))
    job.register(2, kinds=frozenset({OrderKind.TRAIN}))
    leave(job, 2)
    assert seconds_until_the_end(job) == 0
    assert not summary_of(job).workers_not_evaluating


def test_an_evaluator_that_hangs_while_loading_delays_only_one_round(bottle):
    job = bottle(2, rounds=3, workers={"replicas": 2, "evaluators": 1})
    job.begin()
    job.register(1, attempt=2, samples=0, eval_samples=0)
    began = job.now
    for number in (1, 2, 3):
        job.submit(0, number)
        while job.engine.version < number:
            job.ask(0)
            job.send(msg.SignOfLife("s1.2"))
            job.wait(5)
    assert job.now - began == 2 * RESTART_SECONDS


def assert_told(job, sentence):
    """Check the source of the final message and the report, and a cluster job's status."""
    summary = summary_of(job)
    assert sentence in describe_caveats(summary)
    assert sentence in [caveat.message for caveat in for_status(summary).caveats]


@pytest.mark.parametrize(
    ("every_rounds", "best"), [(0, ""), (1, ", so the best model is chosen without it")]
)
def test_the_user_is_told_that_the_final_model_was_not_evaluated(bottle, every_rounds, best):
    job = train(bottle, evaluation={"everyRounds": every_rounds})
    job.finish(0, 1, declined="too few rows")
    job.send(msg.EndJob(EndReason.DEADLINE_EXCEEDED, "the job ran out of time"))
    assert summary_of(job).to_json()["metrics_missing"] is True
    assert_told(
        job,
        f"the final model was not evaluated{best}; the evaluation lacked worker-0 (too few rows), "
        "worker-1, worker-2 (no answer within 0 s)",
    )


def test_the_user_is_told_if_only_the_final_evaluation_has_no_metrics(bottle):
    job = train(bottle)
    for index in range(3):
        job.task(index)
        job.measure(index, 1, samples=0)
    assert summary_of(job).metrics_missing


def test_the_user_is_told_whose_data_the_final_metrics_lack(bottle):
    job = train(bottle, evaluation={"everyRounds": 0})
    leave(job, 2)
    seconds_until_the_end(job)
    assert not summary_of(job).metrics_missing
    assert_told(
        job,
        "not all workers have evaluated the final model; the evaluation lacked worker-2 (the "
        "worker was lost)",
    )


def test_a_job_that_never_evaluates_gets_no_warning(bottle):
    kinds = frozenset({OrderKind.INIT, OrderKind.TRAIN})
    job = train(bottle, kinds=kinds, evaluation={"everyRounds": 0})
    assert job.engine.end.reason is EndReason.COMPLETED
    assert describe_caveats(summary_of(job)) == []
