"""What has to be created, changed or deleted in the cluster so that it matches the status.

Every action is idempotent, and a reconcile can be interrupted between any two of them.
`fedcore_operator.runtime.executor` carries them out.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

from fedcore_operator.api.conditions import is_queued
from fedcore_operator.controller.job_policy import forbidden_fields
from fedcore_operator.controller.restarts import (
    CREATE_RETRY,
    earliest_start,
    given_up_workers,
    worker_attempts,
)
from fedcore_operator.controller.suspend import is_active
from fedcore_operator.resources.checkpoint_volume import checkpoint_claim, has_checkpoint_volume
from fedcore_operator.resources.disruption_budget import worker_budget
from fedcore_operator.resources.job_input import job_input
from fedcore_operator.resources.network_policy import network_policies
from fedcore_operator.resources.pod_group import add_gang_scheduler, pod_group, with_retry
from fedcore_operator.resources.pods import coordinator_pod, resolve_images, worker_pod
from fedcore_operator.resources.secrets import TOKENS_PER_SECRET
from fedcore_operator.resources.service import service
from fedcore_operator.resources.worker_state import state_claim

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.controller.observation import JobPod, Observation
    from fedcore_operator.resources.metadata import Manifest


MAX_NEW_PODS = 64
"""Pods created in one reconcile. The next one creates more: a job with a thousand workers must not
hold up small ones."""


@dataclass(frozen=True, slots=True)
class CreateKeySecret:
    """Create the Secret with the key for the workers' tokens, unless it exists."""


@dataclass(frozen=True, slots=True)
class CreateJoinSecret:
    """Create the Secret that a block of workers needs to join, unless it exists."""

    block: int
    attempt: int


@dataclass(frozen=True, slots=True)
class CreateTlsKey:
    """Create the Secret with the coordinator's TLS key, unless it exists."""

    attempt: int


@dataclass(frozen=True, slots=True)
class Apply:
    """Create an object, or update it if it differs from the manifest."""

    manifest: Manifest
    again: bool = True
    """Create the object again if somebody has deleted it."""


@dataclass(frozen=True, slots=True)
class UpdateJobInput:
    """Change the job input of the coordinator's pod."""

    pod: str
    uid: str
    text: str


@dataclass(frozen=True, slots=True)
class DeletePod:
    """Delete a pod with its own grace period."""

    pod: str
    uid: str


@dataclass(frozen=True, slots=True)
class CreatePod:
    """Create the pod of an attempt, and before it the claim that it mounts.

    If the API server refuses either, the next observation has a `CreateFailure`.
    """

    index: int | None
    attempt: int
    manifest: Manifest
    claim: Manifest | None
    """For the checkpoint volume or the worker's state. It may exist already."""


@dataclass(frozen=True, slots=True)
class DeleteJob:
    """Delete the FederatedJob and, through garbage collection, everything that it owns."""

    uid: str


Action: TypeAlias = (
    CreateKeySecret
    | CreateJoinSecret
    | CreateTlsKey
    | Apply
    | UpdateJobInput
    | DeletePod
    | CreatePod
    | DeleteJob
)


