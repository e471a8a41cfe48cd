"""Masked rounds with real members: the engine passes on what they say, and what comes out is the
sum of their updates.
"""

from __future__ import annotations

import json

import numpy as np
import pytest

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.patience import MAJORITY_SECONDS
from fedcore.engine.saved_state import EngineState
from fedcore.engine.state import Stage
from fedcore.privacy.secure_aggregation.errors import InvalidSharesError
from fedcore.privacy.secure_aggregation.exchange import HeldSum
from fedcore.privacy.secure_aggregation.rounds import SecureRounds
from fedcore.protocol.auth.keys import sign
from fedcore.protocol.causes import Departure
from fedcore.protocol.cohort import hash_share
from fedcore.protocol.events import UpdateReceived, VersionEvaluated
from fedcore.protocol.messages import FaultCode, OrderKind, SumAnswer, SumStep, UpdateReport
from fedcore.protocol.reasons import EndReason, Rejection
from fedcore.protocol.seeds import shuffled_indexes
from support.masked_sums import Members, masked

KINDS = frozenset({OrderKind.TRAIN, OrderKind.INIT, OrderKind.EVALUATE, OrderKind.SUM})
WORDS = {
    index: np.random.default_rng(index).integers(0, 2**40, 50, np.uint64) for index in range(70)
}


def damaged(encrypted_shares):
    return {index: share[::-1] for index, share in encrypted_shares.items()}


