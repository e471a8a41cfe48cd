"""A job in a bottle: the engine with workers that are lines of a test, and a clock that is a
number.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from itertools import count
from typing import TYPE_CHECKING, Any

import pytest

from fedcore.coordinator.assembly import build_engine
from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.saved_state import EngineState
from fedcore.engine.startup import MIN_START_WAIT_SECONDS
from fedcore.protocol.cohort import SUM_FORMAT
from fedcore.protocol.events import Event
from fedcore.protocol.messages import PROTOCOL, Hello, OrderKind, UpdateReport
from fedcore.spec import Spec

if TYPE_CHECKING:
    from fedcore.engine.engine import Engine

ALL_KINDS = frozenset({OrderKind.TRAIN, OrderKind.EVALUATE, OrderKind.INIT})


def make_spec(replicas: int = 4, rounds: int = 3, **parts: Any) -> Spec:
    return Spec.model_validate(
        {
            **({"rounds": rounds} if rounds else {}),
            "task": {"entrypoint": "a:b"},
            "workers": {"replicas": replicas},
            **parts,
        },
    )


@dataclass
class Bottle:
    """Drives one engine, and keeps what it said."""

    spec: Spec
    now: float = 100.0
    saved: Any = None
    lost_seconds: float = 0.0
    held: Any = None
    writes: bool = True
    """Whether versions become durable at once."""
    engine: Engine = field(init=False)
    answers: dict[int, Any] = field(default_factory=dict)
    records: list[Event] = field(default_factory=list)
    effects: list[msg.Effect] = field(default_factory=list)
    versions: dict[int, dict[str, Any]] = field(default_factory=dict)
    merged: list[tuple[int, str]] = field(default_factory=list)

    def __post_init__(self):
        self._tickets = count(1)
        self.engine = build_engine(
            self.spec,
            "run",
            self.now,
            saved=self.saved,
            lost_seconds=self.lost_seconds,
            held=self.held,
        )
        self._take(self.engine.start(self.now))

    def send(self, event):
        self._take(self.engine.handle(event, self.now))

    def _take(self, effects):
        self.effects += effects
        for effect in effects:
            match effect:
                case msg.Answer(ticket, reply):
                    assert ticket not in self.answers, "a call is answered once"
                    self.answers[ticket] = reply
                case Event():
                    self.records.append(effect)
                case msg.Merge(_, worker, _):
                    self.merged.append((self.engine.current_round, worker))
                case msg.AdoptInitial(_, checkpoint):
                    self.versions[0] = dict(checkpoint)
                    if self.writes:
                        self.written(0)
                case msg.AggregateRound(version, checkpoint):
                    self.versions[version] = dict(checkpoint)
                    if self.writes:
                        self.written(version)
                case msg.PersistSum():
                    self.send(msg.SumIsDurable())

    def written(self, version):
        self.send(msg.ModelCommitted(version, f"base{version}", 1000, sha256=f"{version:064x}"))

    def wait(self, seconds):
        """Let time pass, with a tick at each deadline."""
        until = self.now + seconds
        while (deadline := self.engine.next_deadline()) is not None and deadline <= until:
            self.now = max(self.now, deadline)
            before = self.engine.next_deadline()
            self.send(msg.Tick())
            assert self.engine.next_deadline() != before, "a deadline that passed must not stay"
        self.now = until

    def call(self, make):
        ticket = next(self._tickets)
        self.send(make(ticket))
        return ticket

    def reply(self, make):
        return self.answers.get(self.call(make))

    def register(
        self,
        index,
        attempt=1,
        instance=None,
        samples=100,
        eval_samples=50,
        kinds=ALL_KINDS,
        name=None,
        session=None,
        **more,
    ):
        session = session or f"s{index}.{attempt}"
        hello = Hello(
            protocol=PROTOCOL,
            name=name or f"worker-{index}",
            index=index,
            attempt=attempt,
            instance=instance or f"i{index}.{attempt}",
            samples=samples,
            eval_samples=eval_samples,
            tasks=kinds,
            **{"sum_format": SUM_FORMAT, **more},
        )
        return self.reply(lambda ticket: msg.RegisterWorker(ticket, hello, session))

    def ask(self, index, attempt=1, wait=5.0):
        return self.call(lambda ticket: msg.RequestOrder(f"s{index}.{attempt}", ticket, wait))

    def task(self, index, attempt=1):
        return self.answers.get(self.ask(index, attempt))

    def beat(self, index, round_number, attempt=1, wait=5.0, done=0.0, saved=0.0):
        session = f"s{index}.{attempt}"
        return self.call(
            lambda ticket: msg.Heartbeat(session, ticket, round_number, done, wait, saved)
        )

    def submit(
        self,
        index,
        round_number,
        base=None,
        attempt=1,
        samples=100,
        rejection=None,
        seconds=1.0,
        **report,
    ):
        base = f"base{round_number - 1}" if base is None else base
        body = UpdateReport(
            base=base, samples=samples, upload=f"u{index}.{round_number}", seconds=seconds, **report
        )
        return self.reply(
            lambda ticket: msg.SubmitUpdate.from_report(
                f"s{index}.{attempt}", ticket, round_number, body, 1000, rejection
            )
        )

    def measure(self, index, version, attempt=1, samples=10, **metrics):
        body = UpdateReport(base=f"base{version}", eval_samples=samples, metrics=metrics)
        return self.reply(
            lambda ticket: msg.SubmitUpdate.from_report(
                f"s{index}.{attempt}", ticket, version, body
            )
        )

    def finish(self, index, version, attempt=1, declined=""):
        body = UpdateReport(base=f"base{version}", declined=declined)
        return self.reply(
            lambda ticket: msg.SubmitUpdate.from_report(
                f"s{index}.{attempt}", ticket, version, body
            )
        )

    def begin(self, workers=None, kinds=ALL_KINDS):
        """Register workers, make the first weights, and hand out round 1."""
        workers = range(self.spec.workers.replicas) if workers is None else workers
        for index in workers:
            self.register(index, kinds=kinds, private=self.spec.privacy is not None)
        if len(workers) < self.spec.workers.replicas:
            self.wait(MIN_START_WAIT_SECONDS)
        for index in workers:
            self.ask(index)
        if self.engine.version is None:
            self.submit(min(workers), 0, base="")
            self.ask(min(workers))

    def restarted(self, spec=None, now=100.0):
        """Return the job as a new coordinator resumes it from the last checkpoint."""
        version = max(self.versions)
        saved = EngineState.model_validate_json(
            json.dumps(
                {
                    **self.versions[version],
                    "base": f"base{version}",
                    "size_bytes": 1000,
                    "sha256": f"{version:064x}",
                }
            )
        )
        return Bottle(spec or self.spec, now, saved=saved, versions=dict(self.versions))

    def events(self, name):
        return [record.fields() for record in self.records if record.event == name]


@pytest.fixture
def bottle():
    def make(
        replicas=4, rounds=3, *, saved=None, lost_seconds=0.0, held=None, writes=True, **parts
    ):
        return Bottle(
            make_spec(replicas, rounds, **parts),
            saved=saved,
            lost_seconds=lost_seconds,
            held=held,
            writes=writes,
        )

    return make
