"""Run a job over emulated links and disks, and tell when things happened in it.

All times are Unix times. They come from the coordinator's events, and from the marks that the
job's own training code writes. FedCore's processes run unchanged, and without privileges.
"""

from __future__ import annotations

import contextlib
import json
import os
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from statistics import mean
from typing import TYPE_CHECKING, Any, Literal, NamedTuple
from unittest.mock import patch

from bench.emulation.system import WITHOUT_PRIVILEGES, running
from bench.emulation.workload import PROJECT
from bench.harness.job import FEDCORE, CoordinatorProcess, start_coordinator, temporary_folder
from fedcore.jobs.local.credentials import RunCredentials
from fedcore.protocol.auth.certificates import authority, issue
from fedcore.protocol.events import (
    CheckpointWritten,
    Event,
    RoundOpened,
    RunFinished,
    UpdateReceived,
)
from fedcore.protocol.reasons import Result

if TYPE_CHECKING:
    import subprocess
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from bench.emulation.long_links import LongLinks

_POLL_SECONDS = 0.2
_SHOWN_LOG_CHARACTERS = 3000


class Mark(NamedTuple):
    """A time in which a site's training code was at work."""

    activity: Literal["train", "evaluate"]
    round: int | None
    """That of the training; None for an evaluation."""
    began: float
    ended: float

    @property
    def seconds(self) -> float:
        return self.ended - self.began


def read_marks(file: Path, activity: str) -> list[Mark]:
    """Return the marks of one activity that a site has written so far."""
    *complete_lines, _ = file.read_text("utf-8").split("\n")
    marks = [Mark(**json.loads(line)) for line in complete_lines]
    return [mark for mark in marks if mark.activity == activity]


class EmulatedSite(NamedTuple):
    """A worker, and the files that it writes for the benchmark."""

    name: str
    process: subprocess.Popen[bytes]
    log_file: Path
    marks_file: Path

    def marks(self, activity: str) -> list[Mark]:
        return read_marks(self.marks_file, activity)

    def training(self, round_number: int) -> list[Mark]:
        return [mark for mark in self.marks("train") if mark.round == round_number]


@dataclass
class EmulatedJob:
    """A running coordinator and its sites."""

    coordinator: CoordinatorProcess
    sites: list[EmulatedSite]

    def follow(self, last_round: int) -> Iterator[Event | None]:
        """Yield the events until a round is committed, and None five times a second between them.

        Exit if the job or one of its processes ends before that.
        """
        while True:
            event = self.coordinator.poll(_POLL_SECONDS)
            self._require_workers()
            if isinstance(event, RunFinished):
                raise SystemExit(f"the job has ended early: {event.reason}: {event.message}")
            yield event
            if isinstance(event, CheckpointWritten) and event.version == last_round:
                return

    def wait_for_commit(self, last_round: int) -> None:
        for _ in self.follow(last_round):
            pass

    def _require_workers(self) -> None:
        for site in self.sites:
            # A worker that ends with 0 was told to, and an event says why.
            if exit_code := site.process.poll():
                log = site.log_file.read_text("utf-8", "replace")[-_SHOWN_LOG_CHARACTERS:]
                raise SystemExit(f"{site.name} has ended with {exit_code}: {log}")

    def opened_at(self, round_number: int) -> float:
        openings = self.coordinator.events_of(RoundOpened)
        return next(event.time.timestamp() for event in openings if event.round == round_number)

    def updates(self, round_number: int) -> dict[str, UpdateReceived]:
        """Return the accepted updates of a round by the site's name. Exit if one is missing."""
        updates = {
            event.worker: event
            for event in self.coordinator.events_of(UpdateReceived)
            if event.round == round_number and event.result is Result.ACCEPTED
        }
        if len(updates) != len(self.sites):
            raise SystemExit(f"round {round_number} did not count every site")
        return updates

    def uploaded_at(self, round_number: int, site: EmulatedSite) -> float:
        return self.updates(round_number)[site.name].time.timestamp()

    def last_uploaded_at(self, round_number: int) -> float:
        return max(update.time.timestamp() for update in self.updates(round_number).values())

    def commit(self, round_number: int) -> CheckpointWritten:
        commits = self.coordinator.events_of(CheckpointWritten)
        return next(event for event in commits if event.version == round_number)

    def committed_at(self, round_number: int) -> float:
        return self.commit(round_number).time.timestamp()

    def round_seconds(self, rounds: range) -> float:
        """Return the mean time from one commit to the next."""
        return mean(self.committed_at(number) - self.committed_at(number - 1) for number in rounds)


