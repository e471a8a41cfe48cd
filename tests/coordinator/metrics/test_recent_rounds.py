"""Durations of rounds and the time left, also across a restart of the coordinator."""

from fedcore.coordinator.metrics import catalogue as m
from fedcore.coordinator.metrics.counters import Counters, MetricsState
from fedcore.coordinator.metrics.gauges import WorkerSelection, job_series, timed_series
from support.events import START, Log, begin
from tests.engine.conftest import Bottle, make_spec


def gauges(log):
    job = Bottle(make_spec(2))
    job.begin()
    series = job_series(job.engine, Counters(log).history, resumes=0)
    return {(metric, *labels): value for metric, labels, value in series}


def test_one_odd_round_does_not_change_what_is_usual():
    log = Log()
    for number, seconds in enumerate((900, 900, 900, 60, 61, 62, 63, 5000), 1):
        log.closed(0, number, duration_s=seconds)
    seen = gauges(log)
    assert (seen[m.LAST_DURATION,], seen[m.USUAL_DURATION,]) == (5000, 62)


def test_a_round_keeps_its_age_through_a_restart_of_the_coordinator():
    log = begin(Log())
    log.add(10_001, "round_progressed", round=1, done=0.9)
    log.add(20_000, "coordinator_resumed", resume=1, round=1)
    log.add(20_000, "round_opened", resume=1, round=1, required=2)
    seen = gauges(log)
    assert seen[m.ROUND_START,] == START.timestamp() + 20_000 - 10_000
    assert seen[m.ROUND_TIMEOUT,] == 10_000 + 600

    log.closed(20_800, 1, resume=1, duration_s=800)
    assert gauges(log)[m.USUAL_DURATION,] == 10_800


def test_a_rejection_is_remembered_until_a_whole_round_has_had_none():
    log = begin(Log()).update(2, 1, "worker-0", "rejected", reason="norm")
    counts = [gauges(log)[m.RECENT_REJECTED, "norm"]]
    for number in (1, 2):
        log.closed(3, number)
        counts.append(gauges(log)[m.RECENT_REJECTED, "norm"])
    assert counts == [1, 1, 0]


def test_a_large_job_shows_the_last_worker_that_its_round_waits_for():
    job = Bottle(make_spec(201, quorum={"percent": 100}))
    job.begin()
    selection = WorkerSelection()

    def shown():
        series = timed_series(job.engine, MetricsState(), selection, job.now, job.now)
        return {labels[0]: value for metric, labels, value in series if metric is m.WORKER_AWAITED}

    assert len(shown()) == 50
    assert "worker-200" not in shown()
    for index in range(200):
        job.submit(index, 1)
    assert [name for name, is_awaited in shown().items() if is_awaited] == ["worker-200"]


def test_the_progress_of_the_last_round_stays_while_the_final_model_is_evaluated():
    job = Bottle(make_spec(1, rounds=1))
    job.begin()
    job.submit(0, 1)
    series = timed_series(job.engine, MetricsState(), WorkerSelection(), job.now, job.now)
    seen = {metric: value for metric, _, value in series}
    expected = {m.WORKER_PROGRESS: 1, m.WORKER_AWAITED: 0, m.ROUND_REMAINING: 0, m.RUN_REMAINING: 0}
    assert expected.items() <= seen.items()
