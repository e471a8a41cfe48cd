"""Commands for local runs, mirroring ``kubectl fedjob``: list, watch, why, logs and stop."""

from __future__ import annotations

import sys
from datetime import UTC, datetime
from http.client import HTTPException
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Literal
from urllib.request import ProxyHandler, build_opener

from fedcore._util.text import count, first_names
from fedcore.federation.hub.directory import HubDirectory
from fedcore.jobs.hub import backend as hub_jobs
from fedcore.jobs.local.download import S3, download
from fedcore.jobs.local.resume_command import resume_command
from fedcore.jobs.local.runs import find_hub, find_run, follow, job_size, while_running
from fedcore.jobs.local.runs import stop as stop_run
from fedcore.protocol.events import Listening
from fedcore.protocol.progress_response import Progress
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import EVENTS, JOB, LOGS
from fedcore.reporting.caveats import describe_caveats
from fedcore.reporting.shared_phrases import describe_progress
from fedcore.reporting.views.durations import span
from fedcore.reporting.views.explanations import ASK_SITES, AdvisedCommand, Remark, paragraphs
from fedcore.reporting.views.final_message import (
    describe_best,
    describe_metrics,
    explain_end,
    final_lines,
    short,
)
from fedcore.reporting.views.live_state import LiveState
from fedcore.reporting.views.terminal import align, wrapped
from fedcore.reporting.write_report import newest_run, read_summary
from fedcore.runs.event_reader import read_events
from fedcore.runs.locks import find_process
from fedcore.spec.loading import load_job

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from fedcore.spec import FederatedJob

_ANSWER_SECONDS = 10.0
_FAILED = 1


def list_runs(folder: Path | None) -> int:
    """Print a line for each run in a folder or job of a hub, the newest last. By default, list both
    ./runs and the hub.
    """
    hubs = map(HubDirectory, [find_hub()] if folder is None else [folder, folder.parent])
    if hub := next((hub for hub in hubs if hub.record.exists()), None):
        print(hub_jobs.format_jobs(hub))
        if folder is not None or newest_run(Path("runs")) is None:
            return 0
        print()
    folder = folder or Path("runs")
    rows = [("RUN", "STATE", "ROUNDS", "METRIC", "BEST", "TIME")]
    for run in sorted(
        (file.parent for file in folder.glob("*/" + EVENTS)),
        key=lambda run: (run / EVENTS).stat().st_mtime,
    ):
        summary = read_summary(run)
        state = "Running" if find_process(run) is not None else summary.phase
        metric = describe_metrics(summary.metrics or {}, summary.main_metric, 1)
        rounds = (
            "-"
            if summary.rounds_target == 0
            else f"{summary.rounds_completed}/{summary.rounds_target or '?'}"
        )
        rows.append(
            (
                short(run),
                state,
                rounds,
                "".join(metric),
                describe_best(summary),
                span(summary.duration_s),
            )
        )
    if len(rows) == 1:
        print(f"no runs in {short(folder)}/; `fedcore run` starts one", file=sys.stderr)
        return 0
    print(align(rows))
    return 0


def watch(run: str, *, log_format: Literal["text", "json"]) -> int:
    """Show a run until it ends, and return its exit code."""
    if job := hub_jobs.as_hub_job(run_dir := find_run(run)):
        return hub_jobs.watch(job, log_format)
    summary = follow(run_dir, log_format=log_format)
    print("\n".join(final_lines(summary, [])))
    return summary.exit_code


def stop(run: str) -> int:
    """Stop a run or a hub's job, and return an exit code."""
    job = hub_jobs.as_hub_job(find_run(run))
    return stop_run(run) if job is None else hub_jobs.stop(job)


def why(run: str) -> int:
    """Explain the state of a run and what to do about it."""
    if run.startswith(S3):
        return _why_in_bucket(run.rstrip("/"))
    run_dir = find_run(run)
    name = short(run_dir)
    hub_job = hub_jobs.as_hub_job(run_dir)
    overview = None if hub_job is None else hub_jobs.describe(hub_job)
    running = find_process(run_dir) is not None and (
        overview is None or overview.status.phase == "Running"
    )
    queued = overview is not None and not overview.status.has_ended and not running
    summary, now = read_summary(run_dir), datetime.now(UTC)
    done = describe_progress(summary)

    def command(verb: str, *arguments: str) -> str:
        return " ".join(["fedcore", verb, name, *arguments])

    logs = AdvisedCommand.WORKER_LOGS.advice(command)
    resume = resume_command(run_dir) if hub_job is None else hub_jobs.resume_command(hub_job)
    again = f"continue it with `{resume}`"
    if running:
        remarks = [Remark(f"{name} is running, and has completed {done}")]
        job = load_job(run_dir / JOB)
        advice = ASK_SITES if job.spec.workers.sites else logs
        remarks += [Remark(sentence, (advice,)) for sentence in _problems(run_dir, job, now)]
    elif queued:
        progress = f", and has completed {done}" if summary.rounds_completed else ""
        remarks = [Remark(f"{name} is queued{progress}")]
    elif summary.phase == Phase.INTERRUPTED:
        when = "before the evaluation finished" if summary.rounds_target == 0 else f"after {done}"
        remarks = [Remark(f"{name} was interrupted {when}", (again,))]
    else:
        end = (summary.phase, summary.reason, summary.message)
        remarks = [explain_end(name, *end, done, summary.duration_s, command)]
        if summary.phase == Phase.FAILED:
            remarks.append(Remark("", (again,)))
    for sentence in [] if running or queued else describe_caveats(summary):
        remarks.append(Remark(sentence, (logs,) if hub_job is None else ()))
    print(wrapped(paragraphs(remarks)))
    if overview is not None:
        print("", *overview.lines, sep="\n")
    return 0


