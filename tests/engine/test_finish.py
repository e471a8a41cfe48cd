"""After the last round: who finishes with the final model, and how long the others wait."""

from __future__ import annotations

import pytest

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.patience import RESTART_SECONDS
from fedcore.engine.saved_state import EngineState
from fedcore.engine.state import Stage
from fedcore.protocol.causes import Departure
from fedcore.protocol.messages import OrderKind
from fedcore.protocol.reasons import EndReason, Phase

FULL = {"percent": 100}
FINISHING = frozenset({OrderKind.INIT, OrderKind.TRAIN, OrderKind.EVALUATE, OrderKind.FINISH})


@pytest.fixture
def measured(bottle):
    """Return a job of two workers that have evaluated the last version, and are told to finish."""
    job = bottle(2, rounds=1, quorum={**FULL, "roundTimeoutSeconds": 300})
    job.begin(kinds=FINISHING)
    for index in (0, 1):
        job.submit(index, 1)
    for index in (0, 1):
        assert job.task(index).kind is OrderKind.EVALUATE
        job.measure(index, 1, accuracy=0.9)
    for index in (0, 1):
        order = job.task(index)
        assert (order.kind, order.round, order.base.id, order.evaluate) == (
            OrderKind.FINISH,
            1,
            "base1",
            False,
        )
    return job


def stay(job, seconds, *indexes):
    """Let time pass with heartbeats of these workers."""
    for _ in range(int(seconds / 5)):
        for index in indexes:
            job.beat(index, 1, wait=0.0)
        job.wait(5)


def test_job_ends_when_all_workers_have_finished(measured):
    assert [event["version"] for event in measured.events("evaluated")] == [1]
    assert measured.finish(0, 1).result == "accepted"
    parked = measured.ask(0)
    assert (measured.engine.end, parked in measured.answers) == (None, False)
    measured.finish(1, 1)
    assert measured.engine.end.reason is EndReason.COMPLETED
    assert measured.answers[parked].kind is OrderKind.STOP
    assert not measured.events("finish_failed")


def test_a_task_that_fails_to_finish_is_named_and_the_job_succeeds(measured):
    measured.finish(1, 1, declined="finish failed: OSError at task.py:9")
    measured.finish(0, 1)
    assert measured.engine.end.reason is EndReason.COMPLETED
    assert measured.events("finish_failed") == [
        {"worker": "worker-1", "attempt": 1, "reason": "finish failed: OSError at task.py:9"}
    ]
    assert measured.records[-1].event == "run_finished"


def test_the_wait_for_a_live_worker_ends_at_the_round_timeout(measured):
    measured.finish(0, 1)
    stay(measured, 295, 0, 1)
    assert measured.engine.end is None
    stay(measured, 5, 0, 1)
    assert measured.engine.end.reason is EndReason.COMPLETED
    assert [(event["worker"], event["reason"]) for event in measured.events("finish_failed")] == [
        ("worker-1", "no answer within 300 s")
    ]


@pytest.mark.parametrize("says_so", [True, False], ids=["it leaves", "it falls silent"])
def test_a_worker_that_is_restarted_meanwhile_finishes_in_its_next_attempt(measured, says_so):
    measured.finish(0, 1)
    if says_so:
        measured.call(lambda ticket: msg.LeaveJob("s1.1", ticket, Departure.from_wire("left")))
    stay(measured, 40, 0)
    measured.register(1, attempt=2, kinds=FINISHING)
    assert measured.task(1, attempt=2).kind is OrderKind.FINISH
    measured.finish(1, 1, attempt=2)
    assert measured.engine.end.reason is EndReason.COMPLETED
    assert not measured.events("finish_failed")


