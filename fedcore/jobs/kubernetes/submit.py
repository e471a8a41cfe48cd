"""Run a project's folder on a cluster without building an image.

The folder's archive is stored in immutable ConfigMaps, which the job owns. The job names them and
the archive's digest in ``spec.project``.
"""

from __future__ import annotations

import base64
import copy
import io
import json
import shlex
import tarfile
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import yaml

from fedcore._util.installation import is_own_code
from fedcore.jobs.errors import UNREACHABLE, USAGE, JobError
from fedcore.jobs.interface import RunRequest
from fedcore.jobs.kubernetes.api_refusals import (
    is_creation_denied,
    is_invalid,
    is_name_taken,
    is_namespace_missing,
    without_stdin,
)
from fedcore.jobs.kubernetes.series import generate_name
from fedcore.jobs.preparation import announce, list_study_sites, prepare_project, refusing_project
from fedcore.spec import ProjectSpec
from fedcore.spec.field_types import MAX_JOB_NAME_LENGTH
from fedcore.spec.loading import Draft, InvalidJobError, apply, check_draft, dump_yaml, parse_job
from fedcore.spec.pod_checks import describe_uncovered_workers, describe_unused_pod_settings
from fedcore.spec.times import parse_time
from fedcore.tasks.project_lookup import has_entrypoint

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from fedcore.jobs.interface import Messenger, PreparedProject
    from fedcore.jobs.kubernetes.kubectl import Kubectl
    from fedcore.jobs.kubernetes.watcher import JobSource

PART_BYTES = 180 * 2**10
"""Bytes of the archive in one ConfigMap. ``kubectl apply`` copies an object to an annotation, in
base64, and that may have 256 KiB."""
_ACCEPT_SECONDS = 30.0
_COLLECT_SECONDS = 10.0
"""Time for Kubernetes to delete the ConfigMaps of an earlier job."""
_POLL_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class Submission:
    """The objects that run a project."""

    job: dict[str, Any]
    config_maps: tuple[dict[str, Any], ...] = ()

    def to_yaml(self) -> str:
        """Return the objects for ``kubectl apply``."""
        return "---\n".join(map(dump_yaml, (*self.config_maps, self.job)))


def prepare(
    request: RunRequest,
    find_sites: Callable[[str | None], Sequence[str]] | None,
    messenger: Messenger,
    find_job_names: Callable[[str | None], Sequence[str]] = lambda _: (),
) -> Submission:
    """Return the objects for a folder with a job.yaml, or for a job file and its folder.

    ``find_sites`` returns the admitted sites of a namespace, and is called only for a study.
    Without it, the sites that the request or the study names are taken to be admitted.
    ``find_job_names`` returns the names that are taken there.

    Raises
    ------
    JobError
        The job is invalid, or the project cannot be shipped.
    """
    _check_assignments(request.assignments)
    project = prepare_project(
        request, lambda draft: _find_members(draft, request, find_sites), for_cluster=True
    )
    metadata = project.draft.data["metadata"]
    if project.draft.name_prefix is not None:
        metadata["name"] = generate_name(project.draft.name_prefix)
    elif request.may_rename:
        metadata["name"] = _free_name(metadata["name"], find_job_names(metadata.get("namespace")))
    submission = _attach_files(project, messenger)
    if uncovered := describe_uncovered_workers(project.spec):
        messenger.say(f"warning: {uncovered}")
    if unused := describe_unused_pod_settings(project.spec):
        messenger.say(f"warning: {unused}")
    documents = yaml.compose_all(project.file.read_bytes(), yaml.SafeLoader)
    if sum(isinstance(node, yaml.MappingNode) for node in documents) > 1:
        messenger.say(
            f"note: only the FederatedJob of {project.file} is submitted; apply its other objects "
            "with kubectl"
        )
    return submission


def _free_name(name: str, taken: Sequence[str]) -> str:
    """Return the first of ``name``, ``name-2``, ``name-3`` and so on that is not taken."""
    candidate = name
    number = 1
    while candidate in taken:
        number += 1
        suffix = f"-{number}"
        candidate = name[: MAX_JOB_NAME_LENGTH - len(suffix)] + suffix
    return candidate


