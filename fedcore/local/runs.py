"""Find, follow and stop the runs on this machine, for the commands and for `fedcore.Run`."""

from __future__ import annotations

import os
import signal
import sys
import time
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from fedcore.local.download import S3, copy_from_bucket
from fedcore.local.event_tail import EventTail
from fedcore.local.resume import resume_command
from fedcore.protocol.events import Listening
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import JOB
from fedcore.reporting.run_directory import find_process
from fedcore.reporting.views.final_message import short
from fedcore.reporting.views.live_state import describe_clients
from fedcore.reporting.views.selection import make_view
from fedcore.reporting.write_report import NoRunError, check_run_dir, newest_run, read_summary
from fedcore.spec.loading import load_job

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.spec import FederatedJob, Quorum

_LOOK_SECONDS = 0.2
_STOP_SECONDS = 60.0
_LATEST = "latest"
_RUNS = Path("runs")


def current_summary(run_dir: Path) -> dict[str, Any]:
    """Return the summary of a run, which may be running."""
    summary = read_summary(run_dir)
    if find_process(run_dir) is not None:
        summary |= {"phase": str(Phase.RUNNING), "message": f"It was still running at {datetime.now().astimezone():%H:%M:%S}."}
    return summary


def find_run(text: str, *, download: bool = False) -> Path:
    """Return a run directory, given its path, its name in ./runs, or ``latest`` for the newest one there.

    With ``download``, an ``s3://`` location is accepted too, and copied to ./runs.

    Raises
    ------
    NoRunError
        It does not exist, or is not a run directory.
    """
    if text.startswith(S3):
        if not download:
            raise NoRunError(f"this command needs a run on this computer; for {text}, use `fedcore why` or `fedcore report`")
        return copy_from_bucket(text, _RUNS / ("s3-" + text.removeprefix(S3).strip("/").replace("/", "-")))
    path = Path(text)
    if text == _LATEST and not path.exists():
        newest = newest_run(_RUNS)
        if newest is None:
            raise NoRunError(f"no run found in {_RUNS}/; `fedcore run` starts one")
        path = newest
    elif not path.exists():
        path = _RUNS / text
        if not path.exists():
            raise NoRunError(f"{text} does not exist; `fedcore list` shows the runs in {_RUNS}/")
    check_run_dir(path)
    return path


def follow(run_dir: Path, *, log_format: Literal["text", "json"] = "text") -> dict[str, Any]:
    """Show a run until it ends, and return its summary."""
    tail = EventTail(run_dir, from_start=True)
    job = load_job(run_dir / JOB)
    past = tail.read()
    page = next((f"{event.metrics}/" for event in reversed(past) if isinstance(event, Listening)), "")
    extras = {"run_started": {"page": page}, "run_finished": {"run_dir": str(run_dir)}}
    subtitle = " · ".join(describe_clients(job.spec.simulation))
    evaluators = job.spec.workers.evaluators
    with make_view(
        job.metadata.name, *job_size(job), evaluators=evaluators, subtitle=subtitle, log_format=log_format, extras=extras
    ) as view:
        for event in past:
            view.event(event)
        for _ in while_running(run_dir):
            for event in tail.read():
                view.event(event)
            view.refresh()
    return read_summary(run_dir)


def job_size(job: FederatedJob) -> tuple[int, int, Quorum]:
    """Return the rounds, workers and quorum with which a view of the job begins."""
    return job.spec.rounds, job.spec.workers.replicas, job.spec.quorum


def stop(run: str) -> int:
    """Stop a run and wait for it to end. It can be resumed later. Return an exit code."""
    run_dir = find_run(run)
    process = find_process(run_dir)
    if process is None:
        print(f"{short(run_dir)} is not running", file=sys.stderr)
        return 0
    os.kill(process, signal.SIGTERM)
    deadline = time.monotonic() + _STOP_SECONDS
    for _ in while_running(run_dir):
        if time.monotonic() > deadline:
            print(
                f"error: process {process} is still running after {_STOP_SECONDS:.0f} s; stop it with `kill -9 {process}`", file=sys.stderr
            )
            return 1
    print(f"Stopped {short(run_dir)}. `{resume_command(run_dir)}` continues it.")
    return 0


def while_running(run_dir: Path) -> Iterator[None]:
    """Yield periodically while a run is in progress, and once more after it ends."""
    while find_process(run_dir) is not None:
        yield
        time.sleep(_LOOK_SECONDS)
    yield
