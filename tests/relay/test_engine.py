"""What a relay makes of the answers of its devices, and of their silence."""

from __future__ import annotations

import pytest

from fedcore.engine import messages as msg
from fedcore.engine.state import GlobalModel, Stage
from fedcore.protocol.messages import Base, Hello, TaskKind, TaskOrder, UpdateReport, WorkOrder
from fedcore.relay.counted import CountedUpdates
from fedcore.relay.engine import RelayEngine
from fedcore.spec import Spec


def register(engine, index, now):
    hello = Hello(protocol="1", name=f"d{index}", index=index, instance="i", samples=10, eval_samples=10, tasks=set(TaskKind))
    engine.handle(msg.RegisterWorker(0, hello, str(index)), now)


def follow(engine, kind, round_number, counted=None, version=4):
    base, work = Base(id="b", version=version, href="", bytes=1), WorkOrder(epochs=1, deadline_seconds=100)
    engine.follow(TaskOrder(kind=kind, round=round_number, base=base, work=work, counted=counted), GlobalModel(version, "b", 1), 3)


@pytest.fixture
def engine():
    """Return a relay at second 3, which has begun with one of its two devices."""
    spec = {"task": {"entrypoint": "a:b"}, "rounds": 1, "workers": {"replicas": 2}, "quorum": {"percent": 50}}
    engine = RelayEngine(Spec.model_validate(spec), CountedUpdates(run_id="run"), 0)
    engine.start(0)
    register(engine, 0, 0)
    engine.handle(msg.Tick(), 3)
    return engine


def test_a_round_without_devices_is_declined_before_the_deadline_of_the_job(engine):
    follow(engine, TaskKind.TRAIN, 5)
    for now, lacks in ((82, False), (83, True)):
        engine.handle(msg.Tick(), now)
        assert engine.lacks_devices is lacks
    assert msg.ForgetUpdates() in engine.give_up(83)
    assert engine.report.declined == "too few of its devices are live"
    assert engine.next_deadline() is None


def test_a_device_that_returns_after_a_restart_counts(engine):
    follow(engine, TaskKind.EVALUATE, 4)
    engine.handle(msg.SubmitUpdate("0", 0, 4, UpdateReport(base="b", eval_samples=9, metrics={"loss": 1})), 4)
    register(engine, 1, 8)
    engine.handle(msg.SubmitUpdate("1", 0, 4, UpdateReport(base="b", eval_samples=1, metrics={"loss": 11, "rare": 5})), 9)
    assert (engine.stage, engine.report.eval_samples, engine.report.metrics) == (Stage.BETWEEN, 10, {"loss": 2, "rare": 5})
    assert engine.report.metric_samples == {"rare": 1}


@pytest.mark.parametrize(("upstream", "expected"), [(5, [5, 4]), (4, [4, 4])])
def test_the_update_of_a_device_counts_only_if_that_of_the_relay_did(engine, upstream, expected):
    follow(engine, TaskKind.TRAIN, 5, counted=4)
    engine.handle(msg.SubmitUpdate("0", 0, 5, UpdateReport(base="b", samples=10, upload="u")), 3)
    engine.handle(msg.VersionWritten(5, "mean", 1), 3)
    assert engine.report.samples == 10
    engine.history = CountedUpdates.model_validate_json(engine.history.model_dump_json())
    register(engine, 1, 3)
    follow(engine, TaskKind.TRAIN, 6, counted=upstream, version=5)
    orders = [engine.handle(msg.RequestTask(str(index), 1, 1), 3)[-1].reply for index in range(2)]
    assert [order.counted for order in orders] == expected


def test_a_device_whose_samples_are_out_of_proportion_is_refused(engine):
    hello = Hello(protocol="1", name="d1", index=1, instance="i", samples=10_001)
    [answer] = engine.handle(msg.RegisterWorker(0, hello, "1"), 3)
    assert answer.reply.message.endswith("setting the relay's --max-samples to at least 10001")


def test_the_job_s_limit_for_initial_weights_applies_to_the_devices(engine):
    engine.follow(TaskOrder(kind=TaskKind.INIT, max_bytes=2**33), None, 3)
    assert engine.handle(msg.RequestTask("0", 1, 1), 3)[-1].reply.max_bytes == engine.spec.workers.max_initial_bytes == 2**33