def test_a_worker_that_does_not_come_back_is_named(measured):
    measured.finish(0, 1)
    measured.call(lambda ticket: msg.LeaveJob("s1.1", ticket, Departure.from_wire("left")))
    stay(measured, RESTART_SECONDS - 5, 0)
    assert measured.engine.end is None
    stay(measured, 5, 0)
    assert measured.engine.end.reason is EndReason.COMPLETED
    assert [(event["worker"], event["reason"]) for event in measured.events("finish_failed")] == [
        ("worker-1", "the worker was lost")
    ]


def test_a_worker_that_was_lost_before_the_others_finish_comes_back_in_time(bottle):
    job = bottle(2, rounds=1, quorum=FULL)
    job.begin(kinds=FINISHING)
    for index in (0, 1):
        job.submit(index, 1)
    job.measure(1, 1)
    job.call(lambda ticket: msg.LeaveJob("s1.1", ticket, Departure.from_wire("left")))
    job.measure(0, 1)
    assert job.task(0).kind is OrderKind.FINISH
    job.finish(0, 1)
    job.register(1, attempt=2, samples=0, kinds=frozenset({OrderKind.TRAIN}))
    for _ in range(20):  # it loads its data for longer than it may be away
        job.send(msg.SignOfLife("s1.2"))
        stay(job, 5, 0)
    job.register(1, attempt=2, kinds=FINISHING)
    assert job.task(1, attempt=2).kind is OrderKind.FINISH
    assert job.engine.phase is Phase.RUNNING, "no quorum is needed any more"
    job.finish(1, 1, attempt=2)
    assert job.engine.end.reason is EndReason.COMPLETED
    assert not job.events("finish_failed")
    assert not job.events("quorum_lost")


def test_a_suspended_site_is_not_awaited(bottle):
    parts = {"rounds": 1, "quorum": FULL, "security": {"secureAggregation": {"mode": "off"}}}
    site = {"name": "bank", "indexes": "1", "publicKey": f"ed25519:{'c' * 43}="}
    job = bottle(2, workers={"replicas": 2, "sites": [site]}, **parts)
    job.begin(kinds=FINISHING)
    for index in (0, 1):
        job.submit(index, 1)
    job.send(
        msg.ChangeSpec(
            bottle(2, workers={"replicas": 2, "sites": [site | {"suspended": True}]}, **parts).spec
        )
    )
    job.measure(0, 1)
    job.task(0)
    job.finish(0, 1)
    assert job.engine.end.reason is EndReason.COMPLETED


def test_nobody_waits_if_no_task_has_the_method(bottle):
    job = bottle(2, rounds=1, quorum=FULL)
    job.begin()
    for index in (0, 1):
        job.submit(index, 1)
    job.measure(1, 1)
    job.call(lambda ticket: msg.LeaveJob("s1.1", ticket, Departure.from_wire("left")))
    job.measure(0, 1)
    assert job.engine.end.reason is EndReason.COMPLETED
    assert not job.events("finish_failed")


def test_a_supervisor_that_ends_the_job_meanwhile_does_not_make_it_fail(measured):
    measured.finish(0, 1)
    measured.send(msg.EndJob(EndReason.DEADLINE_EXCEEDED, "the job ran for more than 600 s"))
    assert measured.engine.end.reason is EndReason.COMPLETED
    assert [event["worker"] for event in measured.events("finish_failed")] == ["worker-1"]


def test_a_worker_that_is_not_restarted_any_more_is_not_awaited(measured):
    measured.finish(0, 1)
    measured.call(lambda ticket: msg.LeaveJob("s1.1", ticket, Departure.from_wire("left")))
    measured.send(msg.GiveUpWorker(1, "exit code 1", EndReason.QUORUM_UNREACHABLE))
    assert measured.engine.end.reason is EndReason.COMPLETED


