"""Run a job with a real coordinator and real workers in processes."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import re
import select
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import urlsplit

import psutil

from bench.harness.figures import cpu_seconds
from fedcore.jobs.local.credentials import RunCredentials
from fedcore.protocol.events import (
    CheckpointWritten,
    Event,
    Listening,
    RoundOpened,
    RunFinished,
    parse_event,
)
from fedcore.protocol.reasons import Phase
from fedcore.spec import API_VERSION, KIND

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

ROOT = Path(__file__).parents[2]
ECHO = "bench.harness.echo:EchoTask"
FEDCORE = [sys.executable, "-P", "-m", "fedcore.cli.main"]
SECURE: dict[str, Any] = {"security": {"secureAggregation": {"mode": "required"}}}
WAIT_FOR_ALL: dict[str, Any] = {
    "workload": {"policy": "fixed", "epochs": 1},
    "quorum": {"percent": 100, "roundTimeoutSeconds": 3600},
}


def echo_job(workers: int, megabytes: float, rounds: int, entrypoint: str = ECHO) -> dict[str, Any]:
    """Return the spec of a job that waits for all workers, and evaluates only at its end."""
    return {
        "rounds": rounds,
        "task": {"entrypoint": entrypoint, "parameters": {"megabytes": str(megabytes)}},
        "evaluation": {"everyRounds": 0},
        "workers": {"replicas": workers},
        **WAIT_FOR_ALL,
    }


@contextlib.contextmanager
def temporary_folder(parent: Path | None = None) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-", dir=parent) as name:
        yield Path(name)


def write_job(file: Path, spec: dict[str, Any]) -> Path:
    """Write a job file, and return its path."""
    job = {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": "bench"}, "spec": spec}
    file.write_text(json.dumps(job), "utf-8")
    return file


def run_job(
    folder: Path, job: Path | dict[str, Any], *options: str, **variables: str
) -> dict[str, Any]:
    """Run a job file or a spec with ``fedcore run``, and return its summary. Exit if it fails.

    The run directory is ``folder / "run"``. ``variables`` are added to the environment.
    """
    file = job if isinstance(job, Path) else write_job(folder / "job.yaml", job)
    command = [*FEDCORE, "run", str(file), "--run-dir=run", "--no-report", "--json", *options]
    environment = os.environ | {"PYTHONPATH": str(ROOT)} | variables
    done = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise SystemExit(f"the job did not succeed: {done.stderr[-2000:]}{done.stdout}")
    return dict(json.loads(done.stdout))


def make_certificate(folder: str) -> RunCredentials:
    """Create a certificate for the servers of a benchmark."""
    credentials = RunCredentials(Path(folder))
    credentials.make_certificate("bench", datetime.now(UTC))
    return credentials


Kind = TypeVar("Kind", bound=Event)


@dataclass
class CoordinatorProcess:
    """A coordinator process with its events and its memory usage."""

    process: subprocess.Popen[bytes]
    events_fd: int
    run_dir: Path
    credentials: RunCredentials
    certificate: RunCredentials | None
    url: str = ""
    workers: list[subprocess.Popen[bytes]] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    last_round: int = 0
    _unread: list[bytes] = field(default_factory=list)
    _partial_line: bytes = b""
    peak_rss_mb: float = 0.0
    """Peak resident memory (VmHWM), updated whenever events are read."""

    @property
    def port(self) -> int:
        return urlsplit(self.url).port or 0

    def wait_for(self, kind: type[Kind], seconds: float, **values: Any) -> Kind:
        """Return the next event of this class with these values, and keep all events."""
        deadline = time.monotonic() + seconds
        while True:
            while self._unread:
                event = parse_event(self._unread.pop(0))
                assert event is not None
                self.events.append(event)
                if not isinstance(event, kind):
                    continue
                if all(getattr(event, key) == value for key, value in values.items()):
                    return event
            self._read(kind.__name__, deadline)

    def poll(self, seconds: float) -> Event | None:
        """Return and keep the next event, or return None after at most these seconds."""
        if not self._unread and select.select([self.events_fd], [], [], seconds)[0]:
            self._read("the end of the measurement", time.monotonic())
        if not self._unread:
            return None
        event = parse_event(self._unread.pop(0))
        # Another checkout may write events that this one does not know.
        if event is not None:
            self.events.append(event)
        return event

    def finish(self) -> None:
        """Wait until the job has succeeded."""
        finished = self.wait_for(RunFinished, 1200)
        if finished.phase is not Phase.SUCCEEDED:
            raise SystemExit(f"the job did not succeed: {finished}")

    def seconds(self, first_round: int, last_version: int) -> float:
        """Return the time from the start of a round until a version was written."""
        began = next(event for event in self.events_of(RoundOpened) if event.round == first_round)
        ended = next(
            event for event in self.events_of(CheckpointWritten) if event.version == last_version
        )
        return (ended.time - began.time).total_seconds()

    def drain(self, seconds: float) -> None:
        """Discard the events of the next seconds, except for the number of the last round.

        For long runs.
        """
        deadline = time.monotonic() + seconds
        while select.select([self.events_fd], [], [], max(0.0, deadline - time.monotonic()))[0]:
            self._read("the end of the measurement", deadline)
            for line in self._unread:
                if isinstance(event := parse_event(line), RoundOpened):
                    self.last_round = event.round
            self._unread.clear()

    def _read(self, awaited: str, deadline: float) -> None:
        if not select.select([self.events_fd], [], [], max(0.0, deadline - time.monotonic()))[0]:
            raise SystemExit(
                f"timeout while waiting for {awaited}; log of the coordinator: {self.log()[-2000:]}"
            )
        self._update_peak_memory()
        chunk = os.read(self.events_fd, 2**20)
        if not chunk:
            raise SystemExit(f"the coordinator ended before {awaited}: {self.log()[-2000:]}")
        *lines, self._partial_line = (self._partial_line + chunk).split(b"\n")
        self._unread += lines

    def cpu_seconds(self) -> float:
        """Return the CPU time of coordinator and workers."""
        watchdogs = {worker.pid for worker in self.workers}
        watched = [
            process.pid
            for process in psutil.process_iter(["ppid"])
            if process.info["ppid"] in watchdogs
        ]
        return cpu_seconds([self.process.pid, *watchdogs, *watched])

    def _update_peak_memory(self) -> None:
        self.peak_rss_mb = max(self.peak_rss_mb, self._status("VmHWM") * 1024 / 1e6)

    def rss_mb(self) -> float:
        """Return the current resident memory."""
        return self._status("VmRSS") * 1024 / 1e6

    def threads(self) -> int:
        return self._status("Threads")

    def descriptors(self) -> int:
        return len(list(Path(f"/proc/{self.process.pid}/fd").iterdir()))

    def _status(self, name: str) -> int:
        with contextlib.suppress(OSError):
            if found := re.search(
                rf"{name}:\s+(\d+)", Path(f"/proc/{self.process.pid}/status").read_text("ascii")
            ):
                return int(found[1])
        return 0  # it has just ended

    def events_of(self, kind: type[Kind]) -> list[Kind]:
        """Return all events of this class so far."""
        return [event for event in self.events if isinstance(event, kind)]

    def log(self) -> str:
        return (self.run_dir / "coordinator.log").read_text("utf-8", "replace")


@contextlib.contextmanager
def start_coordinator(
    spec: dict[str, Any],
    certificate: RunCredentials | None = None,
    *,
    launcher: Sequence[str] = (),
    host: str = "127.0.0.1",
    volume: Path | None = None,
) -> Iterator[CoordinatorProcess]:
    """Run a coordinator on a free port inside a ``with`` block.

    The words of ``launcher`` precede its command. Its run directory is on ``volume``, or in the
    system's temporary folder.
    """
    with temporary_folder(volume) as run_dir, contextlib.ExitStack() as stack:
        credentials = RunCredentials(run_dir)
        credentials.make_key()
        job_file = write_job(run_dir / "bench.yaml", spec)
        options = [
            f"--job={job_file}",
            f"--run-dir={run_dir}",
            f"--host={host}",
            "--port=0",
            "--metrics-port=0",
            f"--token-key={credentials.token_key}",
        ]
        if certificate is not None:
            options += [f"--tls-cert={certificate.certificate}", f"--tls-key={certificate.key}"]

        # The coordinator writes its events to a pipe.
        reading, writing = os.pipe()
        stack.callback(os.close, reading)
        with contextlib.suppress(OSError):  # may need privileges, and a small pipe works too
            fcntl.fcntl(reading, fcntl.F_SETPIPE_SZ, 2**20)
        with (run_dir / "coordinator.log").open("wb") as log:
            process = subprocess.Popen(
                [*launcher, *FEDCORE, "coordinator", *options],
                stdout=log,
                stderr=log,
                env={**os.environ, "FEDCORE_EVENTS_FD": str(writing)},
                pass_fds=[writing],
            )
        os.close(writing)
        stack.callback(_end, process)

        coordinator = CoordinatorProcess(process, reading, run_dir, credentials, certificate)
        coordinator.url = coordinator.wait_for(Listening, 600).url
        yield coordinator


@contextlib.contextmanager
def start_workers(
    coordinator: CoordinatorProcess,
    count: int,
    url: str = "",
    entrypoint: str = ECHO,
) -> Iterator[list[subprocess.Popen[bytes]]]:
    """Run ``count`` more real workers inside a ``with`` block."""
    processes = coordinator.workers
    environment = os.environ | {"FEDCORE_JOB_DIR": str(ROOT)}
    try:
        for index in range(len(processes), len(processes) + count):
            token_file = coordinator.credentials.make_token(index, 1)
            command = [
                *FEDCORE,
                "worker",
                f"--coordinator={url or coordinator.url}",
                f"--index={index}",
                f"--entrypoint={entrypoint}",
                f"--token-file={token_file}",
            ]
            if coordinator.certificate is not None:
                command.append(f"--ca-file={coordinator.certificate.authority}")
            with (coordinator.run_dir / f"worker-{index}.log").open("wb") as log:
                processes.append(subprocess.Popen(command, stdout=log, stderr=log, env=environment))
        yield processes
    finally:
        for process in processes:
            _end(process)


def _end(process: subprocess.Popen[bytes]) -> None:
    try:
        process.wait(10)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
