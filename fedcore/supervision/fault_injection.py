"""Fault injection for demonstrations and tests.

The options are ``--kill worker-2@3``, ``--kill coordinator@4`` and ``--slow worker-1=4``. `Faults`
is a pure function of the job's events and the time. Each fault is injected once, even if its round
is opened again.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.text import count
from fedcore.protocol.events import Event, RoundClosed, RoundOpened, TaskSent

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from random import Random

COORDINATOR = "coordinator"
_WORKER = r"worker-(?P<index>0|[1-9][0-9]{0,4})"
_KILL = re.compile(rf"(?P<process>{COORDINATOR}|{_WORKER})@(?P<round>[1-9][0-9]{{0,5}})")
_SLOW = re.compile(rf"(?P<process>{_WORKER})=(?P<factor>[0-9]+(\.[0-9]+)?)")
_UNKNOWN_ROUND_SECONDS = 0.2
"""Assumed duration of the first round."""


@dataclass(frozen=True, slots=True)
class Kill:
    """Kill a process in a round.

    A worker is killed when it has received its order, an evaluator when the round opens, and the
    coordinator at a random time.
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
    match = _KILL.fullmatch(text)
    if match is None:
        raise ValueError(
            f'invalid fault "{text}"; '
            "allowed: worker-INDEX@ROUND or coordinator@ROUND, for example worker-2@3"
        )
    index = None if match["index"] is None else int(match["index"])
    return Kill(match["process"], index, int(match["round"]))


def parse_slow(text: str) -> Slow:
    """Parse ``worker-1=4``, or raise a `ValueError` for the user."""
    match = _SLOW.fullmatch(text)
    if match is None or float(match["factor"]) < 1:
        raise ValueError(
            f'invalid fault "{text}"; allowed: worker-INDEX=FACTOR with a factor of at least 1, '
            "for example worker-1=4"
        )
    return Slow(int(match["index"]), float(match["factor"]))


def problems(
    kills: Iterable[Kill], slows: Iterable[Slow], replicas: int, rounds: int, evaluators: int = 0
) -> list[str]:
    """Return an error message for each fault that cannot happen in a job of this size."""
    messages = []
    no_such_worker = f"the job has {count(replicas, 'worker')}, worker-0 to worker-{replicas - 1}"
    for kill in kills:
        if kill.index is not None and kill.index >= replicas:
            messages.append(f"--kill {kill}: {no_such_worker}")
        if kill.round > rounds:
            messages.append(f"--kill {kill}: the job has {count(rounds, 'round')}")

    slow_indexes = [slow.index for slow in slows]
    unknown_indexes = [index for index in slow_indexes if index >= replicas]
    messages += [f"--slow worker-{index}: {no_such_worker}" for index in unknown_indexes]

    # The evaluators have the highest indexes.
    evaluator_indexes = range(replicas - evaluators, replicas)
    only_evaluates = "it only evaluates (workers.evaluators), and only training can be slowed down"
    messages += [
        f"--slow worker-{index}: {only_evaluates}"
        for index in slow_indexes
        if index in evaluator_indexes
    ]
    return messages


class _ScheduledKill(NamedTuple):
    time: float
    kill: Kill


class Faults:
    """Decides when to kill processes.

    ``random`` chooses the times for the coordinator; ``evaluators`` are indexes of workers.
    """

    def __init__(self, kills: Iterable[Kill], random: Random, evaluators: range = range(0)) -> None:
        self._evaluators = evaluators
        self._random = random
        self._waiting = list(kills)
        """Kills that wait for their event."""
        self._scheduled: list[_ScheduledKill] = []
        """Kills of the coordinator whose round has opened, and that wait for their time."""
        self._dying: set[str] = set()
        """Processes that have been killed, and not yet started again."""
        self._round_seconds = _UNKNOWN_ROUND_SECONDS
        self._last_round: int | None = None
        self._last_opened_at = 0.0

    @property
    def unfired(self) -> list[Kill]:
        """Kills that have not happened."""
        return self._waiting + [entry.kill for entry in self._scheduled]

    def next_deadline(self) -> float | None:
        """Return the time of the next scheduled kill."""
        return min((entry.time for entry in self._scheduled), default=None)

    def feed(self, event: Event, now: float) -> list[Kill]:
        """Process an event of the job and return the kills to execute now."""
        match event:
            case TaskSent():
                kills = self._pop_waiting_kills(
                    event.round, lambda kill: kill.process == event.worker
                )
            case RoundOpened():
                self._measure_round(event.round, now)
                # A kill without an index is for the coordinator. Schedule it for a random time
                # within the expected duration of the round.
                for kill in self._pop_waiting_kills(event.round, lambda kill: kill.index is None):
                    delay = self._random.random() * self._round_seconds
                    self._scheduled.append(_ScheduledKill(now + delay, kill))
                # No event says when an evaluator gets its order, so kill it as the round opens.
                kills = self._pop_waiting_kills(
                    event.round, lambda kill: kill.index in self._evaluators
                )
            case RoundClosed():
                # If a kill is still scheduled, the round was shorter than expected: do it now.
                kills = self._pop_scheduled_kills(lambda entry: entry.kill.round <= event.round)
            case _:
                kills = []
        return self._once_per_process(kills)

    def tick(self, now: float) -> list[Kill]:
        """Return the scheduled kills to execute now."""
        kills = self._pop_scheduled_kills(lambda entry: now >= entry.time)
        return self._once_per_process(kills)

    def missed(self, kill: Kill) -> None:
        """Note that a kill found no process, so that it is retried when its event happens again."""
        self._waiting.append(kill)
        self._dying.discard(kill.process)

    def started(self, process: str) -> None:
        """Note that a process has been started, so that it can be killed again."""
        self._dying.discard(process)

    def _measure_round(self, opened_round: int, now: float) -> None:
        # From one opening to the next, to include the time in which the checkpoint is written.
        if self._last_round is not None and self._last_round < opened_round:
            self._round_seconds = now - self._last_opened_at
        self._last_round = opened_round
        self._last_opened_at = now

    def _pop_waiting_kills(self, round_number: int, selects: Callable[[Kill], bool]) -> list[Kill]:
        kills = [kill for kill in self._waiting if kill.round == round_number and selects(kill)]
        self._waiting = [kill for kill in self._waiting if kill not in kills]
        return kills

    def _pop_scheduled_kills(self, is_due: Callable[[_ScheduledKill], bool]) -> list[Kill]:
        kills = [entry.kill for entry in self._scheduled if is_due(entry)]
        self._scheduled = [entry for entry in self._scheduled if not is_due(entry)]
        return kills

    def _once_per_process(self, kills: list[Kill]) -> list[Kill]:
        """Return the kills of live processes, and let those of dying processes wait again.

        A process is still dying if the events of two rounds are read together.
        """
        allowed: list[Kill] = []
        for kill in kills:
            if kill.process in self._dying:
                self._waiting.append(kill)
            else:
                self._dying.add(kill.process)
                allowed.append(kill)
        return allowed
