"""The engine's world: what happens when an effect cannot be carried out."""

from __future__ import annotations

import asyncio
import json

import pytest

from fedcore.coordinator.assembly import build_engine, choose_scheme
from fedcore.coordinator.metrics.counters import Counters
from fedcore.coordinator.metrics.last_scrape import ScrapeTracker
from fedcore.coordinator.result import ResultWriter
from fedcore.coordinator.runtime import Runtime
from fedcore.coordinator.storage.checkpoints import CheckpointStore
from fedcore.coordinator.storage.spool import Spool
from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.features.model_selection import ModelSelection
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.protocol.run_files import EVENTS, SUMMARY
from fedcore.runs.event_log import EventLog
from fedcore.runs.event_reader import read_events
from fedcore.spec import Spec
from support.events import make_event
from support.limits import HANG_SECONDS

SPEC = Spec.model_validate({"rounds": 2, "task": {"entrypoint": "a:b"}, "workers": {"replicas": 1}})


@pytest.fixture
def in_service(tmp_path):
    """Run a coroutine function with a service on an empty run directory."""

    def run(test):
        async def whole():
            journal = EventLog(tmp_path)
            engine = build_engine(SPEC, "run", asyncio.get_running_loop().time())
            parts = (
                CheckpointStore(tmp_path / "versions", 3),
                journal,
                Spool(tmp_path / "spool"),
                ResultWriter(tmp_path, journal, None),
            )
            service = Runtime(
                engine, choose_scheme(engine.spec), *parts, Counters(), ScrapeTracker()
            )
            try:
                return await asyncio.wait_for(test(service), HANG_SECONDS)
            finally:
                service.stop()

        return asyncio.run(whole())

    return run


def test_effect_that_fails_ends_the_job_and_loses_no_answer(
    in_service, tmp_path, monkeypatch, caplog
):
    effect = msg.Merge("no such upload", "w", 1, 0)

    async def test(service):
        # Waits for an answer of a later event.
        parked = asyncio.ensure_future(service.call(lambda ticket: msg.SignOfLife("nobody")))
        await asyncio.sleep(0)
        assert not parked.done()
        answers = [msg.Answer(1, msg.Empty()), msg.Answer(2, msg.Empty())]
        monkeypatch.setattr(
            service.engine,
            "handle",
            lambda _event, _now: [answers[0], effect, answers[1], make_event("listening")],
        )
        assert await service.call(lambda ticket: msg.Tick()) == msg.Empty()
        assert await parked == msg.Empty()
        assert await service.done == 1

    in_service(test)
    events = list(read_events(tmp_path / EVENTS))
    assert [event.event for event in events] == ["run_finished"]
    assert events[0].reason == "InternalError"
    assert json.loads((tmp_path / SUMMARY).read_text())["reason"] == "InternalError"


def test_a_job_that_cannot_even_say_so_ends(in_service, monkeypatch, caplog):
    def broken(*_):
        raise ValueError("a bug")

    async def test(service):
        monkeypatch.setattr(service._result_writer, "write", broken)
        monkeypatch.setattr(service.engine, "next_deadline", broken)
        service.handle(msg.Tick())
        assert await service.done == 1

    in_service(test)


def test_an_end_that_was_told_stays_the_end(in_service, tmp_path, monkeypatch, caplog):
    async def test(service):
        end = msg.JobEnd(Phase.FAILED, EndReason.QUORUM_LOST, "too few", 3)
        said = make_event(
            "run_finished", phase="Failed", reason="QuorumLost", message="too few", exit_code=3
        )
        service.engine.state.end = end
        monkeypatch.setattr(
            service.engine,
            "handle",
            lambda _event, _now: [said, end, msg.Merge("no such upload", "w", 1, 0)],
        )
        service.handle(msg.Tick())
        assert await service.done == 3

    in_service(test)
    assert [event.event for event in read_events(tmp_path / EVENTS)] == ["run_finished"]
    assert json.loads((tmp_path / SUMMARY).read_text())["reason"] == "QuorumLost"


def test_progress_names_the_best_model(in_service):
    async def test(service):
        for version, accuracy in enumerate([0.5, 0.75, 0.625]):
            service.engine.feature(ModelSelection).on_evaluated(
                make_event("evaluated", version=version, metrics={"accuracy": accuracy})
            )
        return service.progress()

    progress = in_service(test)
    assert (progress.main_metric, progress.best_version, progress.best_value) == (
        "accuracy",
        1,
        0.75,
    )
