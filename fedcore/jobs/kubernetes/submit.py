"""``kubectl fedjob submit``: run a project's folder on a cluster without building an image.

The folder's archive is stored in immutable ConfigMaps, and the job names them and the archive's
digest in ``spec.project``. With ``--continue``, a job that has ended gets the new spec and further
ConfigMaps.
"""

from __future__ import annotations

import base64
import json
import secrets
import sys
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import yaml

from fedcore.jobs.errors import JobError
from fedcore.jobs.interface import Messenger, RunRequest
from fedcore.jobs.kubernetes.api_refusals import (
    is_creation_denied,
    is_immutable,
    is_invalid,
    is_name_taken,
    is_quota_exceeded,
    with_job_name,
    without_stdin,
)
from fedcore.jobs.kubernetes.errors import UNREACHABLE, USAGE, CommandError
from fedcore.jobs.kubernetes.origin import ORIGIN_ANNOTATION, Origin
from fedcore.jobs.kubernetes.resume import next_resume_count, wait_until_continued
from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore.jobs.kubernetes.watcher import JobSource
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.jobs.preparation import announce, prepare_project, refusing_project
from fedcore.protocol.reasons import EndReason
from fedcore.spec import ProjectSpec
from fedcore.spec.loading import dump_yaml, parse_job

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from fedcore.jobs.kubernetes.api_client import Http
    from fedcore.jobs.kubernetes.kubectl import Kubectl
    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.shipping.archive import ProjectArchive
    from fedcore.spec.loading import Draft

PART_BYTES = 180 * 2**10
"""Bytes of the archive in one ConfigMap. ``kubectl apply`` copies an object to an annotation, in
base64, and that may have 256 KiB."""
_ACCEPT_SECONDS = 30.0
_COLLECT_SECONDS = 10.0
"""Time for Kubernetes to delete the ConfigMaps of an earlier job."""
_DELETE_SECONDS = 300.0
_POLL_SECONDS = 0.5
_TRIAL_PREFIX_CHARS = 32
"""How much of a job's name is kept in that of its trial, which must not be longer than any job's
may be."""


@dataclass(frozen=True, slots=True)
class SubmitOptions:
    """The options of ``kubectl fedjob submit`` that change the job."""

    name: str | None = None
    namespace: str | None = None
    image: str | None = None
    assignments: tuple[tuple[str, str], ...] = ()
    """Path and value of each ``--set``. The other options take precedence."""
    sites: tuple[str, ...] = ()
    validation_sites: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Submission:
    """The objects that run a project."""

    job: dict[str, Any]
    config_maps: tuple[dict[str, Any], ...]
    origin: Origin

    @property
    def name(self) -> str:
        """Name of the job."""
        return str(self.job["metadata"]["name"])

    @property
    def namespace(self) -> str | None:
        """Namespace from the command line or the job file."""
        return None if (name := self.job["metadata"].get("namespace")) is None else str(name)

    @property
    def keeps_model(self) -> bool:
        """Whether the model outlives the coordinator's pod."""
        return not self.job["spec"].get("coordinator", {}).get("checkpoint", {}).get("ephemeral")

    @property
    def annotations(self) -> dict[str, str]:
        """Annotations of the job file, and the origin."""
        return {
            **(self.job["metadata"].get("annotations") or {}),
            ORIGIN_ANNOTATION: self.origin.model_dump_json(exclude_defaults=True),
        }

    def to_yaml(self) -> str:
        """Return the objects for ``kubectl apply``.

        They lack the origin, which depends on the machine.
        """
        return "---\n".join(map(dump_yaml, (*self.config_maps, self.job)))


