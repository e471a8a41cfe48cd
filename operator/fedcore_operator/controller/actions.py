"""What has to be created, changed or deleted so that a job has the children that it should have.

Every action is idempotent, and a reconcile can be interrupted between any two of them.
`fedcore_operator.runtime.executor` carries them out.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import islice
from typing import TYPE_CHECKING, TypeAlias

from fedcore_operator.api import names
from fedcore_operator.api.conditions import is_finished
from fedcore_operator.controller.admission import pod_refusal
from fedcore_operator.controller.bad_nodes import avoid_bad_nodes
from fedcore_operator.controller.children import desired_children
from fedcore_operator.controller.cleanup import is_due_for_cleanup
from fedcore_operator.controller.delivery import delivery_pod, is_volume_in_use
from fedcore_operator.controller.exit_causes import has_ended
from fedcore_operator.controller.kueue.quota import plan_workloads
from fedcore_operator.controller.restarts import CREATE_RETRY, worker_entries
from fedcore_operator.controller.start_model import current_reader, waiting_coordinator
from fedcore_operator.controller.suspend import is_active, is_from_earlier_start
from fedcore_operator.resources.checkpoint_volume import checkpoint_claim
from fedcore_operator.resources.metadata import is_up_to_date, kind_and_name
from fedcore_operator.resources.pod_group import add_gang_scheduler
from fedcore_operator.resources.pods import coordinator_pod, resolve_images, worker_pod
from fedcore_operator.resources.reader_pod import reader_pod
from fedcore_operator.resources.worker_state import state_claim
from fedcore_operator.resources.workload import add_admission

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore.spec.retained_claim import ClaimState
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.controller.children import Children, DesiredPod
    from fedcore_operator.controller.observation import JobPod, Observation
    from fedcore_operator.resources.metadata import Manifest


MAX_NEW_PODS = 64
"""Pods created in one reconcile. Their watch events cause the next one, which creates more: a job
with a thousand workers must not hold up small ones."""


@dataclass(frozen=True, slots=True)
class Apply:
    """Create an object other than a coordinator or a worker, or correct it."""

    manifest: Manifest
    corrects: bool = True
    """False for a reader, and for a Workload, whose spec Kueue may change."""


@dataclass(frozen=True, slots=True)
class UpdateStatus:
    """Replace the status of a Workload, unless that has changed since it was read."""

    manifest: Manifest


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete an object and, through garbage collection, everything that it owns."""

    kind: str
    name: str
    uid: str


@dataclass(frozen=True, slots=True)
class UpdateJobInput:
    """Change the job input of the coordinator's pod."""

    pod: JobPod
    text: str


@dataclass(frozen=True, slots=True)
class CreatePod:
    """Create the claim that a pod mounts, the pod, and its Secret.

    If the API server refuses any of them, the next observation has a `CreateFailure`.
    """

    index: int | None
    attempt: int
    manifest: Manifest
    claim: Manifest | None
    """For the checkpoint volume or the worker's state. It may exist already."""
    tls: bool
    """Whether the pod needs certificates."""


@dataclass(frozen=True, slots=True)
class CreateSecret:
    """Create the Secret of a pod that exists, unless it has one."""

    pod: JobPod


@dataclass(frozen=True, slots=True)
class RetainVolume:
    """Let the volume of a checkpoint claim outlive that claim, unless that was done before."""

    claim: ClaimState


Action: TypeAlias = (
    Apply | UpdateStatus | Delete | UpdateJobInput | CreatePod | CreateSecret | RetainVolume
)


def plan_retention(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings
) -> tuple[RetainVolume, ...]:
    """Return the action that keeps the model if its claim or its namespace is deleted."""
    claim = job.claim
    if not settings.retain_volumes or claim is None:
        return ()
    # A user's own claim is not ours to change, and `whenDeleted: Delete` is there to free storage.
    if claim.outlives != job.uid:
        return ()
    is_used = claim.volume == status.checkpoint_volume
    if not is_used or claim.volume == observed.checked_volume:
        return ()
    return (RetainVolume(claim),)


