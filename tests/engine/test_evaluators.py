"""Workers that only evaluate, and the rules of early stopping."""

import pytest
from pydantic import ValidationError

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.patience import RESTART_SECONDS
from fedcore.protocol.messages import OrderKind
from fedcore.protocol.reasons import EndReason

WORKERS = {"replicas": 3, "evaluators": 1}
FULL = {"percent": 100, "roundTimeoutSeconds": 100}


def wait(job, seconds, alive):
    for _ in range(int(seconds / 4)):
        for index in alive:
            job.send(msg.SignOfLife(f"s{index}.1"))
        job.wait(4)


@pytest.fixture
def job(bottle):
    job = bottle(workers=WORKERS, quorum=FULL, evaluation={"metric": "test_loss"})
    job.begin()
    for index in (0, 1):
        job.submit(index, 1, metrics={"loss": 1.0, "test_loss": 9.0}, eval_samples=10)
    return job


def test_the_round_waits_for_the_evaluator_which_is_no_part_of_its_quorum(job):
    assert (job.engine.required, job.engine.members.live_count, job.engine.version) == (2, 2, 0)
    order = job.task(2)
    assert (order.kind, order.round) == (OrderKind.EVALUATE, 0)
    assert job.submit(2, 1, samples=1).result == "stale"
    assert job.measure(2, 0, loss=0.25).result == "accepted"
    [event] = job.events("evaluated")
    assert (event["metrics"], event["test_samples"]) == ({"loss": 1.0, "test_loss": 0.25}, 10)
    assert [worker for _, worker in job.merged] == ["worker-0", "worker-1"]


def test_a_slow_evaluator_is_awaited_until_the_deadline(job):
    wait(job, 96, alive=range(3))
    assert job.engine.version == 0
    wait(job, 8, alive=range(3))
    assert job.events("evaluated")[0]["metrics"] == {"loss": 1.0}
    assert not job.events("round_deadline_missed")
    assert job.measure(2, 0, loss=0.25).result == "stale"


def test_a_lost_evaluator_delays_only_one_round(job):
    wait(job, RESTART_SECONDS + 20, alive=range(2))
    for index in (0, 1):
        job.submit(index, 2)
    assert job.engine.version == 2
    assert not job.events("quorum_lost")


def test_the_job_fails_if_nobody_can_compute_its_main_metric(job):
    job.send(msg.GiveUpWorker(2, "it has no data", EndReason.NON_RETRYABLE_EXIT))
    assert (
        job.engine.end.message
        == "no worker is left to compute test_loss (evaluation.metric): it has no data"
    )


def test_patience_counts_evaluations_that_have_the_metric(bottle):
    job = bottle(
        1, rounds=20, evaluation={"metric": "score", "mode": "min", "patience": 3, "minDelta": 0.1}
    )
    job.begin()
    for version, score in enumerate([5.0, 4.0, 3.95, None, None, 3.85, 3.8, None, 3.9, 3.8]):
        assert not job.events("round_closed") or job.events("round_closed")[-1]["outcome"] == "full"
        job.submit(
            0,
            version + 1,
            metrics={"other": 0.0} | ({} if score is None else {"score": score}),
            eval_samples=10,
        )
        if version == 7:
            job = job.restarted()
            job.register(0)
    assert (
        job.engine.state.early_success.message
        == "score did not improve in 3 evaluations; its best value was 3.8 after 6 rounds"
    )
    assert (job.engine.version, job.task(0).kind) == (9, OrderKind.EVALUATE)


@pytest.mark.parametrize(
    ("parts", "message"),
    [
        ({"evaluation": {"patience": 3}}, "needs evaluation.metric"),
        ({"evaluation": {"metric": "kappa"}}, "set evaluation.mode"),
        (
            {"evaluation": {"metric": "loss", "target": 1.0, "everyRounds": 0}},
            "only the final model is evaluated",
        ),
        (
            {"evaluation": {"metric": "loss", "minDelta": 0.1}},
            "applies only to evaluation.patience",
        ),
        (
            {"evaluation": {"metric": "loss"}, "privacy": {"epsilon": 1.0}},
            "add it to privacy.metrics",
        ),
        (
            {"evaluation": {"baselines": True}, "privacy": {"epsilon": 1.0}},
            "cannot be used with privacy",
        ),
        ({"evaluation": {"baselines": True}, "simulation": {"clients": 33}}, "at most 32"),
        ({"workers": {"replicas": 2, "evaluators": 2}}, "needs task.initialWeights"),
        ({"workers": WORKERS, "quorum": {"minWorkers": 3}}, "above the 2 workers that train"),
        (
            {"workers": WORKERS, "security": {"secureAggregation": {"mode": "required"}}},
            "needs 3 organizations",
        ),
        (
            {"workers": WORKERS | {"sites": [{"name": "a", "indexes": "1-2"}]}},
            "give it only one kind",
        ),
    ],
)
def test_options_that_could_not_take_effect_are_refused(bottle, parts, message):
    with pytest.raises(ValidationError, match=message):
        bottle(**parts)


def with_validation_site(bottle, *, suspended=False, **parts):
    site = {
        "name": "external",
        "indexes": "1",
        "publicKey": f"ed25519:{'c' * 43}=",
        "suspended": suspended,
    }
    workers = {"replicas": 2, "evaluators": 1, "sites": [site]}
    return bottle(
        rounds=1, workers=workers, security={"secureAggregation": {"mode": "off"}}, **parts
    )


def test_a_job_waits_for_its_validation_site_at_the_start_in_a_round_and_at_the_end(bottle):
    job = with_validation_site(bottle)
    job.register(0)
    wait(job, 3 * RESTART_SECONDS, alive=[0])
    assert (job.engine.phase, [one.workers for one in job.engine.missing]) == (
        "Starting",
        ["external"],
    )
    job.begin()
    job.submit(0, 1)
    wait(job, 3 * RESTART_SECONDS, alive=[0])
    assert job.measure(1, 0, accuracy=0.5).result == "accepted"
    job.measure(0, 1, accuracy=0.9)
    wait(job, 3 * RESTART_SECONDS, alive=[0])
    job.measure(1, 1, accuracy=0.75)
    assert job.events("evaluated")[-1]["metrics"]["test_accuracy"] == 0.75


def test_the_wait_ends_when_the_validation_site_is_suspended(bottle):
    job = with_validation_site(bottle)
    job.register(0)
    job.send(msg.ChangeSpec(with_validation_site(bottle, suspended=True).engine.spec))
    assert job.task(0).kind is OrderKind.INIT


def test_the_startup_deadline_names_the_validation_site(bottle):
    job = with_validation_site(bottle, startupDeadlineSeconds=10)
    job.register(0)
    wait(job, 12, alive=[0])
    assert (
        "not all validation sites after 10 s (startupDeadlineSeconds). Missing external"
        in job.engine.end.message
    )