def prepare_change(
    job: dict[str, Any],
    folder: Path | None,
    assignments: Sequence[tuple[str, str]],
    source: JobSource,
    *,
    upload_data: bool = False,
) -> Submission:
    """Return a stored job with changed fields, and with the files of a folder if there is one.

    Raises
    ------
    JobError
        The changed job is invalid, or the project cannot be shipped.
    """
    _check_assignments(assignments)
    for field, _ in assignments:
        if not field.startswith("spec."):
            raise JobError(
                f"{field}: only fields below spec can be changed; for labels, use kubectl label"
            )
    draft = stored_draft(job)
    apply(draft, assignments)
    try:
        check_draft(draft)
    except InvalidJobError as error:
        raise JobError(f"{draft.source} was not changed", problems=error.problems) from None
    if folder is None:
        return Submission(draft.data)

    request = RunRequest(folder, upload_data=upload_data)
    project = prepare_project(request, lambda _: None, for_cluster=True, draft=draft)
    _check_keeps_code(job, project, source)
    submitted_at = parse_time(job["metadata"]["creationTimestamp"])
    if project.file.exists() and project.file.stat().st_mtime > submitted_at.timestamp():
        source.messenger.say(
            f"note: {project.file} has changed, but is not read again; pass changes to resume"
        )
    return _attach_files(project, source.messenger)


def _check_keeps_code(job: dict[str, Any], project: PreparedProject, source: JobSource) -> None:
    """Raise `JobError` if new files lack an entrypoint that the job's present files have."""
    assert project.archive is not None
    entrypoints = {"task": project.spec.task.worker_entrypoint}
    if project.spec.strategy is not None:
        entrypoints["strategy"] = project.spec.strategy.entrypoint
    for field, entrypoint in entrypoints.items():
        if is_own_code(entrypoint) or has_entrypoint(project.archive.names, entrypoint):
            continue
        # Code that was never shipped is in the image.
        if has_entrypoint(_read_shipped_names(job, source.kubectl), entrypoint):
            raise JobError(
                f"the new files lack {entrypoint}, so job {source.name} was not changed; name the "
                f"folder that has it, or in Python, call run.resume({field}=...)"
            )


def _read_shipped_names(job: dict[str, Any], kubectl: Kubectl) -> list[str]:
    """Return the relative paths of the files that a stored job runs."""
    if "project" not in job["spec"]:
        return []
    data = b""
    for name in job["spec"]["project"]["configMaps"]:
        output = kubectl.run("get", f"configmap/{name}", "--output=json")
        data += base64.b64decode(json.loads(output)["binaryData"][ProjectSpec.KEY])
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        return archive.getnames()


def stored_draft(job: dict[str, Any]) -> Draft:
    """Return a copy of a stored job without its status, as if it had been read from a file."""
    data = {key: job[key] for key in ("apiVersion", "kind", "metadata", "spec")}
    return Draft(f"job {job['metadata']['name']}", copy.deepcopy(data))


def _check_assignments(assignments: Sequence[tuple[str, str]]) -> None:
    if any(field.split(".")[:2] == ["spec", "project"] for field, _ in assignments):
        raise JobError(
            "you cannot change spec.project, which comes from the folder and its requirements"
        )


def _find_members(
    draft: Draft, request: RunRequest, find_sites: Callable[[str | None], Sequence[str]] | None
) -> Sequence[str] | None:
    """Return the sites among which a job may choose, or None if it trains in pods."""
    match draft.data:
        case {"spec": {"workers": {"sites": [_, *_]}}}:  # the job has chosen its sites already
            return ()
        case {"metadata": dict(metadata), "spec": dict(spec)}:
            namespace = metadata.get("namespace")
            study = spec.get("study")
        case _:  # the job is malformed, which its validation reports
            return None
    # Pods need a codebook too, so that alone asks for no sites.
    is_study = isinstance(study, dict) and study.keys() != {"codebook"}
    needs_sites = is_study or request.sites or request.validation_sites
    if not needs_sites:
        return None
    if find_sites is None:
        sites = request.sites or list_study_sites(draft)
        if not sites:
            raise JobError(
                "--dry-run does not ask the cluster for its sites; name them with --sites"
            )
        return [*sites, *request.validation_sites]
    members = find_sites(namespace)
    if not members:
        raise JobError(
            "the namespace has no admitted sites; choose another one, run `kubectl fedjob "
            "invite`, or remove spec.study to train in pods"
        )
    return members


