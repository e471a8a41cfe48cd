"""A worker that claims more than 1,000 times the samples of all others together."""

from __future__ import annotations

from itertools import permutations

import pytest

from fedcore.engine import inputs_and_effects as msg
from fedcore.protocol.messages import FaultCode
from fedcore.protocol.reasons import EndReason


def settle(job, claims, order=None, **more):
    """Register in this order, and again if told to, as workers do.

    Return the faults that remain, by index.
    """
    faults = {}
    for index in [*(order or claims)] * 2:
        is_refused = index in faults and faults[index].code == FaultCode.BAD_REQUEST
        if job.engine.members.at(index) is None and not is_refused:
            reply = job.register(index, samples=claims[index], **more)
            faults = (
                {**faults, index: reply}
                if isinstance(reply, msg.Fault)
                else {i: one for i, one in faults.items() if i != index}
            )
    return faults


def live(job):
    return [worker.index for worker in job.engine.members.live()]


@pytest.mark.parametrize("order", [*permutations(range(3))])
@pytest.mark.parametrize(
    ("samples", "refused"),
    [
        ((30_001, 10, 20), [0]),
        ((30_000, 10, 20), []),
        ((5000, 1, 5000), []),
        ((1, 5000, 500_000_000), [2]),
    ],
)
def test_the_verdict_does_not_depend_on_the_order(bottle, order, samples, refused):
    job = bottle(3)
    faults = settle(job, dict(enumerate(samples)), order)
    assert {index: fault.code for index, fault in faults.items()} == dict.fromkeys(
        refused, FaultCode.BAD_REQUEST
    )
    assert live(job) == [index for index in range(3) if index not in refused]


def test_the_message_says_how_to_allow_it_and_reveals_no_other_count(bottle):
    message = settle(bottle(2), {0: 77, 1: 90_000})[1].message
    assert message.endswith("allow it by setting spec.workers.maxSamples to at least 90000")
    assert "77" not in message


def test_a_worker_waits_while_an_absent_one_could_change_the_verdict(bottle):
    job = bottle(3, quorum={"percent": 50})
    [fault] = settle(job, {0: 90_000, 1: 10}).values()
    job.register(2, samples=0)  # it is still loading
    assert (fault.code, job.register(0, samples=90_000).code, live(job)) == (
        FaultCode.BUSY,
        FaultCode.BUSY,
        [1],
    )
    assert fault.message.startswith("waiting for worker-2 to register")
    job.send(msg.GiveUpWorker(2, "it has no data", EndReason.NON_RETRYABLE_EXIT))
    assert job.register(0, samples=90_000).code == FaultCode.BAD_REQUEST


def test_a_corrected_count_or_a_changed_job_admits_the_worker(bottle):
    for allow in (False, True):
        job = bottle(2)
        assert settle(job, {0: 10, 1: 90_000})
        if allow:
            job.send(msg.ChangeSpec(bottle(workers={"replicas": 2, "maxSamples": 90_000}).spec))
        assert not settle(job, {1: 90_000 if allow else 90})


@pytest.mark.parametrize(
    "parts",
    [
        {"workers": {"replicas": 3, "maxSamples": 90_000}},
        {
            "aggregation": {
                "algorithm": "trimmedmean",
                "parameters": {"group": "1", "trim": "0.34"},
            },
            "quorum": {"percent": 100},
        },
        {"strategy": {"entrypoint": "a:b", "methods": ["derivatives"]}},
        {"simulation": {"clients": 6}},
    ],
    ids=str,
)
def test_jobs_in_which_the_claim_is_allowed_or_has_no_such_weight(bottle, parts):
    assert not settle(bottle(3, **parts), {0: 90_000, 1: 1, 2: 1})


@pytest.mark.parametrize("evaluators", [0, 1])
def test_a_single_trainer_has_no_one_to_be_compared_with(bottle, evaluators):
    job = bottle(workers={"replicas": 1 + evaluators, "evaluators": evaluators})
    assert not settle(job, {0: 500_000_000, **dict.fromkeys(range(1, 1 + evaluators), 1)})


def test_the_claims_of_absent_workers_survive_a_restart(bottle):
    job = bottle(3)
    settle(job, {0: 5000, 1: 1, 2: 5000})
    job.ask(0)
    job.submit(0, 0, base="")
    assert not settle(job.restarted(), {0: 5000, 1: 1})
    assert settle(job.restarted(), {0: 6_000_000})[0].code == FaultCode.BAD_REQUEST


@pytest.mark.parametrize("order", [*permutations(range(3))])
@pytest.mark.parametrize("late", [{0}, {1}, {0, 1, 2}], ids=str)
@pytest.mark.parametrize("claim", [6000, 6001])
def test_counts_that_arrive_with_the_updates_are_judged_before_the_model_is_written(
    bottle, order, late, claim
):
    job, samples = bottle(3, quorum={"percent": 100}), (claim, 4, 2)
    for index in order:
        job.register(
            index, samples=1 if index in late else samples[index], samples_unknown=index in late
        )
    # It was compared with worker 2 before worker 1 had registered.
    if job.engine.members.at(0) is None:
        job.register(0, samples=claim)
    job.ask(0)
    job.submit(0, 0, base="")
    for index in order:
        job.ask(index)
        assert job.submit(index, 1, samples=samples[index]).result == "accepted"
    if claim == 6000:
        assert (job.engine.end, job.engine.version) == (None, 1)
    else:
        assert (job.engine.end.reason, list(job.versions)) == (EndReason.UPDATES_REJECTED, [0])
        assert job.engine.end.message.startswith(
            "worker-0 claims 6001 samples, more than 1,000 times"
        )