def plan_actions(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> tuple[Action, ...]:
    """Return the actions that give a job its children, in the order in which to carry them out."""
    # A job that has never started has no children, except those that `helm test` gives it.
    if status.start_time is None:
        return ()
    children = desired_children(status, job, observed, settings, now)
    # The operator's settings may have changed since the spec was accepted. Pods keep running then,
    # but no new ones are created.
    is_forbidden = pod_refusal(job, settings) is not None

    # Deletions come first, because they free quota, and so that no refused object keeps a
    # suspended job from stopping. Pods come after the objects that they need.
    actions: list[Action] = [
        Delete("Pod", pod.name, pod.uid)
        for pod in _surplus_pods(status, job, observed, now)
        if pod.deletion_deadline is None
    ]
    actions += _delete_readers(status, job, observed, now)
    actions += _update_job_input(status, children, observed)
    actions += _correct_workloads(status, job, observed, settings, now)
    actions += _correct_objects(children, observed, now, keep_policies=is_forbidden)
    actions += islice(_missing_secrets(job, observed, actions, now), MAX_NEW_PODS)
    if not is_forbidden:
        for pod in islice(_missing_pods(status, job, children, observed, now), MAX_NEW_PODS):
            actions.append(_create_pod(status, job, pod, children.job_input, settings))
        actions += _missing_reader(status, job, observed, now)
    return tuple(actions)


def _delete_readers(
    status: Status, job: Job, observed: Observation, now: datetime
) -> Iterator[Delete]:
    """Yield the deletion of readers that no coordinator waits for, since they hold a claim."""
    needed = None
    if waiting_coordinator(status, observed) is not None:
        needed = current_reader(status, job, observed)
    for reader in observed.readers:
        # One that has failed is created again, but not at once.
        is_due_again = reader.has_failed and now >= reader.created_at + CREATE_RETRY
        if (reader != needed or is_due_again) and not reader.deleting:
            yield Delete("Pod", reader.name, reader.uid)


def _missing_reader(
    status: Status, job: Job, observed: Observation, now: datetime
) -> Iterator[Apply]:
    """Yield the creation of the pod that sends a waiting coordinator the model to start from."""
    coordinator = waiting_coordinator(status, observed)
    if coordinator is None or current_reader(status, job, observed) is not None:
        return
    if not _was_object_just_refused(observed, now):
        manifest = reader_pod(job, status, coordinator.ip, coordinator.certificates)
        yield Apply(manifest, corrects=False)


def _surplus_pods(
    status: Status, job: Job, observed: Observation, now: datetime
) -> Iterator[JobPod]:
    """Yield the pods that should not exist."""
    entries = worker_entries(status)
    for index, pods in observed.pods.by_index.items():
        if index is None:
            current_attempt = status.coordinator.attempt
        elif index in entries:
            current_attempt = entries[index].attempt
        else:
            current_attempt = status.attempt_base
        # The log of a process's last terminated pod is kept until the next one ends.
        ended_before = [pod for pod in pods if pod.terminated and pod.attempt < current_attempt]

        for pod in pods:
            if pod.has_old_authority and not pod.terminated:
                # It cannot talk to pods that have the keys of the current authority.
                is_surplus = True
            elif is_finished(status):
                is_surplus = is_due_for_cleanup(status, job, pod, now)
            elif not is_active(status, job):
                # A suspended job keeps only terminated pods, for their logs.
                is_surplus = not pod.terminated
            else:
                is_surplus = pod.attempt < current_attempt and pod not in ended_before[-1:]
            if is_surplus:
                yield pod


def _update_job_input(
    status: Status, children: Children, observed: Observation
) -> Iterator[UpdateJobInput]:
    pod = observed.pods.get(None, status.coordinator.attempt)
    if pod is None or pod.exit is not None or not pod.is_live:
        return
    if children.job_input and children.job_input != pod.job_input:
        yield UpdateJobInput(pod, children.job_input)


def _correct_workloads(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> Iterator[Action]:
    changes = plan_workloads(status, job, observed, settings, now)
    for live in changes.surplus:
        yield Delete(live["kind"], live["metadata"]["name"], live["metadata"]["uid"])
    if changes.with_new_status is not None:
        yield UpdateStatus(changes.with_new_status)
    if changes.missing is not None and not _was_object_just_refused(observed, now):
        yield Apply(changes.missing, corrects=False)


def _was_object_just_refused(observed: Observation, now: datetime) -> bool:
    """Return whether an object that all pods need was refused within `CREATE_RETRY`."""
    return any(
        failure.attempt is None and now < failure.at + CREATE_RETRY
        for failure in observed.create_failures
    )


def _correct_objects(
    children: Children, observed: Observation, now: datetime, *, keep_policies: bool
) -> Iterator[Apply | Delete]:
    """Yield the actions for all children but pods and Workloads.

    With ``keep_policies``, network policies are left as they are: those of a forbidden job cannot
    be derived from its profile, and its pods must not lose them.
    """
    desired = {kind_and_name(manifest): manifest for manifest in children.objects}
    existing = {
        kind_and_name(live): live for live in observed.objects if live["kind"] != "Workload"
    }

    def is_managed(manifest: Manifest) -> bool:
        return not (keep_policies and manifest["kind"] == "NetworkPolicy")

    for key, live in existing.items():
        metadata = live["metadata"]
        if key not in desired and is_managed(live) and "deletionTimestamp" not in metadata:
            yield Delete(live["kind"], metadata["name"], metadata["uid"])

    # If one of these objects has just been refused, all of them wait, and so do the pods.
    if _was_object_just_refused(observed, now):
        return
    for key, manifest in desired.items():
        is_correct = key in existing and is_up_to_date(existing[key], manifest)
        if not is_correct and is_managed(manifest):
            yield Apply(manifest)


def _missing_secrets(
    job: Job, observed: Observation, planned: list[Action], now: datetime
) -> Iterator[CreateSecret]:
    """Yield the creation of a Secret for each pod that may be waiting for one.

    The operator may have stopped between creating a pod and its Secret, and cannot read Secrets to
    find out.
    """
    deleted_uids = {action.uid for action in planned if isinstance(action, Delete)}
    for pod in observed.pods.all:
        has_mounted = pod.running_since is not None or pod.exit is not None
        if has_mounted or not pod.is_live or pod.uid in deleted_uids:
            continue
        # The kubelet's warning names a Secret that it cannot find.
        secret = names.secret_name(job, pod.index, pod.attempt)
        is_reported_missing = pod.pending is not None and secret in pod.pending.message
        may_be_missing = is_reported_missing or pod.uid not in observed.pods_with_secret
        if may_be_missing and not _was_just_refused(pod, observed, now):
            yield CreateSecret(pod)


def _missing_pods(
    status: Status, job: Job, children: Children, observed: Observation, now: datetime
) -> Iterator[DesiredPod]:
    """Yield the pods that should exist, do not, and may be created now."""
    # Pods from before a suspension or an end may have another spec, and pods of another authority
    # have other keys. New pods must not meet them.
    for pod in observed.pods.all:
        is_outdated = is_from_earlier_start(pod, status) or pod.has_old_authority
        if is_outdated and not has_ended(pod, now):
            return

    for desired in children.pods:
        if observed.pods.get(desired.index, desired.attempt) is not None:
            continue
        if desired.index is None and is_volume_in_use(job, observed):
            continue
        is_backing_off = desired.not_before is not None and now < desired.not_before
        if not is_backing_off and not _was_just_refused(desired, observed, now):
            yield desired


def _create_pod(
    status: Status, job: Job, pod: DesiredPod, input_json: str, settings: OperatorSettings
) -> CreatePod:
    images = resolve_images(job, settings)
    job = replace(job, status=status)  # the names of the claims are in the new status
    if pod.index is not None:
        manifest = worker_pod(job, settings, images, pod.index, pod.attempt)
        manifest = add_gang_scheduler(manifest, job, status, pod.index)
        manifest = add_admission(manifest, status, pod.index)
        claim = state_claim(job, pod.index)
    else:
        manifest = coordinator_pod(job, settings, images, pod.attempt, input_json)
        manifest = add_admission(manifest, status, None)
        claim = checkpoint_claim(job, settings, manifest)
    is_replacement = pod.index is None or pod.attempt > status.attempt_base
    manifest = avoid_bad_nodes(manifest, status, is_replacement=is_replacement)
    if is_finished(status):
        manifest = delivery_pod(manifest)
    return CreatePod(pod.index, pod.attempt, manifest, claim, job.spec.security.tls)


def _was_just_refused(pod: DesiredPod | JobPod, observed: Observation, now: datetime) -> bool:
    """Return whether a pod, or an object that it needs, was refused within `CREATE_RETRY`."""
    return any(
        failure.holds_up(pod.index, pod.attempt) and now < failure.at + CREATE_RETRY
        for failure in observed.create_failures
    )
