"""What gauges say of a job at one moment."""

from __future__ import annotations

import asyncio
import json
from itertools import count

import pytest
from prometheus_client import generate_latest

from fedcore.coordinator.assembly import build_engine, choose_scheme
from fedcore.coordinator.metrics import catalogue as m
from fedcore.coordinator.metrics.counters import Counters, MetricsState
from fedcore.coordinator.metrics.exposition import MetricsPage
from fedcore.coordinator.metrics.gauges import KEPT_SECONDS, job_series, read_workers
from fedcore.coordinator.metrics.last_scrape import ScrapeTracker
from fedcore.coordinator.result import ResultWriter
from fedcore.coordinator.runtime import Runtime
from fedcore.coordinator.storage.checkpoints import CheckpointStore
from fedcore.coordinator.storage.spool import Spool
from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.state import GlobalModel
from fedcore.privacy.rounds import PrivateRounds
from fedcore.protocol.causes import Departure
from fedcore.protocol.messages import PROTOCOL, Hello, OrderKind
from fedcore.protocol.reasons import EXIT_CODE, EndReason
from fedcore.protocol.run_files import EVENTS, SUMMARY
from fedcore.runs.event_log import EventLog
from fedcore.runs.event_reader import read_events
from fedcore.spec import Spec
from support.events import make_event
from support.limits import HANG_SECONDS
from support.scraped import Scrape

HEARTBEATS = 15.0
"""Three of them: who is silent for longer is lost."""


def spec(replicas=3, **parts):
    return Spec.model_validate(
        {"rounds": 2, "task": {"entrypoint": "a:b"}, "workers": {"replicas": replicas}, **parts}
    )


class Job:
    """An engine with workers that only register, and the workers' series of it."""

    def __init__(self, **parts):
        self.engine = build_engine(spec(**parts), "run", 0.0)
        self._tickets = count(1)

    def register(self, index, now, samples=100, name=None, attempt=1):
        name = name or f"worker-{index}"
        instance = f"{name}.{attempt}"
        kinds = frozenset({OrderKind.TRAIN, OrderKind.INIT} if samples else {OrderKind.EVALUATE})
        sizes = {"samples": samples, "eval_samples": 0 if samples else 10}
        hello = Hello(
            protocol=PROTOCOL,
            name=name,
            index=index,
            attempt=attempt,
            instance=instance,
            tasks=kinds,
            **sizes,
        )
        self.engine.handle(msg.RegisterWorker(next(self._tickets), hello, instance), now)

    def tick(self, now):
        self.engine.handle(msg.Tick(), now)

    def read(self, now):
        readings, counts = read_workers(self.engine, MetricsState(), now, 1000.0 + now)
        return {reading.name: reading for reading in readings}, {
            labels[0]: value for _, labels, value in counts
        }


def test_worker_has_series_from_its_registration_until_ten_minutes_after_its_loss():
    job = Job()
    job.register(0, now=0.0)
    readings, counts = job.read(now=1.0)
    assert (readings["worker-0"].live, readings["worker-0"].last_seen, counts) == (
        True,
        1000.0,
        {"training": 0, "idle": 1, "lost": 0},
    )
    job.tick(HEARTBEATS)
    readings, counts = job.read(now=HEARTBEATS + KEPT_SECONDS - 1)
    assert (readings["worker-0"].live, counts) == (False, {"training": 0, "idle": 0, "lost": 1})
    readings, counts = job.read(now=HEARTBEATS + KEPT_SECONDS)
    assert (readings, counts["lost"]) == ({}, 1)


def test_worker_that_leaves_or_is_scaled_away_has_no_series():
    job = Job()
    for index in range(3):
        job.register(index, now=0.0)
    job.engine.handle(msg.LeaveJob("worker-0.1", 99, Departure.from_wire("done")), 1.0)
    job.engine.handle(msg.ChangeSpec(spec(replicas=2)), 1.0)
    assert set(job.read(now=1.0)[0]) == {"worker-1"}


def test_worker_that_still_loads_its_data_is_in_no_state():
    job = Job()
    job.register(0, now=0.0, samples=0)
    assert job.read(now=1.0) == ({}, {"training": 0, "idle": 0, "lost": 0})


def test_an_evaluator_has_its_series_but_does_not_hide_that_the_quorum_is_at_risk():
    job = Job(workers={"replicas": 3, "evaluators": 1})
    job.register(0, now=0.0)
    job.register(2, now=0.0, samples=0)
    readings, counts = job.read(now=0.0)
    assert (set(readings), sum(counts.values())) == ({"worker-0", "worker-2"}, 1)


