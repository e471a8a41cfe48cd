"""What local runs and the jobs of a hub have in common: a run directory on this machine."""

from __future__ import annotations

import os
import shlex
import time
from abc import ABC, abstractmethod
from collections import deque
from datetime import UTC, datetime
from http.client import HTTPException
from typing import TYPE_CHECKING
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

from fedcore._util.text import count, first_names, natural_order, printable_lines
from fedcore.jobs.errors import FAILED, JobError
from fedcore.protocol.events import Event, Listening
from fedcore.protocol.progress_response import Progress
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import EVENTS, LOGS
from fedcore.reporting.advice import describe_speed
from fedcore.reporting.shared_phrases import describe_progress
from fedcore.reporting.views.durations import span
from fedcore.reporting.views.explanations import (
    ASK_SITES,
    AdvisedCommand,
    Remark,
    describe_resumption,
    upper_first,
)
from fedcore.reporting.views.final_message import explain_end, short
from fedcore.reporting.views.live_state import LiveState
from fedcore.reporting.views.round_outlook import describe_forecast
from fedcore.runs.caveat_sentences import describe_worker_caveats
from fedcore.runs.caveats import describe_absences, describe_caveats
from fedcore.runs.continuation import find_resumption
from fedcore.runs.event_reader import read_events

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from fedcore.jobs.interface import LogSelection, Messenger
    from fedcore.runs.summary import RunSummary
    from fedcore.spec import FederatedJob

_LOOK_SECONDS = 0.25
_ANSWER_SECONDS = 10.0
_STOP_SECONDS = 120.0


class DirectoryJob(ABC):
    """The methods of a `fedcore.jobs.interface.JobHandle` that only read a run directory."""

    def __init__(self, run_dir: Path, messenger: Messenger) -> None:
        self._run_dir = run_dir.absolute()
        self._messenger = messenger

    @property
    def name(self) -> str:
        """The path of the run directory."""
        return short(self._run_dir)

    @abstractmethod
    def definition(self) -> FederatedJob:
        """Return the job."""

    @abstractmethod
    def summary(self) -> RunSummary:
        """Return the job's phase and its results so far."""

    @abstractmethod
    def _is_active(self) -> bool:
        """Return whether files may still change, as they do for a while after the job's end."""

    def can_resume(self) -> bool:
        """Return whether the job can be continued from this machine."""
        return self._is_original() and find_resumption(self._run_dir).reason != "Impossible"

    def _is_original(self) -> bool:
        """Return whether the run was started here, unlike a copy from elsewhere."""
        return True

    def event_log(self) -> Iterator[Event]:
        """Yield the events in the run directory."""
        return read_events(self._run_dir / EVENTS)

    def files(self) -> Path:
        """Return the run directory."""
        return self._run_dir

    def command(self, verb: str, *arguments: str) -> str:
        """Return the shell command that applies a verb to this job."""
        return shlex.join(["fedcore", verb, short(self._run_dir), *arguments])

    def explain(self) -> list[Remark]:
        """Return the job's state, what blocks it, and how to continue it."""
        summary = self.summary()
        done = describe_progress(summary)
        read_logs = AdvisedCommand.WORKER_LOGS.advice(self.command)
        speed = [Remark(upper_first(sentence)) for sentence in describe_speed(summary)]
        if summary.phase == Phase.RUNNING:
            advice = ASK_SITES if self.definition().spec.workers.sites else read_logs
            state = self._read_live_state()
            # The events lack the steps of secure aggregation, so ask the coordinator too.
            progress = _read_progress(self._metrics_address())
            obstacles = [Remark(text, (advice,)) for text in _find_obstacles(state, progress)]
            facts = [*_forecast(state, progress), *describe_absences(summary)]
            facts += [sentence for _, sentence in describe_worker_caveats(summary.caveats)]
            headline = Remark(f"{self.name} is running, and has completed {done}")
            return [headline, *obstacles, *map(Remark, facts), *speed]
        if not summary.has_ended:
            return [Remark(f"{self.name} is queued, and has completed {done}")]

        if summary.phase == Phase.INTERRUPTED:
            remarks = [Remark(f"{self.name} was interrupted after {done}")]
        else:
            end = (summary.phase, summary.reason, summary.message)
            remarks = [explain_end(self.name, *end, done, summary.duration_s, self.command)]
        # The logs of a site's workers stay at the site.
        has_worker_logs = any(self._run_dir.glob(f"{LOGS}/worker-*.log"))
        caveat_advice = (read_logs,) if has_worker_logs else ()
        remarks += [Remark(caveat, caveat_advice) for caveat in describe_caveats(summary)]
        remarks += speed
        if self._is_original():
            resumption = find_resumption(self._run_dir)
            rounds = summary.rounds_target or 0
            remarks.append(describe_resumption(resumption, rounds, self.command))
        return remarks

    def logs(self, selection: LogSelection) -> Iterator[str]:
        """Yield lines of the processes' logs, each with the name of its process in front."""
        folder = self._run_dir / LOGS
        offsets: dict[Path, int] = {}  # how many bytes of each selected log have been read
        for _ in self._poll(follow=selection.follow):
            for file in sorted(folder.glob("*.log"), key=lambda file: natural_order(file.stem)):
                if not _is_selected(file.stem, selection):
                    continue
                is_first_read = file not in offsets
                lines: Iterable[str] = _read_new_lines(file, offsets, whole_lines=selection.follow)
                if is_first_read and selection.tail is not None:
                    lines = deque(lines, maxlen=selection.tail)
                for line in lines:
                    yield f"[{file.stem}] {line}"
        if not offsets:
            names = first_names([file.stem for file in folder.glob("*.log")], 12) or "none"
            raise JobError(f"{short(folder)} has no such log; it has {names}", FAILED)

    def _poll(self, *, follow: bool) -> Iterator[None]:
        """Yield once, and with ``follow`` periodically before that, while the job is active."""
        while follow and self._is_active():
            yield
            self._pause()
        yield

    def _pause(self) -> None:
        time.sleep(_LOOK_SECONDS)

    def _wait_until_inactive(self, advice: str) -> None:
        deadline = time.monotonic() + _STOP_SECONDS
        for _ in self._poll(follow=True):
            if time.monotonic() > deadline:
                message = f"{self.name} has not stopped after {_STOP_SECONDS:.0f} s; {advice}"
                raise JobError(message, FAILED)

    def _check_has_ended(self) -> None:
        if not self.summary().has_ended:
            raise JobError(f"{self.name} has not ended; `{self.command('why')}` explains its state")

    def _metrics_address(self) -> str:
        """Return where the latest coordinator serves its metrics and its progress."""
        starts = list(read_events(self._run_dir / EVENTS, Listening))
        return starts[-1].metrics if starts else ""

    def _read_live_state(self) -> LiveState:
        """Return the state of the job according to its events."""
        spec = self.definition().spec
        state = LiveState.begin(
            spec.rounds, spec.workers.replicas, spec.quorum, evaluators=spec.workers.evaluators
        )
        for event in read_events(self._run_dir / EVENTS):
            state.feed(event)
        return state