def prepare(
    path: Path,
    options: SubmitOptions,
    find_sites: Callable[[str | None], Sequence[str]] | None = None,
    messenger: Messenger = TerminalMessenger(),  # noqa: B008 - it is immutable
) -> Submission:
    """Return the objects for a folder with a job.yaml, or for a job file and its folder.

    ``find_sites`` returns the admitted sites of a namespace, and is called only for a study.
    Without it, those in ``options`` count as admitted.

    Raises
    ------
    JobError
        The job is invalid, or the project cannot be shipped.
    """
    if any(field.split(".")[:2] == ["spec", "project"] for field, _ in options.assignments):
        raise JobError(
            "--set cannot change spec.project, which comes from the folder and its requirements"
        )
    shortcuts = {
        "metadata.name": options.name,
        "metadata.namespace": options.namespace,
        "spec.workers.image": options.image,
    }
    assignments = list(options.assignments)
    assignments += [(field, value) for field, value in shortcuts.items() if value is not None]
    request = RunRequest(path, tuple(assignments), options.sites, options.validation_sites)
    project = prepare_project(
        request, lambda draft: _find_members(draft, request, find_sites), for_cluster=True
    )
    assert project.archive is not None

    job = project.draft.data
    config_maps = _config_maps(job["metadata"], project.archive)
    shipped = job["spec"]["project"] = {
        "configMaps": [config_map["metadata"]["name"] for config_map in config_maps],
        "sha256": project.archive.sha256,
    }
    if project.for_sites:
        shipped["forSites"] = True
    if project.requirements:
        shipped["requirements"] = project.requirements
    with refusing_project(project.file):
        parse_job(job, str(project.file))

    announce(project, messenger)
    documents = yaml.compose_all(project.file.read_bytes(), yaml.SafeLoader)
    if sum(isinstance(node, yaml.MappingNode) for node in documents) > 1:
        messenger.say(
            f"note: only the FederatedJob of {project.file} is submitted; apply its other objects "
            "with kubectl"
        )
    names = [site.name for site in project.spec.workers.sites]
    origin = Origin(
        path=str(path.resolve()),
        image=options.image,
        assignments=options.assignments,
        validation_sites=options.validation_sites,
    )
    # Sites that the job file lists cannot be named again.
    if ("spec", "workers", "sites") not in project.draft.locations:
        trainers = tuple(name for name in names if name not in options.validation_sites)
        origin = origin.model_copy(update={"sites": trainers})
    return Submission(job, config_maps, origin)


def _find_members(
    draft: Draft, request: RunRequest, find_sites: Callable[[str | None], Sequence[str]] | None
) -> Sequence[str] | None:
    """Return the sites among which a job may choose, or None if it trains in pods."""
    named = [*request.sites, *request.validation_sites]
    match draft.data:
        case {"spec": {"workers": {"sites": [_, *_]}}}:  # it has chosen already
            return ()
        case {"metadata": dict(metadata), "spec": dict(spec)} if (
            named or spec.get("study") is not None
        ):
            namespace = metadata.get("namespace")
        case _:
            return None
    if find_sites is None:
        if not request.sites:
            raise JobError(
                "--dry-run does not ask the cluster for its sites; name them with --sites"
            )
        return named
    members = find_sites(namespace)
    if not members:
        raise JobError(
            "the namespace has no admitted sites; choose another one with -n, run `kubectl fedjob "
            "invite`, or remove spec.study to train in pods"
        )
    return members


def _config_maps(job: dict[str, Any], archive: ProjectArchive) -> tuple[dict[str, Any], ...]:
    """Return the ConfigMaps of an archive, given the job's metadata.

    They have its labels, because policies may require some.
    """
    shared = {key: job[key] for key in ("namespace", "labels") if key in job}
    return tuple(
        {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {
                "name": f"{job['name']}-project-{archive.sha256[:12]}-{position}",
                **shared,
            },
            "immutable": True,
            "binaryData": {
                ProjectSpec.KEY: base64.b64encode(archive.data[start : start + PART_BYTES]).decode()
            },
        }
        for position, start in enumerate(range(0, len(archive.data), PART_BYTES))
    )


def submit(http: Http, kubectl: Kubectl, submission: Submission, *, replace: bool) -> None:
    """Create the job and the ConfigMaps that it owns, and wait until the operator accepts it.

    A job that is refused is deleted again.

    Raises
    ------
    CommandError
        The job exists and cannot be replaced, access is denied, or the API server or the operator
        refuses the job.
    """
    name, source = submission.name, JobSource(http, kubectl.namespace, submission.name)
    earlier = source.find()
    if earlier is not None and not replace:
        advice = (
            "continue it with these files (--continue), delete it and start over (--replace), or "
            "choose another name (--name)"
        )
        raise CommandError(
            f"job {name} already exists in namespace {kubectl.namespace}; {advice}", USAGE
        )
    job = {
        **submission.job,
        "metadata": {**submission.job["metadata"], "annotations": submission.annotations},
    }
    for manifest in (job, submission.config_maps[0]):  # before anything is deleted
        _create(kubectl, manifest, "--dry-run=server")
    if earlier is not None:
        check_replaceable(take_snapshot(earlier), job["spec"])
        _check_accepted(http, kubectl, job, earlier)
        _say(f"deleting the earlier job {name}")
        _delete(kubectl, name)
    created = _create(kubectl, job)
    if created is None:
        raise CommandError(
            f"job {name} has just been created by someone else; choose another name with --name",
            USAGE,
        )
    try:
        _create_owned(kubectl, submission.config_maps, created)
    except (CommandError, KeyboardInterrupt, SystemExit):  # its pods would wait for the ConfigMaps
        _delete(kubectl, name)
        raise
    snapshot = _await_decision(source)
    if (accepted := snapshot.condition("Accepted")) is None:
        _say(
            f"note: the operator has not processed the job yet; `kubectl fedjob why {name} -n "
            f"{kubectl.namespace}` has details"
        )
    elif accepted.status != "True" and snapshot.status.start_time is None:
        _delete(kubectl, name)
        raise CommandError(
            f"the operator does not accept job {name}, so it was deleted: {accepted.message}", USAGE
        )
    _say(f"created job {name} in namespace {kubectl.namespace}")


