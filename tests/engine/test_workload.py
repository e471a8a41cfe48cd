"""The policy balanced, as a table and in the engine."""

import random

import pytest

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.workload import TOLERANCE, Flexibility, Pace, plan_round
from fedcore.protocol.reasons import FullWork

ANY = Flexibility(0.1)
FAST = (Pace(10), ANY)


@pytest.mark.parametrize(
    ("others", "fractions"),
    [
        pytest.param([(Pace(40), ANY)], [0.25], id="as long as the median"),
        pytest.param([(Pace(11), ANY), (Pace(44), ANY)], [1, 0.25], id="slightly slower"),
        pytest.param([(Pace(200), ANY), (Pace(40), ANY)], [0.1, 0.5], id="one at the floor"),
        pytest.param([(Pace(20), Flexibility()), (Pace(40), ANY)], [1, 0.5], id="one cannot stop"),
        pytest.param([(Pace(10, 10), ANY), (Pace(40), ANY)], [1, 0.5], id="a slow link"),
        pytest.param([(Pace(40, 10), ANY)], [0.25], id="slow in both"),
        pytest.param([(Pace(40, 1000), ANY)], [1], id="nothing to gain"),
        pytest.param([(Pace(15), Flexibility(0.1, step=0.25))], [0.5], id="whole epochs"),
        pytest.param([(Pace(99), Flexibility(0.3, step=0.25))], [0.5], id="a whole floor"),
        pytest.param([(Pace(99), Flexibility(0.1, step=1))], [1], id="a single epoch"),
    ],
)
def test_plan_beside_three_fast_workers(others, fractions):
    paces, flexibility = zip(FAST, FAST, FAST, *others, strict=True)
    plans = plan_round(dict(enumerate(paces)), dict(enumerate(flexibility)))
    assert [plan.fraction for plan in plans.values()] == pytest.approx([1, 1, 1, *fractions])


def test_work_is_reduced_only_as_far_as_that_shortens_the_round():
    generator = random.Random(0)
    for _ in range(500):
        workers = range(generator.randint(1, 9))
        paces = {
            index: Pace(generator.choice([1, 1, 1.1, 3, 70]), generator.choice([0, 0.1, 5]))
            for index in workers
        }
        floors = {index: Flexibility(generator.choice([0.1, 0.5, 1])) for index in workers}
        plans = plan_round(paces, floors)
        trips = [paces[index].trip_seconds(plans[index].fraction) for index in workers]
        reduced = [index for index in workers if plans[index].fraction < 1]
        assert len(reduced) <= len(workers) / 2
        for index in reduced:
            assert trips[index] == pytest.approx(max(trips))
            assert plans[index].fraction >= floors[index].min_fraction


def begin(bottle, policy="balanced", *, epochs=2, partial_work=True):
    job = bottle(4, rounds=9, workload={"policy": policy, "epochs": epochs})
    for index in range(4):
        job.register(index, partial_work=partial_work)
    job.ask(0)
    job.submit(0, 0, base="")
    return job


def run_round(job, speeds, link_seconds=(0, 0, 0, 0), **report):
    """Run a round whose workers follow the protocol, and return the fractions that they have done.

    ``speeds`` has the seconds that each one needs for the full work.
    """
    orders = [job.task(index) for index in range(4)]
    number = orders[0].round
    done = {}
    for second in range(1, 100_000):
        job.wait(1)
        for index, order in enumerate(orders):
            if index in done:
                job.send(msg.SignOfLife(f"s{index}.1"))
                continue
            limit = job.answers[job.beat(index, number, wait=0)].train_limit_seconds
            seconds = second - link_seconds[index]
            fraction = seconds / speeds[index]
            is_enough = fraction >= (order.work.fraction or 1) or (limit and seconds >= limit)
            if is_enough and fraction >= (order.work.min_fraction or 1):
                reply = job.submit(index, number, seconds=seconds, fraction=fraction, **report)
                assert reply.result == "accepted"
                done[index] = fraction
        if len(done) == 4:
            break
    return [done[index] for index in range(4)]


def durations(job):
    return [event["duration_s"] for event in job.events("round_closed")]


