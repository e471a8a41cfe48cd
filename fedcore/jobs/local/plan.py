"""Check a job and the options for a run on this machine, and reserve what the run needs."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

import psutil

from fedcore._util.files.data_path import INDEX, data_of_worker, is_per_worker
from fedcore._util.process.ports import METRICS_PORT, RPC_PORT, PortInUseError, reserve
from fedcore._util.text import count
from fedcore.jobs.errors import JobError
from fedcore.jobs.local.bucket import open_working_copy
from fedcore.jobs.local.data_use import may_learn_path
from fedcore.jobs.local.environment import data_directory
from fedcore.jobs.local.job_files import read_project
from fedcore.jobs.local.launch import save_launch
from fedcore.jobs.local.runner import Plan
from fedcore.jobs.local.runs import RUNS
from fedcore.jobs.local.start_model import find_start_model
from fedcore.jobs.local.validation import check_draft_and_entrypoint
from fedcore.runs.directory import RunDirectoryError, open_run_directory
from fedcore.runs.event_reader import read_run_id
from fedcore.runs.trackers import TrackerError, find_trackers
from fedcore.simulation.job import simulate
from fedcore.spec.loading import InvalidJobError
from fedcore.supervision.fault_injection import problems

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from fedcore._util.process.launcher import Launcher
    from fedcore.jobs.interface import Messenger
    from fedcore.spec import FederatedJob
    from fedcore.spec.loading import Draft
    from fedcore.spec.sections.task import TaskSpec
    from fedcore.supervision.fault_injection import Kill, Slow


@dataclass(frozen=True, slots=True)
class RunOptions:
    """The options of ``fedcore run`` on this machine."""

    overrides: Sequence[tuple[str, str]] = ()
    run_dir: Path | None = None
    port: int | None = None
    metrics_port: int | None = None
    kills: Sequence[Kill] = ()
    slows: Sequence[Slow] = ()
    trackers: Sequence[str] = ()
    log_format: str = "text"
    report: bool = True
    simulate: bool = False
    """Train the workers as simulated clients, in one process per core."""
    fork: bool = True
    address: str | None = None
    """The host by which workers on other machines reach this one. With it, none start here."""

    def lasting_arguments(self) -> list[str]:
        """Return the options that a resumed run keeps. Faults are not injected again."""
        arguments = [f"--tracker={name}" for name in self.trackers]
        arguments.append(f"--log-format={self.log_format}")
        for flag, port in {"--port": self.port, "--metrics-port": self.metrics_port}.items():
            if port is not None:
                arguments.append(f"{flag}={port}")
        if not self.report:
            arguments.append("--no-report")
        if self.address is not None:
            arguments.append(f"--address={self.address}")
        elif not self.fork:
            arguments.append("--no-fork")
        return arguments


@contextmanager
def open_plan(
    file: Path, job_dir: Path | None, options: RunOptions, launcher: Launcher, messenger: Messenger
) -> Iterator[Plan]:
    """Yield the plan of a run, whose ports and directory are reserved within the block.

    ``job_dir`` is the folder of the task's code, if it has one.

    Raises
    ------
    JobError
        The job or an option is invalid, or a port or the directory cannot be used.
    """
    try:
        job = load_local_job(file, job_dir, options, launcher)
    except InvalidJobError as error:
        message = f"{count(len(error.problems), 'problem')} in {file}; nothing was started"
        raise JobError(message, problems=error.problems) from None
    workers = job.spec.workers
    impossible_faults = problems(
        options.kills, options.slows, workers.replicas, job.spec.rounds, workers.evaluators
    )
    if impossible_faults:
        raise JobError(f"{'; '.join(impossible_faults)}; nothing was started")

    # A coordinator that is started again by the same command has to find its run.
    is_remote = options.address is not None
    run_dir = options.run_dir
    if is_remote and run_dir is None:
        run_dir = RUNS / job.metadata.name

    # A run that has begun keeps the model that it has started from.
    has_begun = run_dir is not None and bool(read_run_id(run_dir))
    start_model = None if has_begun else find_start_model(job.spec.task)

    with ExitStack() as stack:
        try:
            find_trackers(options.trackers)
            rpc = reserve(options.port, RPC_PORT)
            stack.callback(rpc.release)
            metrics = reserve(options.metrics_port, METRICS_PORT)
            stack.callback(metrics.release)
            url = job.spec.coordinator.checkpoint.url
            if url is None:
                directory = open_run_directory(job, run_dir, RUNS)
            else:
                directory = open_working_copy(job, url, run_dir, RUNS, messenger)
        except TrackerError as error:
            message = f"--tracker (or FEDCORE_TRACKERS): {error}; nothing was started"
            raise JobError(message) from None
        except (PortInUseError, RunDirectoryError) as error:
            raise JobError(f"{error}; nothing was started") from None
        stack.callback(directory.close)
        save_launch(
            directory.path, job_dir, options.lasting_arguments(), has_remote_workers=is_remote
        )
        yield Plan(
            job,
            job_dir,
            directory,
            rpc.port,
            metrics.port,
            kills=options.kills,
            slows=options.slows,
            trackers=options.trackers,
            log_format=options.log_format,
            has_remote_workers=is_remote,
            start_model=start_model,
        )


def load_local_job(
    path: Path, job_dir: Path | None, options: RunOptions, launcher: Launcher
) -> FederatedJob:
    """Read a job, apply the options, and check it and its task for a run on this machine.

    Raises
    ------
    InvalidJobError
        The job is invalid, or its task cannot be created.
    """
    if job_dir is not None:
        launcher.keep_visible(job_dir)
    draft = read_project(path, options.overrides, simulated=options.simulate)
    if options.simulate:
        simulate(draft, usable_cores())
    if options.address is not None:  # the data is on the workers' machines
        return _check_for_remote_workers(draft, check_draft_and_entrypoint(draft, job_dir))
    job = check_draft_and_entrypoint(draft, job_dir, launcher, with_data=True)
    data = data_directory(job.spec)
    _check_each_worker_has_data(data, job.spec.clients + job.spec.workers.evaluators)
    if job.spec.task.script is not None:
        problem = _find_data_problem(job.spec.task.script.args, data_of_worker(data, 0))
        problem = problem or _find_ignored_data(job.spec.task, data, job_dir)
        if problem:
            draft.add(("spec", "task", "script", "args"), problem)
            raise InvalidJobError(draft.problems)
    if not job.spec.workers.sites:
        return job
    # Sites are remote; in a local run, every worker slot is a local process.
    workers = job.spec.workers.model_copy(update={"sites": ()})
    return job.model_copy(update={"spec": job.spec.model_copy(update={"workers": workers})})


def _check_for_remote_workers(draft: Draft, job: FederatedJob) -> FederatedJob:
    """Return the job, or raise `InvalidJobError` for settings that would have no effect."""
    if job.spec.workers.sites:
        draft.add(("spec", "workers", "sites"), "sites need a hub or a cluster; remove them")
    if not job.spec.security.tls:
        draft.add(
            ("spec", "security", "tls"), "workers on other machines always use TLS; remove it"
        )
    for path, location in list(draft.locations.items()):
        if location.override is not None and path[:3] == ("spec", "workers", "env"):
            draft.add(path, "each worker reads this from its own job file; set it there")
            break
    if draft.problems:
        raise InvalidJobError(draft.problems)
    return job


def _check_each_worker_has_data(data: Path | None, workers: int) -> None:
    """Raise `JobError` if a path that differs by worker leads nowhere for one of them."""
    if data is None or not is_per_worker(data):
        return
    for index in range(workers):
        path = data_of_worker(data, index)
        assert path is not None
        if path.exists():
            continue
        if is_per_worker(path):  # the list has ended
            raise JobError(
                f"worker {index} has no data, because the run has only {count(index, 'folder')}; "
                "to add one, run the job again with its --run-dir, and all folders as --data"
            )
        remedy = f"{INDEX} counts from 0; for other names, use a pattern such as 'hospitals/*'"
        if index > 0:
            remedy = f"add it, or run {count(index, 'worker')} with --workers {index}"
        raise JobError(f"worker {index} has no data, because {path} does not exist; {remedy}")


def _find_data_problem(arguments: Sequence[str], data: Path | None) -> str:
    """Return why ``data`` cannot replace ``{data}`` in a script's arguments, or an empty string."""
    for argument in arguments:
        if "{data}" in argument and data is None:
            return f'"{argument}" needs the path of your data; pass it with --data PATH'
        if "{data}/" in argument and data is not None and data.is_file():
            return (
                f'"{argument}" needs a folder, but {data} is a file; to pass this file, use '
                '"{data}" alone'
            )
    return ""


def _find_ignored_data(task: TaskSpec, data: Path | None, job_dir: Path | None) -> str:
    """Return why a script would train on other data than ``--data``, or an empty string."""
    if data is None or job_dir is None or may_learn_path(task, data, job_dir):
        return ""
    return (
        "the script would not learn the path of --data, so all workers would read its default "
        'data; pass it "{data}", as in [--data-dir, "{data}"], or let it read FEDCORE_DATA'
    )


def usable_cores() -> int:
    """Return the number of cores that this process may run on."""
    process = psutil.Process()
    if hasattr(process, "cpu_affinity"):  # macOS has none
        return len(process.cpu_affinity())
    return psutil.cpu_count() or 1