def _check_accepted(
    http: Http, kubectl: Kubectl, job: dict[str, Any], earlier: dict[str, Any]
) -> None:
    """Raise `CommandError` unless the operator accepts a suspended copy of a job, which gets
    neither pods nor volumes.

    The earlier job owns the copy, so that it does not stay forever if this process is killed.
    """
    name = job["metadata"]["name"]
    trial = f"{name[:_TRIAL_PREFIX_CHARS]}-trial-{secrets.token_hex(3)}"
    _create(
        kubectl,
        _owned(
            {
                **job,
                "metadata": {**job["metadata"], "name": trial},
                "spec": {**job["spec"], "suspend": True},
            },
            earlier,
        ),
    )
    try:
        accepted = _await_decision(JobSource(http, kubectl.namespace, trial)).condition("Accepted")
    finally:
        _delete(kubectl, trial)
    kept = f"job {name} was not replaced"
    if accepted is None:
        raise CommandError(
            (
                f"{kept}, because the operator has not answered; check whether it is running, and "
                "try again"
            ),
            UNREACHABLE,
        )
    if accepted.status != "True":
        advice = (
            "\nIf the earlier job uses that quota, suspend or delete it first"
            if is_quota_exceeded(accepted.message)
            else ""
        )
        raise CommandError(
            (
                f"{kept}, because the operator does not accept the new one: "
                f"{with_job_name(accepted.message, trial, name)}{advice}"
            ),
            USAGE,
        )


def check_replaceable(earlier: Snapshot, spec: dict[str, Any]) -> None:
    """Raise `CommandError` if a new job would find the run of the job that it replaces, and so
    could not start over.
    """
    url = spec.get("coordinator", {}).get("checkpoint", {}).get("url") or ""
    has_run = earlier.status.progress is not None or earlier.status.result is not None
    if url and has_run and url.rstrip("/") == earlier.url.rstrip("/"):
        advice = (
            "choose another prefix with --set spec.coordinator.checkpoint.url=URL, or continue "
            "the run with --continue"
        )
        raise CommandError(
            (
                f"--replace cannot start over, because {url} has the run of job {earlier.name}; "
                f"{advice}"
            ),
            USAGE,
        )


def continue_job(http: Http, kubectl: Kubectl, submission: Submission) -> None:
    """Give a job that has ended the submission's files and spec, and wait until the operator
    continues it from its latest checkpoint.

    Raises
    ------
    CommandError
        The job does not exist or cannot continue, access is denied, or the API server or the
        operator refuses the change.
    """
    name, source = submission.name, JobSource(http, kubectl.namespace, submission.name)
    job = source.find()
    if job is None:
        raise CommandError(
            (
                f"there is no job {name} in namespace {kubectl.namespace} to continue; name it "
                "with --name and -n"
            ),
            USAGE,
        )
    metadata, labels = job["metadata"], submission.job["metadata"].get("labels") or {}
    patch = [
        *(
            {"op": "test", "path": f"/metadata/{field}", "value": metadata[field]}
            for field in ("uid", "generation")
        ),
        {"op": "add", "path": "/metadata/labels", "value": metadata.get("labels", {}) | labels},
        {
            "op": "add",
            "path": "/metadata/annotations",
            "value": metadata.get("annotations", {}) | submission.annotations,
        },
        {
            "op": "replace",
            "path": "/spec",
            "value": continued_spec(take_snapshot(job), submission.job["spec"]),
        },
    ]
    _patch(kubectl, name, patch, "--dry-run=server")
    # One that exists is from an earlier submission of the same files.
    for config_map in submission.config_maps:
        _create(kubectl, _owned(config_map, job))
    wait_until_continued(source, _patch(kubectl, name, patch)["metadata"]["generation"])


