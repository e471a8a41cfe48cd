"""Fault injection for demonstrations and tests: ``--kill worker-2@3``, ``--kill coordinator@4``,
``--slow worker-1=4``.

`Faults` is a pure function of the job's events and the time. Each fault is injected once, even if
its round is opened again.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count
from fedcore.protocol.events import Event, RoundClosed, RoundOpened, TaskSent

if TYPE_CHECKING:
    from collections.abc import Iterable
    from random import Random

COORDINATOR = "coordinator"
_WORKER = r"worker-(?P<index>0|[1-9][0-9]{0,4})"
_KILL = re.compile(rf"(?P<process>{COORDINATOR}|{_WORKER})@(?P<round>[1-9][0-9]{{0,5}})")
_SLOW = re.compile(rf"(?P<process>{_WORKER})=(?P<factor>[0-9]+(\.[0-9]+)?)")
_UNKNOWN_ROUND_SECONDS = 0.2
"""Assumed duration of the first round."""


@dataclass(frozen=True, slots=True)
class Kill:
    """Kill a process in a round: a worker when it has received its task, an evaluator at the start,
    the coordinator at a random time.
    """

    process: str
    index: int | None
    """None for the coordinator."""
    round: int

    def __str__(self) -> str:
        return f"{self.process}@{self.round}"


@dataclass(frozen=True, slots=True)
class Slow:
    """Make a worker take ``factor`` times as long."""

    index: int
    factor: float


def parse_kill(text: str) -> Kill:
    """Parse ``worker-2@3`` or ``coordinator@4``, or raise a `ValueError` for the user."""
    found = _KILL.fullmatch(text)
    if found is None:
        raise ValueError(
            f'invalid fault "{text}"; allowed: worker-INDEX@ROUND or coordinator@ROUND, for '
            "example worker-2@3"
        )
    index = found["index"]
    return Kill(found["process"], None if index is None else int(index), int(found["round"]))


def parse_slow(text: str) -> Slow:
    """Parse ``worker-1=4``, or raise a `ValueError` for the user."""
    found = _SLOW.fullmatch(text)
    if found is None or float(found["factor"]) < 1:
        raise ValueError(
            f'invalid fault "{text}"; allowed: worker-INDEX=FACTOR with a factor of at least 1, '
            "for example worker-1=4"
        )
    return Slow(int(found["index"]), float(found["factor"]))


def problems(
    kills: Iterable[Kill], slows: Iterable[Slow], replicas: int, rounds: int, evaluators: int = 0
) -> list[str]:
    """Return an error message for each fault that cannot happen in a job of this size."""
    found = []
    for kill in kills:
        if kill.index is not None and kill.index >= replicas:
            found.append(
                f"--kill {kill}: the job has {count(replicas, 'worker')}, worker-0 to "
                f"worker-{replicas - 1}"
            )
        if kill.round > rounds:
            found.append(f"--kill {kill}: the job has {count(rounds, 'round')}")
    found += [
        f"--slow worker-{slow.index}: the job has {count(replicas, 'worker')}, worker-0 to "
        f"worker-{replicas - 1}"
        for slow in slows
        if slow.index >= replicas
    ]
    found += [
        f"--slow worker-{slow.index}: it only evaluates (workers.evaluators), and only training "
        "can be slowed down"
        for slow in slows
        if replicas - evaluators <= slow.index < replicas
    ]
    return found


class Faults:
    """Decides when to kill processes.

    ``random`` chooses the times for the coordinator; ``evaluators`` are indexes of workers.
    """

    def __init__(self, kills: Iterable[Kill], random: Random, evaluators: range = range(0)) -> None:
        self._evaluators = evaluators
        self._waiting = list(kills)
        self._random = random
        self._scheduled: list[tuple[float, Kill]] = []
        self._killed: set[str] = set()
        self._round_seconds = _UNKNOWN_ROUND_SECONDS
        self._opened: tuple[int, float] | None = None
        """The last opened round and its time."""

    @property
    def unfired(self) -> list[Kill]:
        """Kills that have not happened."""
        return self._waiting + [kill for _, kill in self._scheduled]

    def next_deadline(self) -> float | None:
        """Return the time of the next scheduled kill."""
        return min((at for at, _ in self._scheduled), default=None)

    def feed(self, event: Event, now: float) -> list[Kill]:
        """Process an event of the job and return the kills to execute now."""
        match event:
            case TaskSent():
                return self._once_each(
                    self._fire(
                        lambda kill: kill.process == event.worker and kill.round == event.round
                    )
                )
            case RoundOpened():
                # Measured from one opening to the next, to include the time in which the checkpoint
                # is written.
                if self._opened is not None and self._opened[0] < event.round:
                    self._round_seconds = now - self._opened[1]
                self._opened = (event.round, now)
                for kill in self._fire(
                    lambda kill: kill.index is None and kill.round == event.round
                ):
                    self._scheduled.append(
                        (now + self._random.random() * self._round_seconds, kill)
                    )
                # The tasks of evaluators have no event.
                return self._once_each(
                    self._fire(
                        lambda kill: kill.index in self._evaluators and kill.round == event.round
                    )
                )
            case RoundClosed():
                # The round was shorter than expected.
                return self._due(lambda _at, kill: kill.round <= event.round)
            case _:
                pass
        return []

    def tick(self, now: float) -> list[Kill]:
        """Return the scheduled kills to execute now."""
        return self._due(lambda at, _kill: now >= at)

    def missed(self, kill: Kill) -> None:
        """Retry a kill whose process was not running, the next time that its round is opened or its
        task is sent.
        """
        self._waiting.append(kill)
        self._killed.discard(kill.process)

    def started(self, process: str) -> None:
        """Note that a process has been started, so that it can be killed again."""
        self._killed.discard(process)

    def _once_each(self, kills: list[Kill]) -> list[Kill]:
        """Hold back the kills of processes that are dying already.

        That happens if the events of two rounds are read together.
        """
        allowed: list[Kill] = []
        for kill in kills:
            if kill.process in self._killed:
                self._waiting.append(kill)
            else:
                self._killed.add(kill.process)
                allowed.append(kill)
        return allowed

    def _fire(self, wanted: Any) -> list[Kill]:
        fired = [kill for kill in self._waiting if wanted(kill)]
        self._waiting = [kill for kill in self._waiting if kill not in fired]
        return fired

    def _due(self, wanted: Any) -> list[Kill]:
        due = [(at, kill) for at, kill in self._scheduled if wanted(at, kill)]
        self._scheduled = [entry for entry in self._scheduled if entry not in due]
        return self._once_each([kill for _, kill in due])
