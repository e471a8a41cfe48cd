"""A job in which all workers only evaluate: it has every worker's result, or says whose
is missing.
"""

import random

import pytest
from pydantic import ValidationError

from fedcore.engine import inputs_and_effects as msg
from fedcore.protocol.messages import OrderKind
from fedcore.protocol.reasons import EndReason, Phase

PARTS = {
    "rounds": None,
    "task": {"entrypoint": "a:b", "initialWeights": "model.safetensors"},
    "workers": {"replicas": 3, "evaluators": 3},
}


def join(job, *indexes):
    for index in indexes:
        job.register(index, samples=0, kinds=frozenset({OrderKind.EVALUATE}))


@pytest.fixture
def job(bottle):
    join(job := bottle(**PARTS), 0, 1, 2)
    return job


@pytest.mark.parametrize("seed", range(30))
def test_the_result_covers_all_workers_whenever_they_are_lost_or_the_coordinator_restarts(
    job, seed
):
    draw, restart = random.Random(seed), job.restarted
    samples, losses = [draw.randint(1, 50) for _ in range(3)], [draw.random() for _ in range(3)]
    while not job.events("evaluated"):
        assert job.engine.end is None
        if draw.random() < 0.15:
            job = restart()
        job.wait(draw.choice([0, 1, 90]))
        join(job, index := draw.randrange(3))
        job.measure(index, 0, samples=samples[index], loss=losses[index])
    job.wait(100)
    mean = sum(number * loss for number, loss in zip(samples, losses, strict=True)) / sum(samples)
    assert job.events("evaluated")[0]["metrics"] == {"test_loss": pytest.approx(mean)}
    assert [event["metrics"]["loss"] for event in job.events("site_evaluated")] == losses
    assert (job.engine.end.phase, job.engine.end.message, job.events("round_opened")) == (
        Phase.SUCCEEDED,
        "",
        [],
    )


def test_a_site_may_take_a_month_to_approve(bottle):
    job = bottle(
        **PARTS
        | {
            "workers": {
                "replicas": 1,
                "evaluators": 1,
                "sites": [{"name": "clinic", "indexes": "0"}],
            }
        }
    )
    job.wait(30 * 86_400)
    assert (job.engine.end, [one.workers for one in job.engine.missing]) == (None, ["clinic"])


@pytest.mark.parametrize(
    ("event", "reason", "message"),
    [
        (
            msg.Tick(),
            EndReason.QUORUM_LOST,
            "worker-1, worker-2 did not evaluate the model in time",
        ),
        (
            msg.GiveUpWorker(2, "no column age", EndReason.NON_RETRYABLE_EXIT),
            EndReason.NON_RETRYABLE_EXIT,
            "no column age",
        ),
        (
            msg.EndJob(EndReason.DEADLINE_EXCEEDED, "too late"),
            EndReason.DEADLINE_EXCEEDED,
            "too late",
        ),
    ],
)
def test_a_missing_answer_fails_the_job(job, event, reason, message):
    job.measure(0, 0, loss=1.0)
    job.send(event)
    job.wait(1501)
    assert (job.engine.end.reason, job.engine.end.message, job.events("evaluated")) == (
        reason,
        message,
        [],
    )


def test_a_worker_that_cannot_start_fails_the_job_at_once(bottle):
    (job := bottle(**PARTS)).send(msg.GiveUpWorker(1, "no table", EndReason.NON_RETRYABLE_EXIT))
    assert job.engine.end.message == "no table"


@pytest.mark.parametrize(
    ("metrics", "phase", "message"),
    [({}, "Failed", "no worker has"), ({"loss": 1.0}, "Succeeded", "worker-0, worker-2")],
)
def test_workers_without_metrics_are_named(job, metrics, phase, message):
    for index, values in enumerate([{}, metrics, {}]):
        job.measure(index, 0, **values)
    assert job.engine.end.phase == phase
    assert message in job.engine.end.message


@pytest.mark.parametrize(
    "part",
    [
        {"rounds": 1},
        {"quorum": {"percent": 50}},
        {"evaluation": {"baselines": True}},
        {"strategy": {"entrypoint": "a:b"}},
        {"security": {"secureAggregation": {"mode": "required"}}},
    ],
)
def test_settings_of_a_training_are_refused(bottle, part):
    with pytest.raises(ValidationError, match="has no effect"):
        bottle(**PARTS | part)
