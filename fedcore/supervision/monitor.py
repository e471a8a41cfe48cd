"""Run child processes for a `Supervisor`, and wait for whatever happens next.

``fedcore run`` and ``fedcore site run`` share this loop.
"""

from __future__ import annotations

import os
import selectors
import signal
import socket
from typing import TYPE_CHECKING, NamedTuple, Self

from fedcore.supervision.processes import child_environment, start_process
from fedcore.supervision.signals import SignalWaiter

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from fedcore._util.files.guarded_path import GuardedPath
    from fedcore._util.process.launcher import Launcher
    from fedcore.supervision.processes import Process
    from fedcore.supervision.supervisor import Exited


class Happened(NamedTuple):
    """Result of `ProcessMonitor.wait`."""

    stop_requests: int
    """Number of SIGINTs and SIGTERMs."""
    exits: list[tuple[str, Exited]]
    """Processes that have exited, each with its job."""


class ProcessMonitor:
    """Starts, signals and reaps processes, which exit if this one dies.

    It handles SIGINT and SIGTERM inside a ``with`` block.

    A process is identified by its name and its job, which may be left out if there is only one.

    Parameters
    ----------
    launcher : Launcher or None
        By default, every process is a new interpreter.
    """

    def __init__(self, launcher: Launcher | None = None) -> None:
        self.launcher = launcher
        self._processes: dict[tuple[str, str], Process] = {}
        self._signals = SignalWaiter()
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._signals.waiting, selectors.EVENT_READ)
        # Nothing is written to this pipe. The children see it close when this process dies.
        self._lifeline, self._lifeline_writing = os.pipe()

    def __enter__(self) -> Self:
        self._signals.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self._signals.__exit__()

    def start(
        self,
        name: str,
        arguments: Sequence[str],
        variables: Mapping[str, str],
        *,
        log: Path | GuardedPath,
        termination: Path | GuardedPath,
        descriptors: Mapping[str, int] | None = None,
        job: str = "",
        launcher: Launcher | None = None,
    ) -> None:
        """Start ``fedcore ARGUMENTS`` with additional environment variables.

        The process appends its output to ``log``, and writes why it ends to ``termination``. For
        ``descriptors``, see `fedcore._util.process.launcher.Command`. ``launcher`` replaces the
        monitor's launcher for this process.
        """
        environment = child_environment(
            os.environ, {**variables, "FEDCORE_TERMINATION_FILE": str(termination)}
        )
        # The lifeline is a pipe that closes when this process dies, which tells the child to exit.
        descriptors = {"FEDCORE_LIFELINE_FD": self._lifeline, **(descriptors or {})}
        process = start_process(
            name,
            arguments,
            environment,
            log=log,
            termination=termination,
            descriptors=descriptors,
            launcher=launcher or self.launcher,
        )
        self._processes[job, name] = process
        if process.child.sentinel is not None:
            self._selector.register(process.child.sentinel, selectors.EVENT_READ)

    def start_strategy(
        self, name: str, entrypoint: str, variables: Mapping[str, str], log: Path, job: str = ""
    ) -> int:
        """Start a strategy's process, and return a socket to it, which the caller has to close.

        It starts faster from the fork server than from the coordinator.
        """
        coordinator_end, strategy_end = socket.socketpair()
        with coordinator_end, strategy_end:
            self.start(
                name,
                ["strategy", entrypoint],
                variables,
                log=log,
                termination=log.with_name("strategy.end"),
                descriptors={"FEDCORE_STRATEGY_FD": strategy_end.fileno()},
                job=job,
            )
            return coordinator_end.detach()

    def fileno(self) -> int:
        """Return a descriptor that is readable when a fork has exited, for another event loop."""
        return self._selector.fileno()

    def send(self, name: str, number: signal.Signals, job: str = "") -> bool:
        """Send a signal to a process, and return whether there is one."""
        process = self._processes.get((job, name))
        if process is not None:
            process.send(number)
        return process is not None

    def watch(self, descriptor: int, on_readable: Callable[[], object]) -> None:
        """Let `wait` call a function, and return, when a file descriptor is readable."""
        self._selector.register(descriptor, selectors.EVENT_READ, on_readable)

    def unwatch(self, descriptor: int) -> None:
        """Undo `watch`."""
        self._selector.unregister(descriptor)

    def wait(self, timeout: float | None) -> Happened:
        """Wait for a signal, an exit or a watched descriptor, for at most ``timeout`` seconds."""
        readable = set()
        for key, _ in self._selector.select(timeout):
            readable.add(key.fd)
            on_readable = key.data
            if on_readable is not None:
                on_readable()

        # Empty the pipe of signals before looking for exits. In the other order, the SIGCHLD of a
        # process that exits in between would be lost.
        stop_requests = self._signals.drain_stop_requests()

        exits = []
        for (job, name), process in list(self._processes.items()):
            # A forked child has a sentinel: a descriptor that becomes readable when it exits. A
            # child that is a new interpreter has none, and is always polled.
            sentinel = process.child.sentinel
            may_have_ended = sentinel is None or sentinel in readable
            if may_have_ended and process.ended:
                exits.append((job, self._reap(job, name)))
        return Happened(stop_requests, exits)

    def _reap(self, job: str, name: str) -> Exited:
        process = self._processes.pop((job, name))
        if process.child.sentinel is not None:
            self._selector.unregister(process.child.sentinel)
        return process.reap()

    def close(self) -> None:
        """Kill the remaining processes, and release all resources."""
        for job, name in list(self._processes):
            self.send(name, signal.SIGKILL, job)
            self._reap(job, name)
        os.close(self._lifeline)
        os.close(self._lifeline_writing)
        self._selector.close()
        self._signals.close()