class Masked:
    """A job in a bottle whose workers are members of masked sums."""

    def __init__(self, bottle, replicas=5, percent=80, *, all_members=False, **parts):
        self.make_bottle = bottle
        self.spec = {
            "replicas": replicas,
            "security": {"secureAggregation": {"mode": "required"}},
            "quorum": {"percent": percent},
            **parts,
        }
        self.evaluating = range(replicas)
        """Workers with held-out data. Each has as many samples as its index and one, and its index
        as a metric."""
        self.members = Members(
            replicas, per_round=self.spec["quorum"].get("workersPerRound"), all_members=all_members
        )
        self.received = self.sent = lambda _index, encrypted_shares: encrypted_shares
        """What happens to the encrypted shares on the way to and from a member."""
        self.bottle = bottle(**self.spec)
        self.bottle.begin(kinds=KINDS)
        self.faulty = set()
        """Members that sign encrypted shares that nobody can decrypt."""
        self.opening_early = ()
        """Members that reveal their shares along with their signatures if they may."""
        self.seconds = 0.0
        """The training time that the next answer reports."""
        self.sums = {}
        """Masked updates by the step of the coordinator that has them."""

    @property
    def protocol(self):
        return self.bottle.engine.feature(SecureRounds)

    def answer(self, index, answer, attempt=1):
        engine = self.bottle.engine
        report = UpdateReport(
            base="" if engine.version is None else f"base{engine.version}",
            samples=100,
            sum=answer,
            seconds=self.seconds,
        )
        return self.bottle.reply(
            lambda ticket: msg.SubmitUpdate.from_report(
                f"s{index}.{attempt}", ticket, engine.current_round, report
            )
        )

    def work(self, index, attempt=1, *, updates=True):
        """Do what the engine asks of a worker now; return the kind of task or step."""
        task, member = self.bottle.task(index, attempt), self.members.all[index]
        if task is None or task.kind in {OrderKind.WAIT, OrderKind.STOP}:
            return None
        weights = {"train_loss": 100} | (
            {"metrics.index": index + 1} if index in self.evaluating else {}
        )
        if task.kind in {OrderKind.TRAIN, OrderKind.EVALUATE}:
            context = self.protocol.context
            demand = member.required_members(context) if task.kind is OrderKind.TRAIN else ()
            self.answer(
                index,
                SumAnswer(
                    offer=self.members.offer(index, context), metric_weights=weights, members=demand
                ),
                attempt,
            )
            return task.kind
        assert task.kind is OrderKind.SUM
        order = task.sum
        match order.step:
            case SumStep.SHARE:
                encrypted_shares, signature = member.share(order.cohort)
                words = member.mask_metrics(
                    {name: (index, weight) for name, weight in weights.items()}, order.holders
                )
                encrypted_shares = self.sent(index, encrypted_shares)
                if index in self.faulty:
                    encrypted_shares = damaged(encrypted_shares)
                    signature = sign(
                        self.members.keys[index], order.cohort.shares_text(index, encrypted_shares)
                    )
                self.answer(
                    index,
                    SumAnswer(
                        encrypted_shares=encrypted_shares, shares_signature=signature, metrics=words
                    ),
                    attempt,
                )
            case SumStep.UPLOAD if updates:
                encrypted_shares = self.received(index, order.encrypted_shares)
                try:
                    exponents, self.sums[index] = masked(member, encrypted_shares, WORDS[index])
                except InvalidSharesError as error:
                    self.answer(
                        index,
                        SumAnswer(
                            complaints={
                                sender: hash_share(encrypted_shares[sender])
                                for sender in error.senders
                            }
                        ),
                    )
                else:
                    masked_for = SumAnswer(cohort=member.cohort.digest, exponents=exponents)
                    assert (
                        self.bottle.submit(
                            index, task.round, attempt=attempt, sum=masked_for
                        ).result
                        == "accepted"
                    )
            case SumStep.UPLOAD:
                self.answer(index, SumAnswer(unable=True), attempt)
            case SumStep.AGREE:
                shares = (
                    member.open_complete(order.counted, order.encrypted_shares)
                    if index in self.opening_early
                    else None
                )
                self.answer(
                    index, SumAnswer(signature=member.agree(order.counted), shares=shares), attempt
                )
            case SumStep.OPEN:
                self.answer(
                    index,
                    SumAnswer(
                        shares=member.open(order.counted, order.signatures, order.encrypted_shares)
                    ),
                    attempt,
                )
        return order.step

    def work_until(self, step, indexes):
        """Let workers do all that comes before a step of the sum."""
        while self.protocol.sum is None or self.protocol.sum.step is not step:
            done = [self.work(index) for index in indexes]
            assert any(done)

    def assert_opened(self, counted, version=1):
        (write,) = [
            effect for effect in self.bottle.effects if isinstance(effect, msg.AggregateRound)
        ]
        assert (write.version, write.opening.counted) == (version, tuple(counted))
        total = np.sum([self.sums[index] for index in counted], axis=0, dtype=np.uint64)
        for part in write.opening.parts:
            write.opening.recover_masks(part).apply(total, 40)
        expected = np.sum([WORDS[index] for index in counted], axis=0, dtype=np.uint64)
        np.testing.assert_array_equal(total % 2**40, expected % 2**40)
        recorded = [
            event.worker
            for event in self.bottle.records
            if isinstance(event, UpdateReceived) and event.result == "accepted"
        ]
        assert recorded == [f"worker-{index}" for index in counted]


@pytest.fixture
def job(bottle):
    return Masked(bottle)


def finish(job, indexes):
    while job.bottle.engine.version == 0:
        done = [job.work(index) for index in indexes]
        assert any(done)


@pytest.mark.parametrize(
    ("early", "lost", "asked_to_open"), [(range(5), (), 0), (range(2), (), 2), (range(5), (4,), 4)]
)
def test_a_complete_sum_needs_no_separate_step_to_open_it(job, early, lost, asked_to_open):
    job.opening_early, counted = early, [index for index in range(5) if index not in lost]
    job.work_until(SumStep.UPLOAD, range(5))
    for index in range(5):
        job.work(index, updates=index not in lost)
    steps = []
    while job.bottle.engine.version == 0:
        steps += [job.work(index) for index in counted if job.bottle.engine.version == 0]
        assert any(steps[-len(counted) :])
    job.assert_opened(counted)
    assert steps.count(SumStep.OPEN) == asked_to_open