def _find_obstacles(state: LiveState, progress: Progress | None) -> Iterator[str]:
    """Yield what blocks a running job. ``progress`` is None if its coordinator is silent."""
    now = datetime.now(UTC)
    yield from state.problems(now, absent=progress is None)
    if progress is None:
        yield "The coordinator is not responding, so it is unknown who else is missing"
        return
    if progress.missing and state.opened is not None:
        waited = span((now - state.opened).total_seconds())
        yield (
            f"Round {progress.round} has {count(progress.accepted, 'update')} "
            f"({progress.required} required) after {waited}"
        )
    for worker in progress.missing:
        yield worker.sentence


def _forecast(state: LiveState, progress: Progress | None) -> list[str]:
    if progress is None:
        return []
    return describe_forecast(progress.round, progress.outlook, progress.run_left_s, state.labels)


def _read_new_lines(file: Path, offsets: dict[Path, int], *, whole_lines: bool) -> Iterator[str]:
    """Yield the lines of a file from its entry in ``offsets`` on, and advance that entry.

    ``whole_lines`` holds back a line that is not complete.
    """
    with file.open("rb") as log:
        # Stop at the present end, so that a busy process cannot hide the others.
        end = log.seek(0, os.SEEK_END)
        log.seek(offsets.setdefault(file, 0))
        while line := log.readline(max(end - offsets[file], 0)):
            if whole_lines and not line.endswith(b"\n"):
                return
            offsets[file] += len(line)
            yield from printable_lines(line.decode(errors="replace"))


def _is_selected(process: str, selection: LogSelection) -> bool:
    role, _, index = process.partition("-")
    if selection.role not in {None, role}:
        return False
    return not selection.indexes or index in map(str, selection.indexes)


def _read_progress(address: str) -> Progress | None:
    opener = build_opener(ProxyHandler({}))  # the coordinator is on this machine
    try:
        with opener.open(f"{address}/progress", timeout=_ANSWER_SECONDS) as response:
            return Progress.model_validate_json(response.read())
    except HTTPError as refusal:
        refusal.close()  # it holds the connection
        return None
    except (OSError, ValueError, HTTPException):
        return None
