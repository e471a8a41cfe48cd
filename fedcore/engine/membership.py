"""The workers of a job: registrations, attempts, sessions and heartbeats.

Each worker has an index below ``replicas``, and an attempt number that grows with each restart. A
higher attempt replaces a lower one at the same index. A second process with the same attempt is
refused while the first is live, but the same process may register again at any time. A lost worker
keeps its session and may return.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.engine.inputs_and_effects import Fault
from fedcore.protocol.fingerprints import named_hashes, unnamed_hash
from fedcore.protocol.messages import PROTOCOL, FaultCode, Hello, OrderKind

if TYPE_CHECKING:
    from collections.abc import Iterator


MISSED_HEARTBEATS = 3
_MIN_HEARTBEAT_SECONDS = 5.0
_MAX_HEARTBEATS_PER_SECOND = 40.0


def heartbeat_seconds(replicas: int) -> float:
    """Return the interval of a worker's heartbeats, in seconds.

    It is 5 s up to 200 workers, so that a loss is noticed within 15 s. Above that it grows, so that
    there are 40 heartbeats per second.
    """
    return max(_MIN_HEARTBEAT_SECONDS, replicas / _MAX_HEARTBEATS_PER_SECOND)


def silence_seconds(replicas: int) -> float:
    """Return how long a worker may be silent before it counts as lost."""
    return MISSED_HEARTBEATS * heartbeat_seconds(replicas)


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
    kinds: frozenset[OrderKind]
    """The kinds of orders that it can carry out."""
    interval: float
    """Seconds between its heartbeats."""
    last_heard: float
    registration_kind: str
    """``new``, ``restart`` (a higher attempt) or ``reconnect`` (the same attempt with a new
    session)."""
    live: bool = True
    fingerprint: str = ""
    """The unnamed hash of its fingerprint."""
    trains: bool = True
    samples_unknown: bool = False
    eval_samples_unknown: bool = False
    partial_work: bool = False
    client: str = ""
    """Its software and version."""

    @property
    def preparing(self) -> bool:
        """Whether it is still loading its data. It has an index, but takes no part in rounds."""
        samples = self.samples if self.trains else self.eval_samples
        return samples == 0

    @property
    def silence_deadline(self) -> float:
        """The time at which the worker counts as lost unless it is heard from."""
        return self.last_heard + MISSED_HEARTBEATS * self.interval


@dataclass(frozen=True, slots=True)
class Registration:
    """An accepted registration."""

    worker: Worker
    previous_session: str = ""
    """Earlier session of this index, if there was one."""
    is_new_process: bool = False
    """Whether this is the first registration of its process."""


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
    first_attempts: dict[int, int] = field(default_factory=dict)
    """By index, the attempt before which the supervisor wants a worker to be refused."""
    evaluators: int = 0
    """Number of workers that only evaluate. They have the highest indexes."""
    live_count: int = 0
    """Number of live workers that train."""
    _fingerprints: dict[int, str] = field(default_factory=dict)
    """The most recent fingerprint of the unshared weights at each index, including those of refused
    workers."""
    _labels: dict[int, dict[str, str]] = field(default_factory=dict)
    """The named hashes in the most recent fingerprint at each index."""
    _instances: dict[int, str] = field(default_factory=dict)
    """The process that has last registered at each index, even if it has left."""
    _by_index: dict[int, Worker] = field(default_factory=dict)
    _by_session: dict[str, Worker] = field(default_factory=dict)
    _replaced: set[str] = field(default_factory=set)
    """Sessions whose index another process has taken over."""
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

    def live_at(self, index: int) -> Worker | None:
        """Return the worker at this index if it is live."""
        worker = self._by_index.get(index)
        if worker is None or not worker.live:
            return None
        return worker

    def live_indexes(self) -> set[int]:
        """Return the indexes of the live workers."""
        return {index for index, worker in self._by_index.items() if worker.live}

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
        self._mark_live(worker)
        return True

    def _mark_live(self, worker: Worker) -> None:
        worker.live = True
        if worker.trains:
            self.live_count += 1

    def lose(self, worker: Worker) -> None:
        """Mark a worker as lost. Its session stays valid."""
        if worker.live and worker.trains:
            self.live_count -= 1
        worker.live = False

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
                f'unsupported protocol version "{hello.protocol}" (supported: "{PROTOCOL}"); '
                "upgrade the side that is older",
            )
        index = self.find_index(hello)
        if isinstance(index, Fault):
            return index
        refusal = (
            self._check_name(hello, index)
            or self._check_fingerprint(hello, index)
            or self._check_attempt(hello, index)
        )
        if refusal is not None:
            return refusal

        worker = self._make_worker(hello, index, session, now)
        # Remove the earlier registration at this index. If it came from another process, remember
        # its session, so that the process learns that it has been replaced.
        predecessor = self._by_index.get(index)
        previous_session = ""
        if predecessor is not None:
            previous_session = predecessor.session
            self.remove(predecessor)
            if predecessor.instance != hello.instance:
                self._replaced.add(previous_session)
        self._add(worker)
        return Registration(worker, previous_session, _is_new_process(worker, predecessor))

    def _make_worker(self, hello: Hello, index: int, session: str, now: float) -> Worker:
        """Create the record of a worker from its registration. It does not count as live yet."""
        trains = index < self.replicas - self.evaluators
        samples = hello.samples
        kinds = hello.tasks
        if not trains:
            # An evaluator never trains, whatever it offers.
            samples = 0
            kinds = (hello.tasks & {OrderKind.FINISH}) | {OrderKind.EVALUATE}
        return Worker(
            index=index,
            name=hello.name,
            attempt=hello.attempt,
            instance=hello.instance,
            session=session,
            samples=samples,
            eval_samples=hello.eval_samples,
            kinds=kinds,
            interval=heartbeat_seconds(self.replicas),
            last_heard=now,
            registration_kind=self._registration_kind(hello, index),
            live=False,
            fingerprint=unnamed_hash(hello.fingerprint),
            trains=trains,
            samples_unknown=hello.samples_unknown,
            eval_samples_unknown=hello.eval_samples_unknown,
            partial_work=hello.partial_work,
            client=hello.client,
        )

    def _registration_kind(self, hello: Hello, index: int) -> str:
        # A process that registers again after loading its data completes its first registration.
        current = self._by_index.get(index)
        if current is not None and current.preparing and current.instance == hello.instance:
            return current.registration_kind
        last_attempt = self.attempts.get(index)
        last_name = self.names.get(index, hello.name)
        if last_attempt is None or last_name != hello.name:
            return "new"
        if hello.attempt > last_attempt:
            return "restart"
        # A worker that a person starts again has the same attempt, but is another process.
        if self._instances.get(index, hello.instance) != hello.instance:
            return "restart"
        return "reconnect"

    def _add(self, worker: Worker) -> None:
        """Give a worker its index, and remember which name and attempt it displaces."""
        index = worker.index
        self._instances[index] = worker.instance
        last_attempt = self.attempts.get(index)
        last_name = self.names.get(index, worker.name)
        if last_attempt is not None and last_name != worker.name:
            self.displaced.setdefault(index, {})[last_name] = last_attempt
        # The worker has this index now, so its own name no longer counts as displaced.
        if index in self.displaced:
            self.displaced[index].pop(worker.name, None)

        self.attempts[index] = worker.attempt
        self.names[index] = worker.name
        self._by_index[index] = worker
        self._by_session[worker.session] = worker
        if not worker.preparing:
            self._mark_live(worker)

    def find_index(self, hello: Hello) -> int | Fault:
        """Return the index that a worker would get, or a fault if none is available."""
        if hello.index is None:
            return self._choose_index(hello.name)
        if hello.index < self.replicas:
            return hello.index
        declared = count(self.replicas, "declared worker")
        return Fault(
            FaultCode.BUSY, f"index {hello.index} is too high for {declared}; scale up, or wait"
        )

    def _choose_index(self, name: str) -> int | Fault:
        """Choose the index of a worker that has not asked for one."""
        # In a job with trainers, an evaluator must ask for its index.
        trainers = self.replicas - self.evaluators
        slots = range(trainers or self.replicas)

        # A worker that returns gets its old index.
        for index, last_name in self.names.items():
            if last_name == name and index in slots:
                return index
        # Prefer an unused index, because an absent worker may still return to its own.
        for index in slots:
            if index not in self.names:
                return index
        for index in slots:
            if self.live_at(index) is None:
                return index
        return Fault(FaultCode.BUSY, "all declared workers are registered")

    def _check_name(self, hello: Hello, index: int) -> Fault | None:
        """Refuse a worker whose name a live worker at another index has."""
        for other in self._by_index.values():
            if other.name == hello.name and other.index != index and other.live:
                message = f'worker {other.index} already has the name "{hello.name}"'
                return Fault(FaultCode.NAME_IN_USE, message)
        return None

    def _check_fingerprint(self, hello: Hello, index: int) -> Fault | None:
        """Count a worker's fingerprint as a vote, and refuse the worker unless that is winning.

        Voting keeps one wrong worker from locking out the rest.
        """
        fingerprint = unnamed_hash(hello.fingerprint)
        if not fingerprint:
            return None
        self._fingerprints[index] = fingerprint
        votes = Counter(self._fingerprints.values())
        supporters = votes.pop(fingerprint)
        strongest_rival = max(votes.values(), default=0)
        if supporters > strongest_rival:
            return None

        problem = (
            "the unshared part of this worker's model, such as a frozen backbone, differs from "
            "that of others"
        )
        have_all_voted = len(self._fingerprints) >= self.replicas
        if supporters == strongest_rival and not have_all_voted:
            advice = "waiting for more workers, to see which one is right"
            return Fault(FaultCode.BUSY, f"{problem}; {advice}")
        advice = "create it from the same file, or from the job's seed"
        return Fault(FaultCode.BAD_REQUEST, f"{problem}; {advice}")

    def compare_labels(self, index: int, fingerprint: str) -> tuple[int, str] | None:
        """Record a worker's named hashes, and find another worker that has different ones.

        Return its index and the name of the value, or None. A value that only one of two workers
        has is not compared, since they may read their data with different classes.
        """
        labels = named_hashes(fingerprint)
        if not labels:
            return None
        self._labels[index] = labels
        for other_index, other_labels in self._labels.items():
            for name, digest in labels.items():
                if other_labels.get(name, digest) != digest:
                    return other_index, name
        return None

    def _check_attempt(self, hello: Hello, index: int) -> Fault | None:
        """Refuse a worker that has been replaced, or whose attempt is already running."""
        holder = self._by_index.get(index)
        if hello.attempt < self.first_attempts.get(index, 0):
            return Fault(FaultCode.REPLACED, f"worker {index} has been started on another node")

        # A worker that asks for no particular index may take over the index of a lost worker with
        # another name, whatever their attempt numbers.
        can_take_over = holder is not None and not holder.live and holder.name != hello.name
        if hello.index is None and can_take_over:
            return None

        # A worker that has lost its index to another name must restart to get it back.
        # `displaced` has the last attempt of each such worker, by index and name.
        displaced_attempt = self.displaced.get(index, {}).get(hello.name, 0)
        if hello.attempt <= displaced_attempt:
            message = f'"{self.names[index]}" has replaced "{hello.name}" at index {index}'
            return Fault(FaultCode.REPLACED, message)

        if hello.attempt < self.attempts.get(index, 0):
            message = f"attempt {self.attempts[index]} of worker {index} has registered"
            return Fault(FaultCode.REPLACED, message)

        # Two live processes with the same attempt would keep replacing each other.
        if holder is None or not holder.live:
            return None
        if holder.attempt == hello.attempt and holder.instance != hello.instance:
            return Fault(
                FaultCode.NAME_IN_USE,
                f"another process is running as {holder.name}; stop that process, or give this one "
                "the join string or index of another worker",
            )
        return None


def _is_new_process(worker: Worker, predecessor: Worker | None) -> bool:
    """Return whether a registration is the first of its process."""
    if predecessor is None:
        # A process that has outlived a coordinator has its data, and the same attempt.
        return worker.preparing or worker.registration_kind != "reconnect"
    if predecessor.instance != worker.instance:
        return True
    # A restart after a stall keeps the instance, but has to load the data again.
    return worker.preparing and not predecessor.preparing
