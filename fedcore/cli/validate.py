"""``fedcore validate``: check job files without a cluster."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.cli.error_output import fail
from fedcore.extension import extension_for
from fedcore.jobs.errors import JobError
from fedcore.jobs.interface import RunRequest
from fedcore.jobs.local.environment import data_directory, worker_variables
from fedcore.jobs.local.job_files import find_job_file, read_project
from fedcore.jobs.local.validation import check_draft_and_entrypoint
from fedcore.jobs.preparation import list_study_sites, prepare_project
from fedcore.spec.loading import InvalidJobError, resolved_yaml
from fedcore.spec.pod_checks import (
    describe_uncovered_workers,
    describe_unused_pod_settings,
    find_lost_state,
)

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from fedcore.spec import FederatedJob


def validate(
    paths: Sequence[Path],
    overrides: Sequence[tuple[str, str]] = (),
    *,
    resolved: bool = False,
    trial: bool = False,
) -> int:
    """Check job files and print their errors. Return the exit code: 0, or 2 if a file is invalid.

    With ``trial``, also train one batch of worker 0. With ``resolved``, print each valid job with
    all defaults and the source of each value. ``overrides`` are those of
    `fedcore.spec.loading.load_job`.
    """
    exit_code = 0
    for path in map(find_job_file, paths):
        job_dir = path.resolve().parent
        try:
            draft = read_project(path, overrides)
            job = check_draft_and_entrypoint(draft, job_dir)
        except InvalidJobError as error:
            print(*error.problems, sep="\n", file=sys.stderr)
            exit_code = fail(f"{count(len(error.problems), 'problem')} in {path}")
            continue
        if trial and not _try_task(job, job_dir):
            exit_code = fail(f"the task of {path} does not work")
            continue

        # With --resolved, the standard output is only for the YAML.
        stream = sys.stderr if resolved else sys.stdout
        extension = extension_for(draft, job_dir)
        disclosure = [] if extension is None else extension.describe_disclosure(job.spec)
        print(f"{path}: valid", *disclosure, sep="\n  ", file=stream)
        if extension is not None:
            _warn_of_max_norm(job)
            _warn_of_study_terms(path, overrides)
        _warn_of_lost_state(job)
        if uncovered := describe_uncovered_workers(job.spec):
            print(f"warning: {uncovered}", file=sys.stderr)
        if unused := describe_unused_pod_settings(job.spec):
            print(f"warning: {unused}", file=sys.stderr)
        if resolved:
            if len(paths) > 1:
                print("---")
            print(resolved_yaml(draft, job), end="")
    return exit_code


def _warn_of_lost_state(job: FederatedJob) -> None:
    """Say what only a cluster would refuse, if the job's workers get no volumes there."""
    spec = job.spec
    workers = spec.workers
    settings = (spec.profile, workers.image, workers.resources, workers.template, workers.data)
    simulates_on_cluster = spec.simulation is not None and any(settings)
    declines_volumes = workers.state_volume is False or spec.coordinator.checkpoint.ephemeral
    if simulates_on_cluster or declines_volumes:
        for problem in find_lost_state(job.spec):
            print(f"warning: a cluster refuses this job: {problem}", file=sys.stderr)


def _warn_of_max_norm(job: FederatedJob) -> None:
    if job.spec.aggregation.max_norm is not None and job.spec.masking is not None:
        print(
            "warning: sites refuse spec.aggregation.maxNorm with secure aggregation, because a "
            "rejected update reveals something about their data; use spec.aggregation.clipNorm",
            file=sys.stderr,
        )


def _warn_of_study_terms(path: Path, overrides: Sequence[tuple[str, str]]) -> None:
    """Say how a job exceeds the terms of its study. It can still run on this machine."""
    request = RunRequest(path, tuple(overrides))
    try:
        prepare_project(request, lambda draft: list_study_sites(draft) or None, for_cluster=False)
    except JobError as error:
        for problem in error.problems:
            if problem.field.startswith("spec.study.terms"):
                print(f"warning: sites refuse this job: {problem.message}", file=sys.stderr)


def _try_task(job: FederatedJob, job_dir: Path) -> bool:
    os.environ.update(worker_variables(job.spec))
    # Only a trial needs the worker, which is slow to import.
    from fedcore.worker.trial import try_task

    if job.spec.task.copies_start_model:
        source = job.spec.task.initial_weights
        print(f"note: the trial starts from a new model, not from {source}", file=sys.stderr)
    return try_task(job.spec, job_dir, data_directory(job.spec))