def plan_actions(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> tuple[Action, ...]:
    """Return the actions for a job that has not ended, in order: what pods mount comes before them,
    and deletions before creations.
    """
    if not is_active(status, job):
        return tuple(
            _delete(pod)
            for pod in observed.pods.all
            if not pod.terminated and pod.deletion_deadline is None
        )
    input_json = job_input(
        job,
        (entry.index for entry in given_up_workers(status, job)),
        status.ending,
        status.worker_indexes,
    )
    # A job may have become forbidden since it started. Its pods keep running then, but no new ones
    # are created.
    new_pods = (
        ()
        if forbidden_fields(job, settings)
        else (
            *_create_coordinator(status, job, observed, settings, input_json, now),
            *_create_workers(status, job, observed, settings, now),
        )
    )
    # One of these objects may just have been refused. Then all of them wait, and so do the pods.
    is_refused = any(
        failure.attempt is None and now < failure.at + CREATE_RETRY
        for failure in observed.create_failures
    )
    return (
        *_create_secrets(status, job, new_pods),
        *(() if is_refused else _apply_shared(status, job, observed, settings, now)),
        *_update_job_input(status, observed, input_json),
        *(_delete(pod) for pod in _leftover_pods(status, observed)),
        *new_pods,
    )


def _apply_shared(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> Iterator[Apply]:
    """Yield the objects that all pods need."""
    yield Apply(service(job, status.coordinator.attempt))
    yield from map(Apply, network_policies(job, settings))
    if status.gang_scheduler is not None:
        group = pod_group(job, status)
        is_waiting = any(
            pod.index is not None and not (pod.scheduled or pod.terminated)
            for pod in observed.pods.all
        )
        yield Apply(with_retry(group, now) if is_waiting else group)
    if settings.disruption_budget:
        # Two budgets on one pod block every drain, so users who have their own budget delete ours.
        is_new = status.coordinator.attempt == 1 and not status.coordinator.started
        yield Apply(worker_budget(job), again=is_new)


def _create_coordinator(
    status: Status,
    job: Job,
    observed: Observation,
    settings: OperatorSettings,
    input_json: str,
    now: datetime,
) -> Iterator[CreatePod]:
    entry = status.coordinator
    if (
        status.ending is not None
        or is_queued(status)
        or entry.started
        or observed.pods.get(None, entry.attempt) is not None
    ):
        return
    if earliest_start(None, entry.attempt, entry.not_before, observed, now) > now:
        return
    if has_checkpoint_volume(job) and any(
        pod.exit is None and not pod.terminated for pod in observed.pods.attempts(None)
    ):
        return  # two coordinators must never write to the same volume
    pod = coordinator_pod(job, settings, resolve_images(job, settings), entry.attempt, input_json)
    yield CreatePod(None, entry.attempt, pod, checkpoint_claim(job, settings, pod))


def _create_workers(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> Iterator[CreatePod]:
    if status.ending is not None:
        return
    entries = {entry.index: entry for entry in status.worker_indexes}
    images = resolve_images(job, settings)
    for index in job.spec.workers.own_slots:
        entry = entries.get(index)
        attempt = status.attempt_base if entry is None else entry.attempt
        if (entry is not None and entry.gave_up) or observed.pods.get(index, attempt) is not None:
            continue
        if is_queued(status) and index >= job.spec.workers.trainers:
            continue
        if (
            earliest_start(
                index, attempt, None if entry is None else entry.not_before, observed, now
            )
            <= now
        ):
            pod = add_gang_scheduler(
                worker_pod(job, settings, images, index, attempt), job, status, index
            )
            yield CreatePod(index, attempt, pod, state_claim(job, index))


def _create_secrets(status: Status, job: Job, new_pods: tuple[CreatePod, ...]) -> Iterator[Action]:
    """Yield the creation of the Secrets that new pods mount.

    The operator cannot read them, so it creates them with every pod.
    """
    if new_pods and new_pods[0].index is None:
        yield CreateKeySecret()
        if job.spec.security.tls:
            yield CreateTlsKey(status.coordinator.attempt)
    next_pods = new_pods[:MAX_NEW_PODS]
    yield from dict.fromkeys(
        CreateJoinSecret(pod.index // TOKENS_PER_SECRET, pod.attempt)
        for pod in next_pods
        if pod.index is not None
    )


def _update_job_input(
    status: Status, observed: Observation, input_json: str
) -> Iterator[UpdateJobInput]:
    pod = observed.pods.get(None, status.coordinator.attempt)
    if (
        pod is not None
        and pod.job_input != input_json
        and pod.exit is None
        and not pod.terminated
        and pod.deletion_deadline is None
    ):
        yield UpdateJobInput(pod.name, pod.uid, input_json)


def _leftover_pods(status: Status, observed: Observation) -> Iterator[JobPod]:
    """Yield the pods of earlier attempts, except the latest terminated one of each process: its log
    is kept until the next one ends.
    """
    attempts = worker_attempts(status)
    for index, pods in observed.pods.by_index.items():
        current = (
            status.coordinator.attempt
            if index is None
            else attempts.get(index, status.attempt_base)
        )
        earlier = [pod for pod in pods if pod.attempt < current]
        kept = next((pod for pod in reversed(earlier) if pod.terminated), None)
        yield from (pod for pod in earlier if pod is not kept and pod.deletion_deadline is None)


def _delete(pod: JobPod) -> DeletePod:
    return DeletePod(pod.name, pod.uid)