def test_round_one_is_as_short_as_the_planned_ones(bottle):
    job = begin(bottle)
    assert run_round(job, [10, 10, 10, 40]) == [1, 1, 1, 0.3]
    assert run_round(job, [10, 10, 10, 40]) == [1, 1, 1, 0.25]
    assert durations(job) == [12, 10]
    assert [event["epochs"] for event in job.events("update")][3::4] == [0.6, 0.5]


def test_a_worker_that_suddenly_slows_down_counts_and_recovers(bottle):
    job = begin(bottle)
    fractions = [run_round(job, [10, 10, 10, speed])[3] for speed in [10, 50, *[10] * 6]]
    assert fractions[:2] == [1, 0.24]
    assert fractions[-1] == 1
    assert max(durations(job)) == 12


def test_nobody_is_stopped_if_all_slow_down(bottle):
    job = begin(bottle)
    run_round(job, [10] * 4)
    assert run_round(job, [50] * 4) == [1] * 4


def test_a_slow_link_costs_no_work(bottle):
    job = begin(bottle)
    for _ in range(3):
        assert run_round(job, [10] * 4, link_seconds=[0, 0, 0, 60]) == [1] * 4


def test_a_held_heartbeat_gets_the_limit_at_once_and_the_next_one_is_held_again(bottle):
    job = begin(bottle)
    for index in range(4):
        job.task(index)
    held = job.beat(3, 1)
    job.submit(0, 1, seconds=1)
    assert held not in job.answers
    job.submit(1, 1, seconds=2)
    reply = job.answers[held]
    assert (reply.superseded, reply.train_limit_seconds) == (False, 2 * TOLERANCE)
    assert job.beat(3, 1) not in job.answers


def test_a_worker_that_knows_nothing_of_it_is_awaited_and_named_once(bottle):
    job = begin(bottle, partial_work=False)
    assert job.task(3).work.to_wire().keys() == {"epochs", "deadline_seconds"}
    for _ in range(2):
        assert run_round(job, [10, 10, 10, 40]) == [1] * 4
    assert [len(event.get("full_work", ())) for event in job.events("round_closed")] == [4, 0]


def test_a_task_that_ignores_its_plan_is_named(bottle):
    job = begin(bottle)
    run_round(job, [10, 10, 10, 40])
    for index in range(4):
        job.submit(index, job.task(index).round)
    assert job.events("round_closed")[1]["full_work"] == {"worker-3": FullWork.IGNORED}


def test_paces_survive_a_restart_and_the_interrupted_round_has_its_limit(bottle):
    job = begin(bottle)
    run_round(job, [10, 10, 10, 40])
    resumed = job.restarted()
    for index in range(4):
        resumed.register(index, partial_work=True)
    assert run_round(resumed, [10, 10, 10, 120])[3] == 0.1
    assert resumed.task(3).work.fraction == 10 / 80


@pytest.mark.parametrize(
    ("abilities", "whole_epochs", "saved_seconds"),
    [
        ({}, False, 30),
        ({}, True, 20),
        ({"partial_work": False}, False, None),
        ({"epochs": 1}, True, None),
    ],
)
def test_a_fixed_round_says_what_balancing_would_save_with_this_code(
    bottle, abilities, whole_epochs, saved_seconds
):
    job = begin(bottle, "fixed", **abilities)
    assert run_round(job, [10, 10, 10, 40], whole_epochs=whole_epochs) == [1] * 4
    (closed,) = job.events("round_closed")
    assert closed.get("balancing_saves_s") == saved_seconds


@pytest.mark.parametrize(("fast_samples", "is_advised"), [(34, True), (33, False)])
def test_no_gain_is_promised_if_slow_workers_have_most_of_the_data(
    bottle, fast_samples, is_advised
):
    job = begin(bottle, "fixed")
    for index in range(4):
        job.task(index)
    job.wait(1)
    for index in range(3):
        job.submit(index, 1, samples=fast_samples)
    job.wait(9)
    job.submit(3, 1, samples=100, seconds=10)
    (closed,) = job.events("round_closed")
    assert ("balancing_saves_s" in closed) == is_advised


@pytest.mark.parametrize("seconds", [0, 5e-324, 3e7])
def test_absurd_reports_harm_nobody(bottle, seconds):
    job = begin(bottle)
    for index in range(4):
        job.task(index)
    job.now += 1
    job.submit(3, 1, seconds=seconds, fraction=0)
    for index in range(3):
        job.submit(index, 1)
    assert job.task(0).work.fraction == 1
