"""When a worker gives up on a coordinator that does not answer."""

from types import SimpleNamespace

import pytest

from fedcore.client.errors import WorkerExitError
from fedcore.client.options import WorkerOptions
from fedcore.client.transport.errors import TransientError
from fedcore.worker import retries
from fedcore.worker.readiness import ReadinessFile
from fedcore.worker.signals import SignalHandler

HOUR = 3600


class Outage:
    """A coordinator that does not answer until a certain time. An attempt takes a minute."""

    def __init__(self, monkeypatch):
        self.now = 0.0
        monkeypatch.setattr(retries, "time", SimpleNamespace(monotonic=lambda: self.now))
        signals = SignalHandler(stop_seconds=0)
        signals.stopping.wait = lambda timeout: False
        options = WorkerOptions(coordinator="http://localhost", entrypoint="a:b")
        self.retries = retries.Retries(options, signals, ReadinessFile(None))

    def call(self, answers_at):
        def attempt():
            self.now += 60
            if self.now < answers_at:
                raise TransientError("no route")

        self.retries.run(attempt)


def test_an_idle_worker_gives_up_after_ten_minutes(monkeypatch):
    outage = Outage(monkeypatch)
    with pytest.raises(WorkerExitError):
        outage.call(answers_at=HOUR)
    assert outage.now == 660


def test_a_worker_that_trains_does_not_give_up(monkeypatch):
    outage = Outage(monkeypatch)
    with outage.retries.protect_work():
        outage.call(answers_at=9 * HOUR)


def test_it_tries_to_send_for_as_long_as_it_has_trained(monkeypatch):
    outage = Outage(monkeypatch)
    with outage.retries.protect_work():
        outage.now += 3 * HOUR
    with pytest.raises(WorkerExitError):
        outage.call(answers_at=9 * HOUR)
    assert outage.now == 6 * HOUR