def test_round_ends_with_the_sum_of_all_updates(job):
    """Also with a member that is asked to open the sum before it has signed, because the others
    were enough.
    """
    finish(job, range(5))
    job.assert_opened(range(5))


def test_member_lost_before_its_encrypted_shares(job):
    """The others make new keys, and train no more than that."""
    job.work_until(SumStep.SHARE, range(5))
    job.bottle.reply(lambda ticket: msg.LeaveJob("s4.1", ticket, Departure.from_wire("left")))
    assert job.bottle.engine.stage is Stage.OPEN
    finish(job, range(4))
    job.assert_opened(range(4))


def test_member_restarted_before_its_upload(job):
    job.work_until(SumStep.UPLOAD, range(5))
    job.members.restart(2)
    assert job.work(2, updates=False) is SumStep.UPLOAD
    finish(job, range(5))
    job.assert_opened([0, 1, 3, 4])


def test_member_lost_after_its_upload(job):
    job.work_until(SumStep.AGREE, range(5))
    finish(job, [0, 1, 3, 4])
    job.assert_opened(range(5))


def test_member_that_is_too_slow(bottle):
    """The others wait for it for ``graceSeconds``, and no deadline stays when that has passed."""
    job = Masked(bottle, quorum={"percent": 80, "graceSeconds": 2})
    job.work_until(SumStep.UPLOAD, range(5))
    for index in range(4):
        job.work(index)
    assert job.protocol.sum.step is SumStep.UPLOAD
    job.bottle.wait(5)
    finish(job, range(4))
    job.assert_opened(range(4))