@contextlib.contextmanager
def start_job(
    spec: dict[str, Any],
    *,
    links: LongLinks | None = None,
    coordinator_volume: Path | None = None,
    coordinator_launcher: Sequence[str] = (),
    site_volumes: Sequence[Path] = (),
) -> Iterator[EmulatedJob]:
    """Run a job inside a ``with`` block: over links with TLS, or else on loopback without.

    A process without a volume keeps its files in the system's temporary folder.
    """
    with contextlib.ExitStack() as stack:
        # Many processes share few cores.
        stack.enter_context(patch.dict(os.environ, OMP_NUM_THREADS="1"))
        folder = stack.enter_context(temporary_folder())

        coordinator = stack.enter_context(
            start_coordinator(
                spec,
                _make_certificate(folder, links) if links else None,
                launcher=[*coordinator_launcher, *WITHOUT_PRIVILEGES],
                host="0.0.0.0" if links else "127.0.0.1",
                volume=coordinator_volume,
            )
        )
        stack.callback(coordinator.process.kill)

        sites = []
        for index in range(spec["workers"]["replicas"]):
            volume = site_volumes[index] if site_volumes else None
            home = stack.enter_context(temporary_folder(volume))
            command = _worker_command(spec, coordinator, links, index, home)
            sites.append(stack.enter_context(_start_site(f"worker-{index}", command, home, folder)))
        yield EmulatedJob(coordinator, sites)


def _make_certificate(folder: Path, links: LongLinks) -> RunCredentials:
    """Create a certificate for all addresses by which the sites know the coordinator."""
    now = datetime.now(UTC)
    valid = timedelta(days=1)
    signer = authority("bench", now=now, valid=valid)
    addresses = links.coordinator_addresses
    own = issue(signer, "coordinator", dns_names=[], ip_addresses=addresses, now=now, valid=valid)
    files = RunCredentials(folder)
    files.authority.write_bytes(signer.certificate)
    files.certificate.write_bytes(own.certificate)
    files.key.write_bytes(own.key)
    return files


def _worker_command(
    spec: dict[str, Any],
    coordinator: CoordinatorProcess,
    links: LongLinks | None,
    index: int,
    home: Path,
) -> list[str]:
    task = spec["task"]
    entrypoint = task["script"]["path"] if "script" in task else task["entrypoint"]
    command = [
        *WITHOUT_PRIVILEGES,
        *FEDCORE,
        "worker",
        f"--index={index}",
        f"--job-dir={PROJECT}",
        f"--entrypoint={entrypoint}",
        f"--token-file={coordinator.credentials.make_token(index, 1)}",
        f"--state-dir={home / 'state'}",
    ]
    if links is None:
        return [*command, f"--coordinator={coordinator.url}"]
    assert coordinator.certificate is not None
    return [
        *links.at_sites,
        *command,
        f"--coordinator=https://{links.coordinator_addresses[index]}:{coordinator.port}",
        f"--ca-file={coordinator.certificate.authority}",
    ]


@contextlib.contextmanager
def _start_site(name: str, command: list[str], home: Path, folder: Path) -> Iterator[EmulatedSite]:
    """Run a worker in ``home``. Its log and marks go to ``folder``, whose disk is not slowed."""
    log_file = folder / f"{name}.log"
    marks_file = folder / f"{name}.marks"
    environment = os.environ | {"TMPDIR": str(home), "BENCH_MARKS": str(marks_file)}
    with (
        log_file.open("wb") as log,
        running(command, stdout=log, stderr=log, env=environment, cwd=home) as process,
    ):
        yield EmulatedSite(name, process, log_file, marks_file)