def continued_spec(job: Snapshot, spec: dict[str, Any]) -> dict[str, Any]:
    """Return a submitted spec with the changes that make a job continue.

    Raises
    ------
    CommandError
        The job has not ended, has no checkpoints, or has no rounds left.
    """
    if job.end is None:
        raise CommandError(
            (
                f"job {job.name} has not ended, so its files cannot change; wait for it to end, "
                "or use --replace"
            ),
            USAGE,
        )
    if not (job.claim or job.url):
        raise CommandError(
            (
                f"job {job.name} has no checkpoints to continue from, because it is ephemeral; "
                "use --replace"
            ),
            USAGE,
        )
    rounds = max(spec.get("rounds", 0), job.rounds)
    planned = job.rounds if job.status.progress is None else job.status.progress.total_rounds
    if job.end.reason == EndReason.COMPLETED and rounds <= planned:
        advice = (
            f"to train further, add --set spec.rounds=N with more than {planned}; to start over, "
            "use --replace"
        )
        raise CommandError(f"job {job.name} has succeeded; {advice}", USAGE)
    if rounds > spec.get("rounds", rounds):
        _say(f"note: job {job.name} keeps its {rounds} rounds, because they cannot be reduced")
    return {**spec, **({"rounds": rounds} if rounds else {}), "resumeCount": next_resume_count(job)}


def _patch(
    kubectl: Kubectl, name: str, patch: list[dict[str, Any]], *options: str
) -> dict[str, Any]:
    """Change a job with a JSON patch, and return it."""
    arguments = (
        f"federatedjobs.fedcore.dev/{name}",
        "--type=json",
        "--patch-file=/dev/stdin",
        "--output=json",
        *options,
    )
    try:
        return dict(json.loads(kubectl.run("patch", *arguments, stdin=json.dumps(patch))))
    except CommandError as error:
        if not is_immutable(str(error)):
            raise CommandError(
                f"cannot change job {name}: {error}",
                USAGE if is_invalid(str(error)) else error.exit_code,
            ) from None
        advice = (
            "Undo that change and repeat any --set of the first submission, or start over with "
            "--replace"
        )
        raise CommandError(
            f"job {name} cannot continue with this job file. {error}\n{advice}", USAGE
        ) from None


def _create(kubectl: Kubectl, manifest: dict[str, Any], *options: str) -> dict[str, Any] | None:
    """Create an object and return it, or None if its name is taken."""
    try:
        return dict(
            json.loads(
                kubectl.run(
                    "create", "--filename=-", "--output=json", *options, stdin=json.dumps(manifest)
                )
            )
        )
    except CommandError as error:
        text = without_stdin(str(error))
        if is_name_taken(text):
            return None
        if is_creation_denied(text):
            raise CommandError(
                (
                    f"access denied: {text}; submit needs permission to `create` federatedjobs "
                    "and configmaps"
                ),
                UNREACHABLE,
            ) from None
        raise CommandError(
            f"cannot create the {manifest['kind']}: {text}",
            USAGE if is_invalid(text) else error.exit_code,
        ) from None


def _create_owned(
    kubectl: Kubectl, config_maps: Sequence[dict[str, Any]], job: dict[str, Any]
) -> None:
    """Create ConfigMaps that are deleted with the job."""
    deadline = time.monotonic() + _COLLECT_SECONDS
    for config_map in config_maps:
        while _create(kubectl, _owned(config_map, job)) is None:
            if time.monotonic() > deadline:
                name = config_map["metadata"]["name"]
                raise CommandError(
                    (
                        f"ConfigMap {name} is left over from an earlier job; delete it, or choose "
                        "another name with --name"
                    ),
                    USAGE,
                )
            time.sleep(_POLL_SECONDS)


def _owned(manifest: dict[str, Any], job: dict[str, Any]) -> dict[str, Any]:
    owner = {
        "apiVersion": job["apiVersion"],
        "kind": job["kind"],
        "name": job["metadata"]["name"],
        "uid": job["metadata"]["uid"],
    }
    return {**manifest, "metadata": {**manifest["metadata"], "ownerReferences": [owner]}}


def _delete(kubectl: Kubectl, name: str) -> None:
    kubectl.run(
        "delete",
        f"federatedjobs.fedcore.dev/{name}",
        "--cascade=foreground",
        "--ignore-not-found",
        seconds=_DELETE_SECONDS,
    )


def _await_decision(source: JobSource) -> Snapshot:
    """Return a job as soon as it has the condition ``Accepted``, or without it if the operator does
    not answer.
    """
    deadline = time.monotonic() + _ACCEPT_SECONDS
    while (snapshot := source.read()).condition("Accepted") is None and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
    return snapshot


def _say(text: str) -> None:
    print(text, file=sys.stderr)
