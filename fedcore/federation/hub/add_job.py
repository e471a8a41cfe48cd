"""Add a job to a hub: check it, and copy everything that it needs, so that later edits of the
project do not affect it.
"""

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
from fedcore._util.files.project import project_files
from fedcore._util.files.sync import copy_atomically, sync_directory, write_atomically
from fedcore.coordinator.errors import StartupError
from fedcore.coordinator.input_files import open_initial
from fedcore.coordinator.storage.spool import SpoolFile
from fedcore.federation.hub.jobs import HubJob, HubJobRequest
from fedcore.federation.hub.submission import assign_sites, check_code, check_for_sites, has_task
from fedcore.federation.offers import OfferedProject
from fedcore.federation.site.job_code import check_reviewable
from fedcore.protocol.run_files import EVENTS, JOB, SPOOL
from fedcore.shipping.archive import pack
from fedcore.shipping.errors import ProjectError
from fedcore.shipping.requirements import read_requirements
from fedcore.spec.loading import InvalidJobError, check_draft, dump_job, read_job
from fedcore.strategy.check import check_strategy
from fedcore.tasks.context import Context
from fedcore.tasks.entrypoint_check import check_entrypoint
from fedcore.tasks.job_disclosure_level import ANALYSES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from fedcore.federation.hub.directory import Federation, HubDirectory
    from fedcore.shipping.archive import ProjectArchive
    from fedcore.spec import Spec
    from fedcore.spec.loading import Draft

_START = "initial.safetensors"


def add_job(
    hub: HubDirectory,
    file: Path,
    overrides: Sequence[tuple[str, str]] = (),
    sites: Sequence[str] = (),
    validation_sites: Sequence[str] = (),
    announce: Callable[[Spec, ProjectArchive | None], None] = lambda *_: None,
) -> HubJob:
    """Queue the job in a file, and return it. After an error, nothing has been added.

    ``announce`` gets the archive for the sites, if there is one, before they can fetch it. It may
    raise an error to cancel.
    The project's task is not imported, because its packages and data may exist only at the sites. A
    strategy is, since it runs here.

    Raises
    ------
    InvalidJobError
        The job is invalid, or cannot run on this hub.
    ProjectError, ValueError, OSError
        The project or the hub's directory cannot be used.
    """
    federation, draft, folder = hub.read(), read_job(file, overrides), file.parent.resolve()
    assign_sites(
        draft,
        [name for name, site in federation.sites.items() if site.state != "removed"],
        sites,
        validation_sites,
    )
    spec = check_draft(draft).spec
    has_strategy = spec.strategy is not None and not spec.strategy.entrypoint.startswith(ANALYSES)
    left_out = {
        (folder / name).resolve() for name in (file.name, JOB, spec.task.initial_weights or JOB)
    }
    is_built_in = spec.task.worker_entrypoint.startswith(ANALYSES)
    files = (
        [path for path in project_files(folder) if path.resolve() not in left_out]
        if has_strategy or not is_built_in
        else []
    )
    archive = (
        pack(folder, files)
        if has_task(spec, [path.relative_to(folder).as_posix() for path in files])
        else None
    )
    shipped = () if archive is None else archive.names
    check_for_sites(draft, shipped)
    _raise_problems(draft, _find_unsupported(spec, federation))
    if not is_built_in:
        check_code(spec.task.worker_entrypoint, folder, shipped)
    with TemporaryDirectory(prefix=".new-", dir=hub.jobs) as staging:
        job, project = HubJob(Path(staging, "job").absolute()), None
        job.project.mkdir(parents=True)
        if archive is not None:
            check_reviewable(archive.data)
            write_atomically(job.archive, archive.data)
            project = OfferedProject(
                sha256=archive.sha256, requirements=tuple(read_requirements(folder))
            )
        for path in files if has_strategy else ():
            (copy := job.project / path.relative_to(folder)).parent.mkdir(
                parents=True, exist_ok=True
            )
            copy_atomically(path, copy)
            shutil.copymode(path, copy)
        _raise_problems(draft, _try_entrypoints(spec, job.project))
        if spec.task.initial_weights:
            draft.data["spec"]["task"] |= _pin_start(
                folder / spec.task.initial_weights, spec.task.initial_weights_sha256, job.path
            )
        request = HubJobRequest(
            uid=str(uuid.uuid4()), submitted=time.time(), job=draft.data, project=project
        )
        write_atomically(job.path / JOB, dump_job(parsed := request.parse()))
        (job.path / EVENTS).touch()
        job.write_request(request)
        announce(spec, archive)
        return _publish(hub, job, parsed.name)


def _raise_problems(draft: Draft, problems: Iterator[tuple[str, str]]) -> None:
    for field, message in problems:
        draft.add(("spec", *field.split(".")), message)
    if draft.problems:
        raise InvalidJobError(draft.problems)


def _find_unsupported(spec: Spec, federation: Federation) -> Iterator[tuple[str, str]]:
    for site in spec.workers.sites:
        if site.name not in federation.keys:
            yield (
                "workers.sites",
                (
                    f"{site.name} has not joined; pass its reply to fedcore hub admit, or name "
                    "the others with --sites"
                ),
            )
        elif site.suspended or site.public_key not in {None, federation.keys[site.name]}:
            yield (
                "workers.sites",
                (
                    f"remove publicKey and suspended from {site.name}; fedcore hub admit and "
                    "remove manage them"
                ),
            )
    if spec.workers.own_slots:
        yield (
            "workers.replicas",
            (
                f"worker-{spec.workers.own_slots[0]} belongs to no site, and a hub runs no "
                "workers; give it to a site"
            ),
        )
    if spec.coordinator.checkpoint.url is not None:
        yield "coordinator.checkpoint.url", "a hub keeps its jobs in its own directory; remove this"
    if not spec.security.tls:
        yield "security.tls", "a hub always uses TLS; remove this"
    for field in ("project", "suspend"):
        if getattr(spec, field):
            yield field, "applies only to a cluster; remove it"


def _try_entrypoints(spec: Spec, project: Path) -> Iterator[tuple[str, str]]:
    entrypoint, context = (
        spec.task.worker_entrypoint,
        Context(0, spec.clients, spec.seed, spec.task.parameters, None),
    )
    if entrypoint.startswith(ANALYSES) and (wrong := check_entrypoint(entrypoint, context=context)):
        yield "task", wrong.describe(within="task")
    elif spec.strategy is not None and (wrong := check_strategy(spec.step_order, project, None)):
        yield "strategy", wrong.describe(within="strategy")


def _pin_start(source: Path, sha256: str | None, run_dir: Path) -> dict[str, str]:
    """Check and copy the start file, and return the fields of ``spec.task`` that name the copy."""
    try:
        opened = open_initial(source, run_dir / SPOOL, sha256).file
    except StartupError as error:
        raise ProjectError(str(error)) from None
    assert isinstance(opened, SpoolFile)
    os.close(opened.descriptor)
    copy_atomically(source, run_dir / _START)
    return {"initialWeights": _START, "initialWeightsSha256": sha256 or hash_file(run_dir / _START)}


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