def _why_in_bucket(url: str) -> int:
    """Explain a run in a bucket. Only the time of the last commit shows whether its coordinator is
    running.
    """
    with TemporaryDirectory() as name:
        written_at = download(url, Path(name), models=False).written_at or datetime.now(UTC)
        summary = read_summary(Path(name))

    def command(verb: str, *arguments: str) -> str:
        return " ".join(["fedcore", verb, "RUN_DIR", *arguments])

    done = describe_progress(summary)
    if summary.phase == Phase.INTERRUPTED:
        ago = span(max((datetime.now(UTC) - written_at).total_seconds(), 0))
        remarks = [
            Remark(f"{url} has completed {done}, and has not ended"),
            Remark(
                f"Its coordinator last wrote {ago} ago, and does so twice a minute while it runs",
                ("if it has stopped, start the job again to continue it",),
            ),
        ]
    else:
        end = (summary.phase, summary.reason, summary.message)
        remarks = [explain_end(url, *end, done, summary.duration_s, command)]
        remarks += map(Remark, describe_caveats(summary))
    print(wrapped(paragraphs(remarks)))
    return 0


def _problems(run_dir: Path, job: FederatedJob, now: datetime) -> Iterator[str]:
    """Yield the problems that block a running job."""
    state, address = LiveState.begin(*job_size(job), evaluators=job.spec.workers.evaluators), ""
    for event in read_events(run_dir / EVENTS):
        state.feed(event)
        address = event.metrics if isinstance(event, Listening) else address
    progress = _read_progress(address)
    yield from state.problems(now, absent=progress is None)
    if progress is None:
        yield "The coordinator is not responding, so there is no way to tell who else is missing"
    elif progress.missing:
        if state.opened is not None:
            waited = span((now - state.opened).total_seconds())
            yield (
                f"Round {progress.round} has {count(progress.accepted, 'update')} "
                f"({progress.required} required) after {waited}"
            )
        yield from (one.sentence for one in progress.missing)


def _read_progress(address: str) -> Progress | None:
    """Ask the coordinator, which runs on this machine. The events lack the steps of secure
    aggregation.
    """
    try:
        with build_opener(ProxyHandler({})).open(
            f"{address}/progress", timeout=_ANSWER_SECONDS
        ) as response:
            return Progress.model_validate_json(response.read())
    except (OSError, ValueError, HTTPException):
        return None


def logs(
    run: str, *, role: str | None, indexes: Sequence[int], tail: int | None, follow: bool
) -> int:
    """Print the logs of a run's processes, prefixing each line with the process name."""
    folder = find_run(run) / LOGS
    printed: dict[Path, int] = {}
    for _ in while_running(folder.parent) if follow else [None]:
        for file in sorted(folder.glob("*.log"), key=lambda file: (len(file.stem), file.stem)):
            kind, _, index = file.stem.partition("-")
            if (role is not None and kind != role) or (
                indexes and (not index or int(index) not in indexes)
            ):
                continue
            with file.open("rb") as log:
                log.seek(printed.get(file, 0))
                added = log.read()
            if follow:  # hold back a partial line until it is complete
                added = added[: added.rfind(b"\n") + 1]
            lines = added.decode(errors="replace").splitlines()
            for line in (
                lines if tail is None or file in printed else lines[max(len(lines) - tail, 0) :]
            ):
                print(f"[{file.stem}] {line}")
            printed[file] = printed.get(file, 0) + len(added)
        sys.stdout.flush()
    if not printed:
        others = first_names([file.stem for file in folder.glob("*.log")], 12) or "none"
        print(f"{short(folder)} has no such log; it has {others}", file=sys.stderr)
        return _FAILED
    return 0