def test_a_late_evaluation_is_not_taken_for_the_answer_of_finish(bottle):
    job = bottle(2, rounds=1, quorum={**FULL, "roundTimeoutSeconds": 60})
    job.begin(kinds=FINISHING)
    for index in (0, 1):
        job.submit(index, 1)
    assert [job.task(index).kind for index in (0, 1)] == [OrderKind.EVALUATE] * 2
    job.measure(0, 1, accuracy=0.9)
    stay(job, 60, 0, 1)
    assert job.engine.stage is Stage.FINISHING
    assert job.answers[job.beat(1, 1)].superseded
    assert job.measure(1, 1, accuracy=0.1).result == "stale"
    for index in (0, 1):
        assert job.task(index).kind is OrderKind.FINISH
        job.finish(index, 1)
    assert job.engine.end.reason is EndReason.COMPLETED


def test_after_a_restart_of_the_coordinator_all_finish_again(bottle):
    saved = EngineState(
        version=3,
        base="base3",
        size_bytes=1000,
        attempts={"0": 1, "1": 1},
        names={"0": "worker-0", "1": "worker-1"},
    )
    job = bottle(2, rounds=3, saved=saved)
    for index in (0, 1):
        job.register(index, kinds=FINISHING)
        job.task(index)
        job.measure(index, 3)
    for index in (0, 1):
        assert job.task(index).kind is OrderKind.FINISH
        job.finish(index, 3)
    assert job.engine.end.reason is EndReason.COMPLETED


def test_a_restart_of_the_coordinator_does_not_shorten_the_wait_for_a_lost_worker(bottle):
    saved = EngineState(
        version=3,
        base="base3",
        size_bytes=1000,
        attempts={"0": 1, "1": 1},
        names={"0": "worker-0", "1": "worker-1"},
        kinds={"0": FINISHING, "1": FINISHING},
    )
    job = bottle(2, rounds=3, saved=saved)
    job.register(0, kinds=FINISHING)
    job.task(0)
    job.measure(0, 3)
    stay(job, RESTART_SECONDS - 5, 0)
    job.register(1, kinds=FINISHING)
    assert job.task(1).kind is OrderKind.EVALUATE
    job.measure(1, 3)
    assert job.task(1).kind is OrderKind.FINISH


def test_only_tasks_with_the_method_are_asked(bottle):
    job = bottle(2, rounds=1, quorum=FULL)
    job.begin()
    job.register(1, kinds=FINISHING)
    for index in (0, 1):
        job.submit(index, 1)
    for index in (0, 1):
        job.measure(index, 1)
    parked = job.ask(0)
    assert job.task(1).kind is OrderKind.FINISH
    assert parked not in job.answers
    job.finish(1, 1)
    assert job.answers[parked].kind is OrderKind.STOP


def test_nobody_finishes_a_job_that_fails(bottle):
    job = bottle(2, rounds=2, quorum=FULL)
    job.begin(kinds=FINISHING)
    job.send(msg.EndJob(EndReason.NON_RETRYABLE_EXIT, "exit 2"))
    assert [job.task(index).kind for index in (0, 1)] == [OrderKind.STOP] * 2


def test_more_rounds_that_come_while_workers_finish_are_trained(measured):
    measured.finish(0, 1)
    measured.send(msg.ChangeSpec(measured.spec.model_copy(update={"rounds": 2})))
    assert [measured.task(index).kind for index in (0, 1)] == [OrderKind.TRAIN] * 2
    for index in (0, 1):
        measured.submit(index, 2)
    for index in (0, 1):
        measured.measure(index, 2)
    assert [measured.task(index).kind for index in (0, 1)] == [OrderKind.FINISH] * 2


def test_the_final_evaluation_waits_for_a_restarted_worker_that_is_loading_its_data(bottle):
    job = bottle(2, rounds=1, quorum=FULL)
    job.begin()
    for index in (0, 1):
        job.submit(index, 1)
    job.task(0)
    job.measure(0, 1, accuracy=0.9)
    job.register(1, attempt=2, samples=0, eval_samples=0, session="loading")
    assert not job.events("evaluated")
    job.register(1, attempt=2)
    assert job.task(1, attempt=2).kind is OrderKind.EVALUATE
