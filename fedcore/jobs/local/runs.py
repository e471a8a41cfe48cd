"""Find, follow and stop the runs on this machine, for the commands and for `fedcore.Run`."""

from __future__ import annotations

import os
import signal
import sys
import time
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from fedcore.jobs.local.download import S3, copy_from_bucket
from fedcore.jobs.local.resume_command import resume_command
from fedcore.protocol.events import Listening
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import BEST_MODEL, EVENTS, HUB_JOBS, JOB, MODEL
from fedcore.reporting.views.choose_view import make_view
from fedcore.reporting.views.final_message import short
from fedcore.reporting.views.live_state import describe_clients
from fedcore.reporting.write_report import NoRunError, check_run_dir, newest_run, read_summary
from fedcore.runs.event_tail import EventTail
from fedcore.runs.locks import find_process
from fedcore.spec.loading import load_job

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from fedcore.runs.summary import RunSummary
    from fedcore.spec import FederatedJob, Quorum

_LOOK_SECONDS = 0.2
_STOP_SECONDS = 60.0
_LATEST = "latest"
_RUNS = Path("runs")


def current_summary(run_dir: Path) -> RunSummary:
    """Return the summary of a run, which may be running."""
    summary = read_summary(run_dir)
    if find_process(run_dir) is not None:
        return summary.model_copy(
            update={
                "phase": str(Phase.RUNNING),
                "message": f"It was still running at {datetime.now().astimezone():%H:%M:%S}.",
            }
        )
    return summary


def find_hub() -> Path:
    """Return the directory in which commands look for a hub. It may not exist."""
    return Path(os.environ.get("FEDCORE_HUB_DIR") or "hub")


def find_run(text: str, *, download: bool = False) -> Path:
    """Return a run directory, given its path, its name in ./runs, the name or ID of a hub's job, or
    ``latest`` for the newest of all.

    With ``download``, an ``s3://`` location is accepted too, and copied to ./runs.

    Raises
    ------
    NoRunError
        It does not exist, or is not a run directory.
    """
    if text.startswith(S3):
        if not download:
            raise NoRunError(
                f"this command needs a run on this computer; for {text}, use `fedcore why` or "
                "`fedcore report`"
            )
        return copy_from_bucket(
            text, _RUNS / ("s3-" + text.removeprefix(S3).strip("/").replace("/", "-"))
        )
    path = Path(text)
    jobs = sorted(file.parent for file in (find_hub() / HUB_JOBS).glob(f"[0-9]*/{EVENTS}"))
    if not (path / EVENTS).exists() and (
        named := [job for job in jobs if text in {job.name, job.name.split("-", 2)[-1]}]
    ):
        path = named[-1]
    elif text == _LATEST and not path.exists():
        newest = max(
            filter(None, [newest_run(_RUNS), *jobs[-1:]]),
            key=lambda run: (run / EVENTS).stat().st_mtime,
            default=None,
        )
        if newest is None:
            raise NoRunError(f"no run found in {_RUNS}/; `fedcore run` starts one")
        path = newest
    elif not path.exists():
        path = _RUNS / text
        if not path.exists():
            raise NoRunError(f"{text} does not exist; `fedcore list` shows the runs in {_RUNS}/")
    check_run_dir(path)
    return path


def find_model(run_dir: Path, *, best: bool) -> Path:
    """Return the file of a run's last or best model.

    Raise ValueError if there is none, or only the checkpoint of an unfinished run.
    """
    if read_summary(run_dir).phase != Phase.SUCCEEDED:
        raise ValueError(
            f"{run_dir} has not succeeded, so it has no finished model; see `fedcore why {run_dir}`"
        )
    if not (model := run_dir / (BEST_MODEL if best else MODEL)).is_file():
        advice = (
            "leave out --best"
            if (run_dir / MODEL).is_file()
            else "`kubectl fedjob report JOB --model` copies it from a cluster"
        )
        raise ValueError(f"{model} does not exist; {advice}")
    return model


def follow(
    run_dir: Path,
    *,
    log_format: Literal["text", "json"] = "text",
    steps: Iterable[object] | None = None,
    page: str | None = None,
) -> RunSummary:
    """Show a run until it ends, and return its summary.

    A hub's job has its own ``steps`` instead of `while_running`, and ``page``.
    """
    tail = EventTail(run_dir, from_start=True)
    job = load_job(run_dir / JOB)
    past = tail.read()
    page = page or next(
        (f"{event.metrics}/" for event in reversed(past) if isinstance(event, Listening)), ""
    )
    extras = {"run_started": {"page": page}, "run_finished": {"run_dir": str(run_dir)}}
    subtitle = " · ".join(describe_clients(job.spec.simulation))
    evaluators = job.spec.workers.evaluators
    with make_view(
        job.metadata.name,
        *job_size(job),
        evaluators=evaluators,
        subtitle=subtitle,
        log_format=log_format,
        extras=extras,
    ) as view:
        for event in past:
            view.event(event)
        for _ in steps or while_running(run_dir):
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
                (
                    f"error: process {process} is still running after {_STOP_SECONDS:.0f} s; stop "
                    f"it with `kill -9 {process}`"
                ),
                file=sys.stderr,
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
