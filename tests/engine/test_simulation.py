"""Simulated clients: the workers train those that would be asked if each were a worker."""

from __future__ import annotations

import pytest

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.state import Stage
from fedcore.protocol.messages import OrderKind
from fedcore.protocol.seeds import shuffled_indexes
from fedcore.simulation.assignment import among, assigned_clients, sample_clients
from fedcore.spec import parse_indexes


def simulation(replicas, **fields):
    return {"replicas": replicas, "quorum": {"percent": 100}, "simulation": fields}


def clients_of(job):
    """Let all workers ask for a task, and return the clients that each gets."""
    tasks = [job.task(index) for index in range(job.spec.workers.replicas)]
    return [
        parse_indexes(task.clients) if task.clients else frozenset()
        for task in tasks
        if task is not None and task.kind is OrderKind.TRAIN
    ]


def test_a_round_trains_the_clients_that_it_would_ask_as_workers(bottle):
    real = bottle(20, quorum={"percent": 100, "workersPerRound": 7})
    simulated = bottle(**simulation(3, clients=20, clientsPerRound=7))
    for job in (real, simulated):
        job.begin()
    for number in (1, 2, 3):
        tasks = {index: real.task(index) for index in range(20)}
        asked = {
            index
            for index, task in tasks.items()
            if task is not None and task.kind is OrderKind.TRAIN and task.round == number
        }
        parts = clients_of(simulated)
        assert all(
            part <= set(own)
            for part, own in zip(parts, (range(6), range(6, 13), range(13, 20)), strict=True)
        )
        assert frozenset().union(*parts) == asked
        for index in asked:
            real.submit(index, number)
        for index, part in enumerate(parts):
            assert (
                simulated.submit(index, number, samples=1000 * len(part), clients=len(part)).result
                == "accepted"
            )
    assert [closed["clients"] for closed in simulated.events("round_closed")] == [7, 7, 7]
    assert [
        closed["clients"] for closed in real.events("round_closed") if "clients" in closed
    ] == []


@pytest.mark.parametrize(("workers", "asked"), [(1, 1), (3, 17), (200, 300)])
def test_each_client_comes_to_one_worker(bottle, workers, asked):
    spec = bottle(**simulation(workers, clients=999, clientsPerRound=asked)).spec
    everyone = [assigned_clients(spec, index) for index in range(workers)]
    assert [client for own in everyone for client in own] == list(range(999))
    sampled = [client for own in everyone for client in among(sample_clients(spec, 5), own)]
    assert sampled == sorted(list(shuffled_indexes(0, 5, 999))[:asked])


def test_all_workers_come_in_the_order_of_a_draw_once():
    assert sorted(shuffled_indexes(3, 1, 1000)) == list(range(1000))
    first = [next(shuffled_indexes(seed, 1, 4)) for seed in range(2000)]
    assert all(400 < first.count(index) < 600 for index in range(4))


def test_the_number_of_workers_stays(bottle):
    job = bottle(**simulation(2, clients=10))
    job.begin()
    job.send(msg.ChangeSpec(bottle(**simulation(3, clients=10), rounds=9).spec))
    assert (job.engine.spec.workers.replicas, job.engine.spec.rounds) == (2, 9)


def test_progress_of_a_long_round_is_recorded_from_time_to_time(bottle):
    job = bottle(**simulation(2, clients=10))
    job.begin()
    clients_of(job)
    job.beat(0, 1, done=0.1)
    assert job.events("round_progressed") == []
    job.wait(11)
    job.beat(0, 1, done=0.5)
    job.beat(1, 1, done=0.6)
    assert [event["done"] for event in job.events("round_progressed")] == [0.25]


@pytest.mark.parametrize(
    ("last_comes", "deadline", "opens_after"), [(True, 600, 20), (False, 600, 30), (False, 10, 10)]
)
def test_a_job_that_draws_waits_for_workers_that_are_starting_although_it_has_a_quorum(
    bottle, last_comes, deadline, opens_after
):
    """Or its first rounds would ask those that start first, and not those that the seed draws."""
    job = bottle(6, quorum={"percent": 100, "workersPerRound": 2}, startupDeadlineSeconds=deadline)
    for second in range(opens_after):
        for index in range(5):
            job.register(index)
        assert job.engine.stage is Stage.STARTING, second
        job.wait(1)
    if last_comes:
        job.register(5)
    assert job.engine.stage is Stage.INIT