def _attach_files(project: PreparedProject, messenger: Messenger) -> Submission:
    """Split a project's archive into ConfigMaps, name them in its job, and say what is shipped."""
    archive = project.archive
    assert archive is not None
    job = project.draft.data
    config_maps = []
    for position, start in enumerate(range(0, len(archive.data), PART_BYTES)):
        metadata = {"name": f"{job['metadata']['name']}-project-{archive.sha256[:12]}-{position}"}
        # They have the job's labels, because policies may require some.
        for key in ("namespace", "labels"):
            if key in job["metadata"]:
                metadata[key] = job["metadata"][key]
        part = archive.data[start : start + PART_BYTES]
        config_maps.append(_config_map(metadata, part))

    shipped: dict[str, Any] = {
        "configMaps": [config_map["metadata"]["name"] for config_map in config_maps],
        "sha256": archive.sha256,
    }
    if project.for_sites:
        shipped["forSites"] = True
    if project.requirements:
        shipped["requirements"] = project.requirements
    job["spec"]["project"] = shipped
    with refusing_project(project.file):
        parse_job(job, str(project.file))
    announce(project, messenger)
    return Submission(job, tuple(config_maps))


def _config_map(metadata: dict[str, Any], content: bytes) -> dict[str, Any]:
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": metadata,
        "immutable": True,
        "binaryData": {ProjectSpec.KEY: base64.b64encode(content).decode()},
    }


def submit(source: JobSource, submission: Submission) -> None:
    """Create the job and its ConfigMaps, and wait until the operator accepts it.

    A job that is refused is deleted again.

    Raises
    ------
    JobError
        The job exists, access is denied, or the API server or the operator refuses the job.
    """
    kubectl = source.kubectl
    name = source.name
    # A job must not start for a user who cannot give it its files.
    create(kubectl, submission.config_maps[0], dry_run=True)
    job = create(kubectl, submission.job)
    if job is None:
        words = ["kubectl", "delete", "federatedjob", name, *source.location_options()]
        raise JobError(
            f"job {name} already exists in namespace {kubectl.namespace}; continue it with "
            f"`{source.command('resume', '--project', 'FOLDER')}`, delete it with "
            f"`{shlex.join(words)}`, or give the new job another metadata.name (on the command "
            "line, `--set metadata.name=NAME`)"
        )
    try:
        _create_config_maps(kubectl, submission.config_maps, job)
    except (JobError, KeyboardInterrupt, SystemExit):  # its pods would wait for the ConfigMaps
        kubectl.delete_job(name)
        raise

    snapshot = source.wait_until(lambda job: job.condition("Accepted") is not None, _ACCEPT_SECONDS)
    if snapshot is None:
        source.messenger.say(
            f"note: the operator has not processed the job yet; `{source.command('why')}` has "
            "details"
        )
    else:
        accepted = snapshot.condition("Accepted")
        assert accepted is not None
        if accepted.status != "True" and snapshot.status.start_time is None:
            kubectl.delete_job(name)
            raise JobError(
                f"the operator does not accept job {name}, so it was deleted: {accepted.message}"
            )
    source.messenger.say(f"created job {name} in namespace {kubectl.namespace}")


def create(
    kubectl: Kubectl, manifest: dict[str, Any], *, dry_run: bool = False
) -> dict[str, Any] | None:
    """Create an object and return it, or None if its name is taken."""
    try:
        output = kubectl.create(manifest, dry_run=dry_run)
    except JobError as error:
        text = without_stdin(str(error))
        if is_name_taken(text):
            return None
        if is_namespace_missing(text):
            raise JobError(
                f"there is no namespace {kubectl.namespace}; choose another one, or run "
                f"`kubectl create namespace {kubectl.namespace}`",
                error.exit_code,
            ) from None
        if is_creation_denied(text):
            raise JobError(
                f"access denied: {text}; you need permission to `create` federatedjobs and "
                "configmaps",
                UNREACHABLE,
            ) from None
        exit_code = USAGE if is_invalid(text) else error.exit_code
        raise JobError(f"cannot create the {manifest['kind']}: {text}", exit_code) from None
    return dict(json.loads(output))


def owned_by(job: dict[str, Any], manifest: dict[str, Any]) -> dict[str, Any]:
    """Return a manifest whose object is deleted with a job."""
    owner = {
        "apiVersion": job["apiVersion"],
        "kind": job["kind"],
        "name": job["metadata"]["name"],
        "uid": job["metadata"]["uid"],
    }
    return {**manifest, "metadata": {**manifest["metadata"], "ownerReferences": [owner]}}


def _create_config_maps(
    kubectl: Kubectl, config_maps: Sequence[dict[str, Any]], job: dict[str, Any]
) -> None:
    deadline = time.monotonic() + _COLLECT_SECONDS
    for config_map in config_maps:
        # One with this name belongs to a deleted job, and is about to be deleted too.
        while create(kubectl, owned_by(job, config_map)) is None:
            if time.monotonic() > deadline:
                raise JobError(
                    f"ConfigMap {config_map['metadata']['name']} is left over from an earlier job; "
                    "delete it, or give the job another metadata.name"
                )
            time.sleep(_POLL_SECONDS)