def keep_alive(job, seconds):
    for _ in range(seconds // 5):
        job.bottle.wait(5)
        for index in range(5):
            job.bottle.send(msg.SignOfLife(f"s{index}.1"))


def test_a_member_that_cannot_train_less_is_awaited_before_the_sum_begins(bottle):
    job = Masked(bottle, workload={"policy": "fixed"})
    for index in range(4):
        job.work(index)
    keep_alive(job, 100)
    finish(job, range(5))
    job.assert_opened(range(5))


def test_a_slow_masked_upload_is_awaited_because_less_work_would_not_shorten_it(job):
    job.work_until(SumStep.UPLOAD, range(5))
    for index in range(4):
        job.work(index)
    keep_alive(job, 100)
    finish(job, range(5))
    job.assert_opened(range(5))


def test_a_masked_upload_that_never_arrives_costs_one_timeout_and_not_the_quorum(job):
    job.work_until(SumStep.UPLOAD, range(5))
    for index in range(4):
        job.work(index)
    keep_alive(job, 600)
    finish(job, range(4))
    job.assert_opened(range(4))
    assert not job.bottle.events("quorum_lost")


def test_too_few_updates(bottle):
    """With a quorum of all, a worker that was restarted has to train again, and the others only
    make new keys.
    """
    job = Masked(bottle, percent=100)
    job.work_until(SumStep.UPLOAD, range(5))
    job.work(0)
    job.work(2, updates=False)
    for index in (1, 3, 4):
        job.work(index)
    assert job.bottle.engine.stage is Stage.OPEN
    assert any(isinstance(effect, msg.ForgetUpdates) for effect in job.bottle.effects)
    finish(job, range(5))
    job.assert_opened(range(5))


def test_coordinator_restarted_when_members_may_have_agreed(job):
    """It goes on with the same list, although all workers could deliver now."""
    job.work_until(SumStep.UPLOAD, range(5))
    job.work(3, updates=False)
    for index in (0, 1, 2, 4):
        job.work(index)
    job.work(0)
    held = next(effect.state for effect in job.bottle.effects if isinstance(effect, msg.PersistSum))
    saved = EngineState(**job.bottle.versions[0], base="base0", size_bytes=1000, sha256=f"{0:064x}")
    job.bottle = job.make_bottle(
        **job.spec, saved=saved, held=HeldSum.model_validate_json(json.dumps(held))
    )
    for index in range(5):
        job.members.restart(index)
        job.bottle.register(index, kinds=KINDS)
    finish(job, range(5))
    job.assert_opened([0, 1, 2, 4])


def test_keys_and_signatures_of_another_worker_are_rejected(job):
    offer = job.members.all[1].offer(job.protocol.context, bytes(32))
    assert job.answer(0, SumAnswer(offer=offer)).result == "rejected"
    job.work_until(SumStep.AGREE, range(5))
    signature = job.members.all[1].agree(job.protocol.sum.counted)
    assert job.answer(0, SumAnswer(signature=signature)).result == "rejected"
    assert 0 not in job.protocol.sum.signatures


def test_sum_that_cannot_be_opened(job):
    job.work_until(SumStep.AGREE, range(5))
    for index in (0, 1):
        job.answer(index, SumAnswer(unable=True))
    assert job.bottle.engine.end.reason is EndReason.QUORUM_UNREACHABLE
    assert "2 of 5 workers have lost their keys" in job.bottle.engine.end.message


def test_upload_that_is_masked_for_other_members(job):
    """It would spoil the sum, and nobody could see where that comes from."""
    job.work_until(SumStep.UPLOAD, range(5))
    assert job.bottle.submit(0, 1, sum=SumAnswer(cohort="ab" * 32)).result == "stale"
    finish(job, range(5))
    job.assert_opened(range(5))


def test_update_without_masks_is_not_taken(job):
    job.work(0)
    offered = job.bottle.reply(lambda ticket: msg.OfferUpload("s1.1", ticket, 1, "base0", 1000))
    assert offered.result == "stale"


def test_worker_that_cannot_mask_is_refused(bottle):
    job = bottle(
        replicas=5,
        security={"secureAggregation": {"mode": "required"}},
        quorum={"percent": 80},
    )
    refused = job.register(0)
    assert refused.code is FaultCode.BAD_REQUEST
    assert "secure aggregation" in refused.message


@pytest.mark.parametrize(("version", "older"), [(1, "worker"), (5, "coordinator")])
def test_a_worker_with_another_format_is_refused_at_its_first_registration(job, version, older):
    refused = job.bottle.register(0, attempt=2, samples=0, eval_samples=0, sum_format=version)
    assert refused.message == (
        f"this worker has version {version} of secure aggregation, and the coordinator "
        f"version 4; upgrade the {older}"
    )


def test_a_member_that_sends_invalid_shares_is_left_out(job):
    job.faulty = {2}
    finish(job, range(5))
    job.assert_opened([0, 1, 3, 4])


def test_a_member_that_complains_about_all_others_is_left_out(job):
    job.work_until(SumStep.UPLOAD, range(5))
    encrypted_shares = job.bottle.task(1).sum.encrypted_shares
    job.answer(
        1,
        SumAnswer(
            complaints={sender: hash_share(share) for sender, share in encrypted_shares.items()}
        ),
    )
    assert job.protocol.sum.culprits == {1}
    finish(job, range(5))
    job.assert_opened([0, 2, 3, 4])


@pytest.mark.parametrize("way", ["sent", "received"])
@pytest.mark.parametrize(("times", "counted"), [(2, range(5)), (1000, range(4))])
def test_damage_in_transit_blames_nobody_unless_it_persists(job, way, times, counted):
    left = iter(range(times))
    setattr(
        job,
        way,
        lambda index, encrypted_shares: (
            damaged(encrypted_shares)
            if index == 4 and next(left, None) is not None
            else encrypted_shares
        ),
    )
    finish(job, range(5))
    job.assert_opened(counted)
    assert not any(
        job.bottle.engine.state.closed.participants[index].rejections for index in counted
    )


def test_an_upload_with_other_exponents_is_not_unmasked(job):
    job.work_until(SumStep.UPLOAD, range(5))
    job.bottle.submit(
        0, 1, sum=SumAnswer(cohort=job.protocol.sum.parts[0].cohort.digest, exponents=(12, -8))
    )
    for index in range(1, 5):
        job.work(index)
    assert [one.rejections for one in job.bottle.engine.round.participants.values()] == [
        1,
        0,
        0,
        0,
        0,
    ]
    finish(job, range(5))
    job.assert_opened(range(5))


def test_a_weak_key_is_not_passed_on(job):
    offer = job.members.offer(0, job.protocol.context).model_copy(update={"encryption": "00" * 32})
    offer = offer.model_copy(
        update={"signature": sign(job.members.keys[0], offer.text(job.protocol.context))}
    )
    assert job.answer(0, SumAnswer(offer=offer)).reason == "header: it has a weak key"


@pytest.mark.parametrize("step", [None, SumStep.UPLOAD])
def test_a_round_waits_for_all_members_if_the_workers_require_that(bottle, step):
    job = Masked(bottle, all_members=True)
    if step is not None:
        job.work_until(step, range(5))
    leave(job, [4])
    for _ in range(3):
        for index in range(4):
            job.work(index)
    (blocked,) = job.bottle.events("sum_blocked")
    assert blocked["reason"].startswith("worker-0 joins no sum without worker-4 ")
    job.bottle.register(4, kinds=KINDS)
    finish(job, range(5))
    job.assert_opened(range(5))


def test_a_sum_from_the_same_model_has_the_members_of_the_last_one(job):
    for index in range(4):
        job.members.histories[index].add(job.protocol.context.base, {"": range(4)})
    finish(job, [4, 3, 2, 1, 0])
    job.assert_opened(range(4))


def reject_upload(job, index):
    job.bottle.send(msg.RejectUpload(f"s{index}.1", 1, Rejection.LENGTH, "too long", 0))


def test_uploads_that_are_always_rejected_end_the_job_by_name(job):
    job.work_until(SumStep.UPLOAD, range(5))
    for _ in range(3):
        reject_upload(job, 0)
    assert job.bottle.engine.end is None, "the other four workers are still a quorum"
    reject_upload(job, 1)
    assert (
        job.bottle.engine.end.message
        == "the updates of 2 of 5 workers were rejected: length: too long"
    )


def test_a_member_that_is_unable_twice_is_not_asked_again(job):
    for _ in range(2):
        job.work_until(SumStep.SHARE, range(5))
        job.answer(4, SumAnswer(unable=True))
    finish(job, range(5))
    job.assert_opened(range(4))


def leave(job, indexes):
    for index in indexes:
        job.bottle.reply(
            lambda ticket, index=index: msg.LeaveJob(
                f"s{index}.1", ticket, Departure.from_wire("left")
            )
        )


@pytest.mark.integration
def test_the_sums_of_groups_add_up(bottle):
    job = Masked(bottle, replicas=40)
    job.work_until(SumStep.UPLOAD, range(40))
    assert [
        (list(part.cohort.by_index), part.cohort.threshold) for part in job.protocol.sum.parts
    ] == [(list(range(first, 40, 2)), 11) for first in (0, 1)]
    leave(job, [0, 1, 2])
    finish(job, range(3, 40))
    job.assert_opened(range(3, 40))


@pytest.mark.integration
def test_a_group_with_too_few_is_left_out_if_the_others_are_a_quorum(bottle):
    job = Masked(bottle, replicas=66, percent=60)
    job.work_until(SumStep.UPLOAD, range(66))
    leave(job, range(0, 33, 3))
    finish(job, sorted(set(range(66)) - set(range(0, 33, 3))))
    job.assert_opened([index for index in range(66) if index % 3])


@pytest.mark.integration
@pytest.mark.parametrize(("replicas", "asked"), [(12, 4), (70, 34)])
def test_a_round_asks_the_workers_that_it_would_ask_without_masks(bottle, replicas, asked):
    job = Masked(bottle, replicas=replicas, quorum={"percent": 100, "workersPerRound": asked})
    finish(job, range(replicas))
    job.assert_opened(sorted(list(shuffled_indexes(0, 1, replicas))[:asked]))


@pytest.mark.parametrize("step", [None, SumStep.SHARE, SumStep.UPLOAD])
@pytest.mark.parametrize(("lost", "counted"), [(1, slice(1, 4)), (2, slice(4, 8))])
def test_the_next_group_replaces_one_that_has_lost_too_many(bottle, step, lost, counted):
    job, order = (
        Masked(bottle, replicas=12, quorum={"percent": 75, "workersPerRound": 4}),
        list(shuffled_indexes(0, 1, 12)),
    )
    if step is not None:
        job.work_until(step, range(12))
    leave(job, order[:lost])
    finish(job, order[lost:])
    job.assert_opened(sorted(order[counted]))


def test_a_wrong_share_is_replaced_by_that_of_another_member(job):
    job.work_until(SumStep.AGREE, range(5))
    for index in range(4):
        job.work(index)
    job.answer(0, SumAnswer(shares=dict.fromkeys(range(5), "01" * 32)))
    finish(job, range(1, 5))
    job.assert_opened(range(5))


def test_a_quorum_of_two_organisations_is_no_sum(bottle):
    sites = [
        {"name": name, "indexes": indexes}
        for name, indexes in (("a", "0-3"), ("b", "4-7"), ("c", "8"))
    ]
    quorum = {"percent": 75, "roundTimeoutSeconds": 5, "lossGracePeriodSeconds": 1}
    job = Masked(bottle, replicas=9, workers={"replicas": 9, "sites": sites}, quorum=quorum)
    for index in range(8):
        job.work(index)
    job.bottle.wait(7)
    assert job.bottle.engine.end.message.endswith(
        "8 updates in; secure aggregation needs 7 workers of 3 organizations, and lacks worker-8. "
        "Missing c: it is still training"
    )


@pytest.mark.parametrize(
    ("evaluating", "means"), [(range(5), [40 / 15] * 3), ([0, 2, 4], [26 / 9] * 3), ([1, 2], [])]
)
def test_only_the_means_of_loss_and_metrics_are_opened(bottle, evaluating, means):
    job = Masked(bottle, rounds=2)
    job.evaluating = evaluating
    while job.bottle.engine.end is None:
        done = [job.work(index) for index in range(5)]
        assert any(done)
    assert [event["train_loss"] for event in job.bottle.events("round_closed")] == [2.0, 2.0]
    assert [
        event.metrics["index"]
        for event in job.bottle.records
        if isinstance(event, VersionEvaluated)
    ] == pytest.approx(means)


@pytest.fixture
def trained(bottle):
    """Return a job of five workers whose final evaluation has begun."""
    job = Masked(bottle, rounds=1)
    while job.bottle.engine.version == 0:
        assert any(job.work(index) for index in range(5))
    return job


def final_metrics(job):
    events = job.bottle.events("evaluated")
    return [(event["workers"], event["metrics"]) for event in events if event.get("final")]


def test_a_job_succeeds_without_its_last_metrics_if_a_member_of_their_sum_is_lost(trained):
    job = trained
    while job.protocol.sum is None:
        assert any(job.work(index) for index in range(5))
    leave(job, [4])
    for index in range(4):
        job.work(index)
    job.bottle.wait(MAJORITY_SECONDS + 15)
    assert (job.bottle.engine.end.reason, final_metrics(job)) == (EndReason.COMPLETED, [])
    failures = job.bottle.events("evaluation_failed")
    assert [(event["worker"], event["reason"]) for event in failures] == [
        ("worker-4", "the worker was lost"),
        *((f"worker-{index}", "too few workers for a masked sum") for index in range(4)),
    ]


@pytest.mark.parametrize("is_noticed", [True, False], ids=["it leaves", "it is killed"])
@pytest.mark.parametrize(
    "offers", [[0, 1], [0, 4], range(5)], ids=["before its offer", "after it", "in the sum"]
)
def test_the_last_metrics_include_a_member_that_is_restarted(trained, offers, is_noticed):
    job = trained
    for index in offers:
        assert job.work(index) is OrderKind.EVALUATE
    if is_noticed:
        leave(job, [4])
    job.bottle.register(4, attempt=2, samples=0, eval_samples=0, session="loading")
    while any(job.work(index) for index in range(4)):
        pass

    job.bottle.register(4, attempt=2, kinds=KINDS)
    assert job.work(4, attempt=2) is OrderKind.EVALUATE, "its metrics died with its process"
    while job.bottle.engine.end is None:
        assert job.work(4, attempt=2) or any(job.work(index) for index in range(4))
    assert final_metrics(job) == [(5, {"index": pytest.approx(40 / 15)})]
    assert not job.bottle.events("evaluation_failed")


def test_a_member_that_is_restarted_in_every_last_sum_does_not_hold_the_job(trained):
    job = trained
    for attempt in (1, 2, 3):
        assert job.work(4, attempt) is OrderKind.EVALUATE
        while any(job.work(index) for index in range(4)):
            pass
        job.bottle.register(4, attempt + 1, kinds=KINDS)
    assert (job.bottle.engine.end.reason, final_metrics(job)) == (EndReason.COMPLETED, [])


def test_a_member_that_leaves_each_sum_is_not_asked_a_third_time(job):
    for _ in range(2):
        job.work_until(SumStep.SHARE, range(5))
        leave(job, [4])
        job.bottle.register(4, kinds=KINDS)
    unasked = job.members.all[4].offer(job.protocol.context, bytes(32))
    assert job.answer(4, SumAnswer(offer=unasked)).result == "stale"
    finish(job, range(5))
    job.assert_opened(range(4))


def test_missing_encrypted_shares_are_not_passed_on(job):
    job.work_until(SumStep.SHARE, range(5))
    job.answer(4, SumAnswer(encrypted_shares={}))
    finish(job, range(5))
    job.assert_opened(range(5))


def test_keys_are_no_initial_weights(job, bottle):
    offer = job.members.all[0].offer(job.protocol.context, bytes(32))
    job.bottle = bottle(**job.spec)
    for index in range(5):
        job.bottle.register(index, kinds=KINDS)
    assert job.answer(0, SumAnswer(offer=offer)).result == "stale"


def test_a_job_ends_at_once_when_its_third_organisation_is_gone(bottle):
    sites = [
        {"name": name, "indexes": indexes}
        for name, indexes in (("a", "0-3"), ("b", "4-7"), ("c", "8"))
    ]
    job = Masked(bottle, replicas=9, workers={"replicas": 9, "sites": sites})
    job.bottle.send(msg.GiveUpWorker(8, "it has no data", EndReason.NON_RETRYABLE_EXIT))
    assert job.bottle.engine.end.message == (
        "1 of 9 workers have failed permanently, but secure aggregation needs them: it has no data"
    )


def test_each_step_names_the_member_that_it_is_waiting_for(bottle):
    job, named = Masked(bottle, 3, 100), []
    for _ in range(5):
        job.work(0), job.work(2)
        named += [
            (one.workers, one.reason.removeprefix("secure aggregation is waiting for "))
            for one in job.bottle.engine.missing
        ]
        job.work(1)
    steps = [
        "its encrypted shares",
        "its masked update",
        "its signature of the list of members",
        "its shares for unmasking the sum",
    ]
    assert named == [("worker-1", reason) for reason in ["it is still training", *steps]]


@pytest.mark.parametrize(("demanding", "bins"), [(None, None), (1, 32)])
def test_without_sites_bins_are_coarse_only_if_a_member_demands_it(bottle, demanding, bins):
    job, name = Masked(bottle, 3, 100), "statistics.roc_auc/2/auc"
    for index in range(3):
        job.bottle.task(index)
        offer = job.members.offer(index, job.protocol.context)
        job.answer(
            index, SumAnswer(offer=offer, metric_weights={name: 100}, coarse=index == demanding)
        )
    assert [job.bottle.task(index).sum.bins.get(name) for index in range(3)] == [bins] * 3
