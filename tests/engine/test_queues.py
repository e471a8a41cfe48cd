"""For how long a job waits for a site that is queued on its cluster."""

import pytest

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.features.balancing import Balancing
from fedcore.engine.state import Stage
from fedcore.protocol.messages import OrderKind
from tests.engine.conftest import ALL_KINDS

DAY = 86_400
HOSPITAL = 0
KEY = "ed25519:PUAXw+hDiVqStwqnTRt+vJyYLM8uxJaMwM1V8Sr0Zgw="
WORKERS = {"replicas": 3, "sites": [{"name": "hospital", "indexes": "0", "publicKey": KEY}]}


IN_QUEUE = "it is waiting in its queue"


@pytest.fixture
def job(bottle):
    def make(**parts):
        quorum = {"percent": 60, "lossGracePeriodSeconds": 2 * DAY}
        unmasked = {"secureAggregation": {"mode": "off"}}
        return bottle(
            rounds=2,
            workers=WORKERS,
            quorum=quorum,
            security=unmasked,
            startupDeadlineSeconds=0,
            **parts,
        )

    return make


def set_queued(job, *, is_queued=True):
    job.send(msg.ReportSite("hospital", IN_QUEUE if is_queued else "", is_queued=is_queued))


def wait(job, seconds, *, has_order=True):
    """Let time pass, with a sign of life from each worker."""
    for _ in range(0, seconds, 10):
        job.wait(10)
        for index in range(3):
            job.send(msg.SignOfLife(f"s{index}.1"))
        if has_order:
            job.beat(HOSPITAL, job.engine.current_round, wait=0)


def train(job, number, indexes=range(3)):
    for index in indexes:
        job.ask(index)
        job.submit(index, number)


@pytest.mark.long
def test_a_round_waits_as_long_as_the_job_would_wait_for_its_quorum(job):
    job = job()
    job.begin()
    set_queued(job)
    train(job, 1, [1, 2])
    wait(job, 2 * DAY - 10)
    assert job.engine.current_round == 1
    assert [group.reason for group in job.engine.missing] == [IN_QUEUE]
    wait(job, job.spec.quorum.timeout_seconds + 20)
    assert job.engine.current_round == 2


def test_the_start_waits_for_a_site_that_is_queued(job):
    job = job()
    job.register(HOSPITAL, samples=0)
    set_queued(job)
    job.register(1)
    job.register(2)
    wait(job, 7200, has_order=False)
    set_queued(job, is_queued=False)
    wait(job, 60, has_order=False)  # it loads its data
    assert job.engine.stage is Stage.STARTING
    job.register(HOSPITAL)
    assert job.engine.stage is Stage.INIT


@pytest.mark.parametrize("stage", [Stage.EVALUATING, Stage.FINISHING])
def test_the_final_stages_wait_for_it_and_then_give_it_their_usual_time(job, stage):
    job = job()
    job.begin(kinds=ALL_KINDS | {OrderKind.FINISH})
    train(job, 1)
    train(job, 2)
    if stage is Stage.FINISHING:
        for index in range(3):
            job.measure(index, 2)
    job.ask(HOSPITAL)
    set_queued(job)
    wait(job, 10_000)
    set_queued(job, is_queued=False)
    wait(job, 3000)
    assert job.engine.stage is stage
    wait(job, 600 + job.spec.quorum.timeout_seconds)
    assert job.engine.stage is not stage


def test_a_restarted_worker_uses_up_no_patience_in_the_queue(job):
    job = job()
    job.begin()
    wait(job, 100)
    train(job, 1)
    job.register(HOSPITAL, instance="restarted", session="s0.1", samples=0, attempt=2)
    set_queued(job)
    train(job, 2, [1, 2])
    wait(job, 5000, has_order=False)
    set_queued(job, is_queued=False)
    job.register(HOSPITAL, instance="restarted", session="s0.1", attempt=2)
    train(job, 2, [HOSPITAL])
    assert [closed["accepted"] for closed in job.events("round_closed")] == [3, 3]


def test_time_in_the_queue_is_no_part_of_the_pace_or_of_the_usual_round(job):
    job = job(workload={"policy": "balanced"})
    job.begin()
    set_queued(job)
    wait(job, 1000)
    set_queued(job, is_queued=False)
    wait(job, 10)
    for index in range(3):
        job.submit(index, 1, seconds=10)
    pace = job.engine.feature(Balancing).save()["paces"][str(HOSPITAL)]
    assert sum(value for value in pace.values()) == 10
    assert job.engine.state.patience.usual_round_seconds(job.spec) == 10
