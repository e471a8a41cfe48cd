"""A failure that ends within a round's time costs at most one interval between checkpoints."""

import math
from dataclasses import replace

import pytest

from fedcore.protocol.reasons import EndReason
from fedcore.worker.saved_work.checkpoint import DEFAULT_INTERVAL_SECONDS
from support.markers import long_except
from tests.reference.long_rounds.timeline import (
    LOADING_SECONDS,
    ROUNDS,
    STEP_SECONDS,
    WORKERS,
    Outage,
    Timeline,
    draw,
    draw_passing_outages,
)

SLACK_SECONDS = 15 + STEP_SECONDS
"""It takes three heartbeats to miss a worker, and the model notices a new round a step later."""


@pytest.mark.integration
@pytest.mark.parametrize("seed", long_except(range(1400), range(3)))
def test_a_passing_failure_costs_at_most_one_interval_and_no_update(seed):
    history = draw_passing_outages(seed)
    timeline = Timeline(history).run()
    assert [closed["accepted"] for closed in timeline.events("round_closed")] == [WORKERS] * ROUNDS
    killed = {outage.worker for outage in history.outages if outage.kind == "kill"}
    for worker in timeline.workers:
        repeated_seconds = worker.trained_in_all - ROUNDS * worker.seconds_needed
        assert (
            repeated_seconds <= (DEFAULT_INTERVAL_SECONDS if worker.index in killed else 0) + 1e-3
        )


@pytest.mark.parametrize("seed", long_except(range(200), [0]))
def test_a_worker_that_is_gone_is_waited_for_once(seed):
    history, rng = draw(seed)
    outage = Outage(
        rng.choice(["kill", "stop"]), rng.randrange(WORKERS), rng.uniform(0, 2), math.inf
    )
    timeline = Timeline(replace(history, outages=(outage,))).run()
    assert len(timeline.events("round_closed")) == ROUNDS
    assert timeline.seconds <= (ROUNDS + 1) * history.round_seconds + 2 * SLACK_SECONDS


@pytest.mark.integration
@pytest.mark.parametrize("seed", long_except(range(200), [0]))
def test_a_worker_that_keeps_crashing_before_its_checkpoint_delays_by_at_most_two_rounds(seed):
    history, rng = draw(seed)
    worker = rng.randrange(WORKERS)
    longest_life = min(DEFAULT_INTERVAL_SECONDS, history.shares[worker] * history.round_seconds)
    crashes_after = {worker: rng.uniform(0.1, 0.9) * longest_life}
    timeline = Timeline(replace(history, crashes_after=crashes_after)).run()
    assert len(timeline.events("round_closed")) == ROUNDS
    assert timeline.seconds <= (ROUNDS + 2) * history.round_seconds


@pytest.mark.integration
@pytest.mark.parametrize("seed", long_except(range(100), [0]))
def test_a_worker_whose_processes_live_shorter_than_a_round_counts_in_all(seed):
    history, rng = draw(seed)
    largest = history.shares.index(1.0)
    lifetime = rng.uniform(1.1, 1.9) * DEFAULT_INTERVAL_SECONDS
    timeline = Timeline(replace(history, crashes_after={largest: lifetime})).run()
    assert [closed["accepted"] for closed in timeline.events("round_closed")] == [WORKERS] * ROUNDS


@pytest.mark.parametrize("seed", long_except(range(100), [0]))
def test_a_job_without_a_quorum_fails_after_both_the_grace_period_and_the_patience(seed):
    history, rng = draw(seed)
    at = rng.uniform(1.01, 1.04)  # in round 2, before any worker has finished
    outages = tuple(Outage("kill", worker, at, math.inf) for worker in (0, 1))
    timeline = Timeline(replace(history, outages=outages)).run()
    assert timeline.job.engine.end.reason is EndReason.QUORUM_LOST
    waited = timeline.seconds - at * history.round_seconds
    expected = max(900, history.round_seconds)
    assert expected <= waited <= expected + SLACK_SECONDS + LOADING_SECONDS