def test_name_that_a_lost_worker_had_speaks_of_the_one_that_lives():
    job = Job()
    job.register(0, now=0.0, name="site")
    job.tick(HEARTBEATS)
    job.register(1, now=HEARTBEATS, name="site")
    readings, counts = job.read(now=HEARTBEATS)
    assert (readings["site"].live, counts) == (True, {"training": 0, "idle": 1, "lost": 1})


def test_metrics_of_a_task_have_series_if_their_names_are_few_and_plain():
    job = Job()
    job.engine.state.metrics_version = 1
    job.engine.state.metrics = {
        "accuracy": 0.5,
        "x" * 65: 1.0,
        "a\nb": 1.0,
        "\0": 1.0,
        **{f"own {number:02}": 1.0 for number in range(70)},
    }
    seen = [
        labels[0]
        for metric, labels, _ in job_series(job.engine, MetricsState(), resumes=0)
        if metric is m.EVAL_METRIC
    ]
    assert seen == [f"own {number:02}" for number in range(64)]


def test_the_main_metric_its_best_value_and_the_metrics_of_training():
    history = MetricsState()
    for version, value in enumerate((0.5, 0.75, 0.625)):
        history.feed(
            make_event(
                "evaluated",
                version=version,
                metrics={"f1": value},
                main_metric="f1",
                best_version=min(version, 1),
            )
        )
    history.feed(make_event("round_closed", round=3, train_metrics={"f1": 0.875}))
    seen = {
        (metric, *labels): value
        for metric, labels, value in job_series(Job().engine, history, resumes=0)
    }
    wanted = {
        (m.EVAL_MAIN, "f1"): 0.625,
        (m.EVAL_BEST, "f1"): 0.75,
        (m.EVAL_BEST_VERSION,): 1,
        (m.TRAIN_METRIC, "f1"): 0.875,
    }
    assert wanted.items() <= seen.items()


# -- the word of the end ---------------------------------------------------------------------------


def end_by(service, reason):
    """Let a job end by this reason, as the world would have it."""
    match reason:
        case EndReason.COMPLETED:
            # All rounds are done, and no worker can evaluate.
            service.engine.state.model = GlobalModel(service.engine.spec.rounds, "", 0)
            service.start(None, None)
        case EndReason.CHECKPOINT_FAILED:
            service.handle(msg.CommitFailed("no space left on device"))
        case EndReason.INTERNAL_ERROR:
            service.carry_out([msg.Merge("no such upload", "w", 1, 0)])
        case _:
            service.handle(msg.EndJob(reason, "so it was wanted"))


@pytest.fixture
def ended(tmp_path):
    """Return exit code, exposition, summary and last event of a job that was ended."""

    def run(reason):
        async def whole():
            journal = EventLog(tmp_path)
            meter = Counters()
            journal.watcher = meter.take
            engine = build_engine(spec(), "run", asyncio.get_running_loop().time())
            parts = (
                CheckpointStore(tmp_path / "versions", 3),
                journal,
                Spool(tmp_path / "spool"),
                ResultWriter(tmp_path, journal, None),
            )
            service = Runtime(engine, choose_scheme(engine.spec), *parts, meter, ScrapeTracker())
            try:
                end_by(service, reason)
                code = await asyncio.wait_for(service.done, HANG_SECONDS)
                page = generate_latest(MetricsPage(service, "demo", tls=False).snapshot())
            finally:
                service.stop()
            return code, Scrape(page.decode())

        code, seen = asyncio.run(whole())
        return (
            code,
            seen,
            json.loads((tmp_path / SUMMARY).read_text()),
            list(read_events(tmp_path / EVENTS))[-1],
        )

    return run


COORDINATORS = [
    reason
    for reason in EndReason
    if reason not in {EndReason.COORDINATOR_FAILED, EndReason.INTERRUPTED}
]
"""Words of a coordinator; the others are its supervisor's."""


@pytest.mark.parametrize("reason", COORDINATORS)
def test_end_has_the_same_word_in_metric_summary_and_log_and_the_code_that_goes_with_it(
    ended, reason
):
    code, seen, summary, last = ended(reason)
    assert seen.one("fedcore_finished", "reason") == reason == summary["reason"] == last.reason
    assert code == EXIT_CODE[reason] == summary["exit_code"] == last.exit_code
    assert seen.one("fedcore_phase", "phase") == summary["phase"]
    assert seen.value("fedcore_run_end_timestamp_seconds") > 0


def test_only_a_private_job_has_series_of_its_budget():
    def budget(job):
        return [
            value
            for metric, _, value in job_series(job.engine, MetricsState(), resumes=0)
            if "privacy" in metric.name
        ]

    private = Job(privacy={"epsilon": 3})
    private.engine.feature(PrivateRounds).epsilon = 1.25
    assert (budget(Job()), budget(private)) == ([], [1.25, 3])
