"""Add a job to a hub, with a copy of all that it needs, so that later edits do not affect it."""

from __future__ import annotations

import os
import shutil
import time
import uuid
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.files.sync import copy_atomically, sync_directory, write_atomically
from fedcore.coordinator.errors import StartupError
from fedcore.coordinator.storage.spool import SpoolFile
from fedcore.jobs.preparation import (
    announce,
    prepare_project,
    raise_problems,
    refusing_project,
)
from fedcore.protocol.events import ValuesAgreed
from fedcore.protocol.run_files import EVENTS, JOB, MODEL, SPOOL
from fedcore.runs.agreed_values import read_agreed_values
from fedcore.runs.formats.migration import migrate_run
from fedcore.shipping.errors import ProjectError
from fedcore.spec.loading import dump_job
from fedcore.strategy.check import check_strategy, find_strategy_problem
from fedcore_studies.disclosure_level import has_custom_strategy
from fedcore_studies.federation.hub.jobs import HubJob, HubJobRequest
from fedcore_studies.federation.hub.studies import amend_request
from fedcore_studies.federation.offers import OfferedProject

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.jobs.interface import Messenger, PreparedProject, RunRequest
    from fedcore.spec import Spec
    from fedcore_studies.federation.hub.directory import Federation, HubDirectory

_START = "initial.safetensors"
_START_RUN = "initial"
"""The folder for a start model with withheld values. It has those parts of the model's run."""


def add_job(hub: HubDirectory, request: RunRequest, messenger: Messenger) -> HubJob:
    """Queue a job, and return it. After an error, nothing has been added.

    Raises
    ------
    JobError
        The job is invalid or cannot run on this hub, or its project cannot be shipped.
    ValueError
        There is no such hub.
    """
    federation = hub.read()
    project = prepare_project(request, lambda _: federation.members, for_cluster=False)
    with (
        refusing_project(project.file),
        TemporaryDirectory(prefix=".new-", dir=hub.jobs) as staging,
    ):
        raise_problems(project.draft, find_unsupported(project.spec, federation))
        job = HubJob(Path(staging, "job").absolute())
        job.project.mkdir(parents=True)
        migrate_run(job.path)  # states its format
        _copy_strategy(project, job)
        _copy_start_weights(project, job)
        offered = None
        if project.archive is not None:
            write_atomically(job.archive, project.archive.data)
            offered = OfferedProject(
                sha256=project.archive.sha256, requirements=tuple(project.requirements)
            )
        hub_request = HubJobRequest(
            uid=str(uuid.uuid4()), submitted=time.time(), job=project.draft.data, project=offered
        )
        definition = hub_request.parse()
        write_atomically(job.path / JOB, dump_job(definition))
        (job.path / EVENTS).touch()
        job.write_request(hub_request)
        announce(project, messenger)
        amend_request(hub, definition.spec.study)
        return _publish(hub, job, definition.name)


def find_unsupported(spec: Spec, federation: Federation) -> Iterator[tuple[str, str]]:
    """Yield each field of a spec that this hub cannot carry out, with the reason."""
    for site in spec.workers.sites:
        if site.name not in federation.keys:
            yield (
                "workers.sites",
                f"{site.name} has not joined; pass its reply to fedcore admit, or choose "
                "other sites",
            )
        elif site.suspended or site.public_key not in {None, federation.keys[site.name]}:
            yield (
                "workers.sites",
                f"remove publicKey and suspended from {site.name}; fedcore admit and revoke "
                "manage them",
            )
    if spec.workers.own_slots:
        yield (
            "workers.replicas",
            f"worker-{spec.workers.own_slots[0]} belongs to no site, and a hub runs no workers; "
            "give it to a site",
        )
    if spec.coordinator.checkpoint.url is not None:
        yield "coordinator.checkpoint.url", "a hub keeps its jobs in its own directory; remove this"
    if not spec.security.tls:
        yield "security.tls", "a hub always uses TLS; remove this"
    for field in ("project", "suspend"):
        if getattr(spec, field):
            yield field, "applies only to a cluster; remove it"


def _copy_strategy(project: PreparedProject, job: HubJob) -> None:
    """Copy the files of the strategy, and try it. Unlike the task, it runs on this machine."""
    spec = project.spec
    if spec.strategy is None:
        return
    if has_custom_strategy(spec):
        folder = project.file.parent.resolve()
        for path in project.files:
            copy = job.project / path.relative_to(folder)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy_atomically(path, copy)
            shutil.copymode(path, copy)
        mistake = check_strategy(spec.step_order, job.project, None)
    else:
        mistake = find_strategy_problem(spec.step_order, None)
    if mistake is not None:
        raise_problems(project.draft, [("strategy", mistake.describe(within="strategy"))])


def _copy_start_weights(project: PreparedProject, job: HubJob) -> None:
    """Check and copy the start weights, and make the job name the copy."""
    task = project.spec.task
    if not task.initial_weights:
        return
    from fedcore.coordinator.input_files import open_initial  # slow to import

    source = project.file.parent / task.initial_weights
    try:
        opened = open_initial(source, job.path / SPOOL, task.initial_weights_sha256)
    except StartupError as error:
        raise ProjectError(str(error)) from None
    assert isinstance(opened.file, SpoolFile)
    os.close(opened.file.descriptor)

    name = _START
    values = read_agreed_values(source, opened.checked.layout)
    # The coordinator finds such values as it would in the model's own run directory.
    if values.is_withheld:
        name = f"{_START_RUN}/{MODEL}"
        (job.path / _START_RUN).mkdir()
        migrate_run(job.path / _START_RUN)  # states its format
        write_atomically(job.path / _START_RUN / EVENTS, ValuesAgreed(agreed=values).to_line())
    copy_atomically(source, job.path / name)
    project.draft.data["spec"]["task"] |= {
        "initialWeights": name,
        "initialWeightsSha256": task.initial_weights_sha256 or hash_file(job.path / name),
    }


def _publish(hub: HubDirectory, job: HubJob, name: str) -> HubJob:
    """Move a complete job to where the server finds it.

    No two jobs share a second, so that their IDs sort by submission.
    """
    with hub.locked():
        now = datetime.now(UTC)
        while any(hub.jobs.glob(f"{now:%Y%m%d-%H%M%S}-*")):
            now += timedelta(seconds=1)
        path = job.path.rename(hub.jobs / f"{now:%Y%m%d-%H%M%S}-{name}")
        sync_directory(hub.jobs)
    return HubJob(path)