def test_each_metric_and_the_loss_are_weighted_by_their_own_samples(bottle):
    job = bottle(**simulation(2, clients=10), evaluation={"everyRounds": 1})
    job.begin()
    job.submit(0, 1, clients=5, train_loss=1.0, loss_samples=25)
    job.submit(1, 1, clients=5, train_loss=6.0)
    job.submit(
        0,
        2,
        clients=5,
        eval_samples=30,
        metrics={"all": 1.0, "some": 1.0},
        metric_samples={"some": 10},
    )
    job.submit(1, 2, clients=5, eval_samples=10, metrics={"all": 5.0, "some": 5.0})
    assert job.events("round_closed")[0]["train_loss"] == 5.0
    assert job.engine.metrics == {"all": 2.0, "some": 3.0}


def test_a_process_may_contribute_nothing_but_a_round_may_not(bottle):
    job = bottle(**simulation(2, clients=10))
    job.begin()
    assert job.submit(0, 1, samples=0, clients_empty=3, clients_rejected=2).result == "accepted"
    job.submit(1, 1, clients=4, clients_rejected=1)
    closed = job.events("round_closed")[0]
    assert (closed["clients"], closed["clients_empty"], closed["clients_rejected"]) == (4, 3, 3)
    for index in range(2):
        job.submit(index, 2, samples=0, clients_empty=1, clients_rejected=4)
    assert (job.engine.version, job.engine.end.reason) == (1, "UpdatesRejected")
    assert job.engine.end.message == (
        "no simulated client contributed to round 2: 8 were rejected and 2 have no training samples"
    )


def test_workers_without_contributions_are_no_quorum_while_another_is_training(bottle):
    job = bottle(2, quorum={"percent": 50, "graceSeconds": 0}, simulation={"clients": 10})
    job.begin()
    job.submit(0, 1, samples=0, clients_rejected=5)
    assert (job.engine.version, job.engine.end) == (0, None)
    job.submit(1, 1, samples=50, clients=5)
    assert (job.engine.version, job.engine.end) == (1, None)


@pytest.mark.parametrize(("late_clients", "version"), [(1, 1), (0, 0)])
def test_a_trimmed_mean_that_lacks_clients_waits_for_the_last_worker(bottle, late_clients, version):
    job = bottle(
        2,
        quorum={"percent": 50, "graceSeconds": 0},
        simulation={"clients": 10},
        aggregation={"algorithm": "trimmedmean", "parameters": {"group": "1", "trim": "0.34"}},
    )
    job.begin()
    job.submit(0, 1, samples=20, clients=2, clients_empty=3)
    assert (job.engine.version, job.engine.end) == (0, None)
    job.submit(1, 1, samples=10 * late_clients, clients=late_clients)
    assert job.engine.version == version
    assert (job.engine.end is None) == bool(late_clients)


def test_the_sample_limit_applies_to_clients_and_not_to_their_process(bottle):
    job = bottle(
        quorum={"percent": 100},
        simulation={"clients": 10},
        workers={"replicas": 3, "maxSamples": 50},
    )
    sums = job.register(1, samples=100).client_sums
    assert (sums.clients, sums.max_samples) == ("3-5", 50)


@pytest.mark.parametrize(
    ("trained", "reason"), [(0, "QuorumUnreachable"), (1, "PrivacyBudgetSpent")]
)
def test_the_job_ends_when_no_client_has_privacy_budget_left(bottle, trained, reason):
    job = bottle(**simulation(2, clients=10))
    job.begin()
    for number in range(1, trained + 2):
        clients_of(job)
        job.submit(0, number, samples=0, clients_spent=5)
        job.submit(
            1,
            number,
            samples=3 * (number <= trained),
            clients=int(number <= trained),
            clients_spent=4,
        )
    assert [(one["outcome"], one["clients_spent"]) for one in job.events("round_closed")] == [
        *[("full", 9)] * trained,
        ("aborted", 9),
    ]
    assert (job.engine.state.early_success or job.engine.end).reason == reason
