"""The workers of a job: registrations, attempts, sessions and heartbeats.

Each worker has an index below ``replicas``, and an attempt number that grows with each restart. A
higher attempt replaces a lower one at the same index. A second process with the same attempt is
refused while the first is live, but the same process may register again at any time. A lost worker
keeps its session and may return.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from itertools import chain
from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.engine.messages import Fault
from fedcore.protocol.messages import PROTOCOL, FaultCode, Hello, TaskKind

if TYPE_CHECKING:
    from collections.abc import Iterator


MISSED_HEARTBEATS = 3
_MAX_AT_5_SECONDS = 200
_CALLS_PER_SECOND = 40.0


def heartbeat_seconds(replicas: int) -> float:
    """Return the interval of a worker's heartbeats, in seconds.

    It is 5 s up to 200 workers, so that a loss is noticed within 15 s. Above that it grows, so that
    there are 40 heartbeats per second.
    """
    return 5.0 if replicas <= _MAX_AT_5_SECONDS else replicas / _CALLS_PER_SECOND


@dataclass(slots=True)
class Worker:
    """One registered worker."""

    index: int
    name: str
    attempt: int
    instance: str
    session: str
    samples: int
    eval_samples: int
    kinds: frozenset[TaskKind]
    interval: float
    last_heard: float
    kind: str
    live: bool = True
    fingerprint: str = ""
    trains: bool = True
    samples_unknown: bool = False
    eval_samples_unknown: bool = False
    whole_epochs: bool = False

    @property
    def preparing(self) -> bool:
        """Whether it is still loading its data. It has an index, but takes no part in rounds."""
        return (self.samples if self.trains else self.eval_samples) == 0

    @property
    def silent_at(self) -> float:
        """The time at which the worker counts as lost unless it is heard from."""
        return self.last_heard + MISSED_HEARTBEATS * self.interval


@dataclass(frozen=True, slots=True)
class Registration:
    """An accepted registration."""

    worker: Worker
    kind: str
    """``new``, ``restart`` (a higher attempt) or ``reconnect`` (the same attempt with a new
    session)."""
    displaced: str = ""
    """Earlier session of this index, if there was one."""


@dataclass(slots=True)
class Members:
    """All workers of a job, by index and by session."""

    replicas: int
    attempts: dict[int, int] = field(default_factory=dict)
    """Highest attempt of each index. It is saved, so that earlier attempts are still refused after
    a restart of the coordinator."""
    names: dict[int, str] = field(default_factory=dict)
    """The most recent name at each index. A worker that registers without an index gets its old one
    back by name."""
    displaced: dict[int, dict[str, int]] = field(default_factory=dict)
    """For each index, the names of replaced workers with their highest attempt. These attempts stay
    refused."""
    evaluators: int = 0
    """Number of workers that only evaluate. They have the highest indexes."""
    live_count: int = 0
    """Number of live workers that train."""
    _fingerprints: dict[int, str] = field(default_factory=dict)
    """The most recent fingerprint of the unshared weights at each index, including those of refused
    workers."""
    _by_index: dict[int, Worker] = field(default_factory=dict)
    _by_session: dict[str, Worker] = field(default_factory=dict)
    _replaced: set[str] = field(default_factory=set)
    _retired: dict[str, Worker] = field(default_factory=dict)

    def live(self) -> Iterator[Worker]:
        """Yield the live workers by index."""
        return (worker for _, worker in sorted(self._by_index.items()) if worker.live)

    def registered(self) -> Iterator[Worker]:
        """Yield all workers with a session, live or lost, in no order."""
        yield from self._by_index.values()

    def at(self, index: int) -> Worker | None:
        """Return the worker at this index, live or lost."""
        return self._by_index.get(index)

    def retired(self, session: str) -> Worker | None:
        """Return the worker of a session that was removed by scaling down."""
        return self._retired.get(session)

    def find(self, session: str) -> Worker | Fault:
        """Return the worker of a session, or the fault to answer with."""
        worker = self._by_session.get(session)
        if worker is not None:
            return worker
        if session in self._replaced:
            return Fault(FaultCode.REPLACED, "a later attempt of this worker has registered")
        return Fault(
            FaultCode.UNKNOWN_SESSION,
            "unknown session; register again, then submit the last update again",
        )

    def hear(self, worker: Worker, now: float) -> bool:
        """Record that a worker is alive, and return whether it was lost before."""
        worker.last_heard = now
        if worker.live or worker.preparing:
            return False
        worker.live = True
        self.live_count += worker.trains
        return True

    def lose(self, worker: Worker) -> None:
        """Mark a worker as lost. Its session stays valid."""
        if worker.live:
            worker.live = False
            self.live_count -= worker.trains

    def remove(self, worker: Worker) -> None:
        """Remove a worker and its session."""
        self.lose(worker)
        self._by_session.pop(worker.session, None)
        self._by_index.pop(worker.index, None)

    def resize(self, replicas: int) -> list[Worker]:
        """Change the number of declared workers, and return those that are removed."""
        self.replicas = replicas
        beyond = [worker for index, worker in sorted(self._by_index.items()) if index >= replicas]
        for worker in beyond:
            self.remove(worker)
            self._retired[worker.session] = worker
        for worker in self._by_index.values():
            worker.interval = max(worker.interval, heartbeat_seconds(replicas))
        return beyond

    def register(self, hello: Hello, session: str, now: float) -> Registration | Fault:
        """Register a worker under a new session, or return the fault that refuses it."""
        if hello.protocol != PROTOCOL:
            return Fault(
                FaultCode.BAD_REQUEST,
                f'unsupported protocol version "{hello.protocol}" (supported: "{PROTOCOL}")',
            )
        index = self.find_index(hello)
        if isinstance(index, Fault):
            return index
        refused = self._refusal(hello, index)
        if refused is not None:
            return refused
        known = self._by_index.get(index)
        seen = self.attempts.get(index)
        before = self.names.get(index, hello.name)
        kind = (
            "new"
            if seen is None or before != hello.name
            else "restart"
            if hello.attempt > seen
            else "reconnect"
        )
        if known is not None and known.preparing and known.instance == hello.instance:
            kind = known.kind
        if known is not None:
            self.remove(known)
            if known.instance != hello.instance:
                self._replaced.add(known.session)
        trains = index < self.replicas - self.evaluators
        worker = Worker(
            index=index,
            name=hello.name,
            attempt=hello.attempt,
            instance=hello.instance,
            session=session,
            samples=hello.samples if trains else 0,
            eval_samples=hello.eval_samples,
            kinds=hello.tasks if trains else hello.tasks & {TaskKind.FINISH} | {TaskKind.EVALUATE},
            interval=heartbeat_seconds(self.replicas),
            last_heard=now,
            kind=kind,
            live=(hello.samples if trains else hello.eval_samples) > 0,
            fingerprint=hello.fingerprint,
            trains=trains,
            samples_unknown=hello.samples_unknown,
            eval_samples_unknown=hello.eval_samples_unknown,
            whole_epochs=hello.whole_epochs,
        )
        self._by_index[index] = self._by_session[session] = worker
        if seen is not None and before != hello.name:
            self.displaced.setdefault(index, {})[before] = seen
        self.displaced.get(index, {}).pop(hello.name, None)
        self.attempts[index] = hello.attempt
        self.names[index] = hello.name
        self.live_count += worker.live and trains
        return Registration(worker, kind, known.session if known is not None else "")

    def find_index(self, hello: Hello) -> int | Fault:
        """Return the index that a worker would get, or a fault if none is available."""
        if hello.index is not None:
            if hello.index < self.replicas:
                return hello.index
            return Fault(
                FaultCode.BUSY,
                (
                    f"index {hello.index} is too high for "
                    f"{count(self.replicas, 'declared worker')}; scale up, or wait"
                ),
            )
        # Beside trainers, an evaluator must request its index.
        slots = range(self.replicas - self.evaluators or self.replicas)
        for index, name in self.names.items():
            if name == hello.name and index in slots:
                return index
        never_used = (index for index in slots if index not in self.names)
        vacant = (
            index
            for index in slots
            if (worker := self._by_index.get(index)) is None or not worker.live
        )
        free = next(chain(never_used, vacant), None)
        return (
            Fault(FaultCode.BUSY, "all declared workers are registered") if free is None else free
        )

    def _outvoted(self, index: int, fingerprint: str) -> Fault | None:
        """Refuse a worker unless its fingerprint is the most common one.

        Voting keeps one wrong worker from locking out the rest.
        """
        self._fingerprints[index] = fingerprint
        votes = Counter(self._fingerprints.values())
        own = votes.pop(fingerprint)
        maximum = max(votes.values(), default=0)
        if own > maximum:
            return None
        text = (
            "the unshared part of this worker's model, such as a frozen backbone, differs from "
            "that of others"
        )
        if own == maximum and len(self._fingerprints) < self.replicas:
            return Fault(
                FaultCode.BUSY, f"{text}; waiting for more workers, to see which one is right"
            )
        return Fault(
            FaultCode.BAD_REQUEST, f"{text}; create it from the same file, or from the job's seed"
        )

    def _refusal(self, hello: Hello, index: int) -> Fault | None:
        namesake = next(
            (
                w
                for w in self._by_index.values()
                if w.name == hello.name and w.index != index and w.live
            ),
            None,
        )
        if namesake is not None:
            return Fault(
                FaultCode.NAME_IN_USE,
                f'worker {namesake.index} already has the name "{hello.name}"',
            )
        if hello.fingerprint and (outvoted := self._outvoted(index, hello.fingerprint)) is not None:
            return outvoted
        known = self._by_index.get(index)
        if (
            known is not None
            and known.name != hello.name
            and not known.live
            and hello.index is None
        ):
            return None  # a worker without an index may replace a lost one
        if hello.attempt <= self.displaced.get(index, {}).get(hello.name, 0):
            return Fault(
                FaultCode.REPLACED,
                f'"{self.names[index]}" has replaced "{hello.name}" at index {index}',
            )
        if hello.attempt < self.attempts.get(index, 0):
            return Fault(
                FaultCode.REPLACED,
                f"attempt {self.attempts[index]} of worker {index} has registered",
            )
        if (
            known is not None
            and known.live
            and known.instance != hello.instance
            and hello.attempt == known.attempt
        ):
            return Fault(
                FaultCode.NAME_IN_USE,
                f'another live process is "{known.name}" (index {index}, attempt {known.attempt})',
            )
        return None
