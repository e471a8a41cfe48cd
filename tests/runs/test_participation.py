"""Slow workers in whole jobs on a virtual clock: the model, and what the result says about them."""

import random

import pytest

from fedcore.protocol import events
from fedcore.reporting.advice import describe_speed
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.participation import Participation
from fedcore.runs.summary import RunSummary
from support.events import make_event
from tests.reference import harness
from tests.reference.jobs import BASE, Faults, Scenario

pytestmark = pytest.mark.integration

JOB = {
    "rounds": 4,
    "workers.replicas": 4,
    "task.entrypoint": BASE["task.entrypoint"],
    "task.parameters": {"traits": "buffers personal", "odd": ""},
}
ALWAYS_SLOW = {(3, number): 8.0 for number in range(1, 5)}


def run(folder, slow, options=None):
    folder.mkdir(exist_ok=True)
    record = harness.run_job(Scenario(0, JOB | (options or {}), Faults(slow=slow)), folder)
    return RunSummary.from_json(record.summary)


@pytest.mark.long
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.long) for n in range(1, 6))]
)
def test_by_default_no_speed_changes_a_byte_of_the_model(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(harness, "_LONGEST_JOB_SECONDS", 100_000)
    generator = random.Random(seed)
    workers = generator.randint(4, 6)
    sizes = [round(10 ** generator.uniform(1, 5)) for _ in range(workers)]
    monkeypatch.setattr("tests.reference.task.SAMPLES", sizes)
    slow = {
        (index, number): generator.choice([0, 0, 3, 590, generator.uniform(0, 900)])
        for index in range(workers)
        for number in (1, 2)
    }
    slow[generator.randrange(workers), 1] = generator.uniform(2, 3) * 3600
    options = {"rounds": 2, "workers.replicas": workers}
    run(tmp_path / "even", {}, options)
    run(tmp_path / "uneven", slow, options)
    even, uneven = (path.read_bytes() for path in tmp_path.glob("*/run/model.safetensors"))
    assert even == uneven


@pytest.mark.parametrize("mode", ["off", "required"])
def test_waiting_is_shown_and_the_advice_predicts_the_balanced_job(tmp_path, mode):
    masks = {"security.secureAggregation.mode": mode}
    fixed = run(tmp_path / "fixed", ALWAYS_SLOW, masks)
    balanced = run(tmp_path / "balanced", ALWAYS_SLOW, masks | {"workload.policy": "balanced"})
    waiting, sharing = (summary.participation["worker-0"].seconds for summary in (fixed, balanced))
    assert waiting["waiting"] > 5 * (waiting["training"] + waiting["transfer"])
    saved = 1 - sum(sharing.values()) / sum(waiting.values())
    assert fixed.balancing_saves_percent == pytest.approx(100 * saved, abs=10)
    assert fixed.goodput < balanced.goodput
    assert [len(describe_speed(summary)) for summary in (fixed, balanced)] == [1, 0]


@pytest.mark.parametrize("mode", ["off", "required"])
def test_a_slow_worker_in_long_rounds_is_named_as_the_cause_of_idle_time(tmp_path, mode):
    slow = dict.fromkeys(ALWAYS_SLOW, 60.0)
    summary = run(tmp_path, slow, {"security.secureAggregation.mode": mode})
    assert (summary.idle.cause, summary.idle.worker) == ("slow_worker", "worker-3")
    assert summary.idle.percent == pytest.approx(100 * (1 - summary.goodput), abs=1)


def test_a_worker_that_misses_half_of_its_rounds_is_named_on_success(tmp_path):
    summary = run(tmp_path, {(3, 1): 30.0, (3, 3): 30.0}, {"quorum.graceSeconds": 5})
    assert summary.phase == "Succeeded"
    assert "worker-3 (counted in 2 of 4 rounds)" in describe_caveats(summary)[0]


def test_a_worker_that_was_not_sampled_has_missed_nothing(tmp_path):
    summary = run(tmp_path, {}, {"quorum.workersPerRound": 1})
    assert sum(worker.rounds_selected for worker in summary.participation.values()) == 4
    assert not describe_speed(summary)


def test_rounds_before_a_worker_has_joined_and_after_it_is_lost_are_missed():
    participation = Participation()
    participation.feed(events.RunStarted(rounds=3, workers=2, required=1))
    for number, names in enumerate(["a", "ab", "a"], 1):
        participation.feed(events.RoundOpened(round=number, required=1))
        for name in names:
            participation.feed(
                events.WorkerRegistered(worker=name, attempt=1, kind="new", samples=5)
            )
            participation.feed(
                events.UpdateReceived(
                    round=number, worker=name, result="accepted", train_s=6, round_trip_s=7
                )
            )
        participation.feed(
            events.RoundClosed(
                round=number,
                outcome="quorum",
                duration_s=10,
                required=1,
                accepted=len(names),
                stragglers=0,
            )
        )
    late = participation.workers["b"]
    assert (late.rounds_counted, late.rounds_selected) == (1, 3)
    assert late.seconds == {"training": 6, "transfer": 1, "waiting": 3, "missed": 20}
    assert participation.goodput == 24 / 60


@pytest.mark.parametrize(
    ("attempt", "seconds"),
    [pytest.param(1, 40, id="the worker has waited"), pytest.param(2, 10, id="it was stopped too")],
)
def test_goodput_counts_the_downtime_of_the_coordinator(attempt, seconds):
    participation = Participation()
    for event in [
        make_event("run_started", 0, workers=1),
        make_event("worker_registered", 0, worker="a", attempt=1, samples=5),
        make_event("round_opened", 0),
        make_event("coordinator_resumed", 29),
        make_event("worker_registered", 30, worker="a", attempt=attempt, samples=5),
        make_event("round_opened", 30),
        make_event("update", 40, worker="a", train_s=8, round_trip_s=10),
        make_event("round_closed", 40, duration_s=10),
    ]:
        participation.feed(event)
    assert participation.goodput == 8 / seconds


@pytest.mark.parametrize(("missed_round", "is_named"), [(4, True), (3, False)])
def test_a_last_round_without_a_tenth_of_the_samples_is_named(
    tmp_path, monkeypatch, missed_round, is_named
):
    monkeypatch.setattr("tests.reference.task.SAMPLES", [30, 30, 30, 10])
    summary = run(tmp_path, {(3, missed_round): 30.0}, {"quorum.graceSeconds": 5})
    sentence = "the last round lacked worker-3, with 10% of the samples"
    assert (sentence in " ".join(describe_caveats(summary))) == is_named


def test_a_worker_that_saves_too_slowly_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "fedcore.worker.saved_work.store.WorkOnDisk.has_rare_checkpoints",
        property(lambda _self: True, lambda _self, _value: None),
        raising=False,
    )
    summary = run(tmp_path, {})
    assert not describe_caveats(summary)
    assert len(summary.speed_remarks) == 4
    assert "saved checkpoints less often" in " ".join(describe_speed(summary))
