"""Delivery of the final model to sites that were away when a job succeeded.

When such a site is seen again, the coordinator gets another attempt, without workers, and the hub
offers the job to the site. Only ``status.delivery`` and ``status.coordinator`` change: the job's
result does not depend on it.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING

from fedcore.protocol.reasons import SUCCESSES, EndReason
from fedcore.spec.status import MESSAGE_CHARS, Ending
from fedcore_operator.api import names
from fedcore_operator.api.names import Role
from fedcore_operator.controller.actions import (
    Apply,
    CreateKeySecret,
    CreatePod,
    CreateTlsKey,
    DeletePod,
    UpdateJobInput,
)
from fedcore_operator.controller.exit_causes import attempt_end, has_ended
from fedcore_operator.controller.job_policy import forbidden_fields
from fedcore_operator.controller.restarts import describe_exit, earliest_start
from fedcore_operator.resources.checkpoint_volume import has_checkpoint_volume, keeps_checkpoints
from fedcore_operator.resources.job_input import job_input
from fedcore_operator.resources.network_policy import network_policies
from fedcore_operator.resources.pods import coordinator_pod, resolve_images
from fedcore_operator.resources.service import service
from fedcore_operator.resources.template_merge import strategic_merge, template_problems

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore.spec.status import DeliveryStatus
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.controller.actions import Action
    from fedcore_operator.controller.observation import JobPod, Observation

_SERVE_SECONDS = 3600
"""How long one attempt waits for its sites. It exits as soon as they have the model."""
_GRACE = timedelta(minutes=15)
"""Time that its pod has to start, and again to exit."""
_CHECK_INTERVAL = timedelta(seconds=30)
_MIN_BACKOFF = timedelta(seconds=30)
_MAX_BACKOFF = timedelta(days=1)


def set_delivery(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> Status:
    """Return the status of a job that has ended, after starting or ending an attempt to deliver its
    model if that is due.
    """
    if status.delivery is None or not status.delivery.sites:
        return status
    delivery = status.delivery.model_copy(
        update={"obstacle": _obstacle(status, job, settings)[:MESSAGE_CHARS]}
    )
    admitted = {site.name for site in job.spec.workers.sites if not site.suspended}
    present = set() if delivery.obstacle else admitted - observed.absent_sites
    coordinator = status.coordinator
    if delivery.start_time is not None:
        pod = observed.pods.get(None, coordinator.attempt)
        delivery = delivery.model_copy(
            update={"serving": tuple(name for name in delivery.serving if name in present)}
        )
        if failure := _why_over(status, delivery, pod, observed, now):
            delivery = _end_attempt(delivery, pod, failure, now)
        coordinator = coordinator.model_copy(
            update={"started": coordinator.started or pod is not None}
        )
    elif (serving := tuple(name for name in delivery.sites if name in present)) and _may_start(
        delivery, job, observed, now
    ):
        attempt = coordinator.attempt + 1
        delivery = delivery.model_copy(
            update={"serving": serving, "start_time": now, "not_before": None}
        )
        pod_fields = {
            "pod_name": names.pod_name(job, None, attempt),
            "public_key": job.coordinator_key,
        }
        coordinator = coordinator.model_copy(
            update={"attempt": attempt, "started": False, "not_before": None, **pod_fields}
        )
    return status.model_copy(update={"delivery": delivery, "coordinator": coordinator})


def _obstacle(status: Status, job: Job, settings: OperatorSettings) -> str:
    if not keeps_checkpoints(job):
        return "the job has no checkpoint volume or bucket, so the model was deleted with its pod"
    if job.spec.suspend:
        return "the job is suspended"
    if status.progress is not None and job.spec.rounds > status.progress.total_rounds:
        return (
            f"spec.rounds was raised from {status.progress.total_rounds}, but the job does not "
            "continue"
        )
    # The spec of a job that has ended may have changed without being admitted.
    return "; ".join(template_problems(job.spec) or forbidden_fields(job, settings))


def _may_start(delivery: DeliveryStatus, job: Job, observed: Observation, now: datetime) -> bool:
    is_in_use = has_checkpoint_volume(job) and any(
        pod.exit is None and not pod.terminated for pod in observed.pods.attempts(None)
    )
    return not is_in_use and now >= (delivery.not_before or now)


def _why_over(
    status: Status,
    delivery: DeliveryStatus,
    pod: JobPod | None,
    observed: Observation,
    now: datetime,
) -> str:
    """Return why the current attempt is over, in case that it has delivered nothing; empty if it
    goes on.
    """
    assert delivery.start_time is not None
    if pod is not None and has_ended(pod, now):
        end = attempt_end(pod, now).exit
        return (
            "no site fetched the model in time"
            if end.exit_code == 0
            else describe_exit(pod.name, end)
        )
    if not delivery.serving:
        return delivery.obstacle or "the sites were away again, or were suspended"
    if pod is None and status.coordinator.started:
        return "its pod was deleted"
    if pod is not None and pod.running_since is not None:
        return (
            f"{pod.name} did not exit in time"
            if now >= pod.running_since + timedelta(seconds=_SERVE_SECONDS) + _GRACE
            else ""
        )
    if now < delivery.start_time + _GRACE:
        return ""
    causes = [
        failure.message
        for failure in observed.create_failures
        if failure.holds_up(None, status.coordinator.attempt)
    ]
    causes += (
        [] if pod is None or pod.pending is None else [pod.pending.message or pod.pending.reason]
    )
    return ": ".join(["its pod did not start", *causes[:1]])


def _end_attempt(
    delivery: DeliveryStatus, pod: JobPod | None, failure: str, now: datetime
) -> DeliveryStatus:
    result = None if pod is None or pod.exit is None else pod.exit.result
    sites = (
        result.undelivered if result is not None and result.reason in SUCCESSES else delivery.sites
    )
    failures = delivery.failures + 1 if set(delivery.sites) <= set(sites) else 0
    return delivery.model_copy(
        update={
            "sites": sites,
            "serving": (),
            "start_time": None,
            "not_before": now + min(_MIN_BACKOFF * 2 ** min(failures, 16), _MAX_BACKOFF)
            if sites
            else None,
            "failures": failures,
            "last_failure": failure[:MESSAGE_CHARS] if failures else "",
        }
    )


def is_delivering(status: Status, pod: JobPod) -> bool:
    """Return whether a pod is that of the current attempt to deliver the model.

    Cleanup must leave it alone.
    """
    return (
        status.delivery is not None
        and bool(status.delivery.serving)
        and (pod.index, pod.attempt) == (None, status.coordinator.attempt)
    )


def plan_delivery(
    status: Status, job: Job, observed: Observation, settings: OperatorSettings, now: datetime
) -> Iterator[Action]:
    """Yield the actions that follow from ``status.delivery``."""
    delivery, attempt = status.delivery, status.coordinator.attempt
    if delivery is None:
        return
    for old in observed.pods.attempts(None):
        is_kept = (
            old.attempt < delivery.first_attempt
            or is_delivering(status, old)
            or (old.attempt == attempt and old.terminated)
        )
        if not is_kept and old.deletion_deadline is None:
            yield DeletePod(old.name, old.uid)
    if delivery.start_time is None or earliest_start(None, attempt, None, observed, now) > now:
        return
    yield from map(Apply, (service(job, attempt), *network_policies(job, settings)))
    input_json, pod = (
        _job_input(job, delivery.serving, delivery.start_time),
        observed.pods.get(None, attempt),
    )
    if pod is None:
        yield CreateKeySecret()
        yield from [CreateTlsKey(attempt)] if job.spec.security.tls else []
        container = {
            "name": str(Role.COORDINATOR),
            "env": [{"name": "FEDCORE_DELIVERY_SECONDS", "value": str(_SERVE_SECONDS)}],
        }
        manifest = coordinator_pod(
            job, settings, resolve_images(job, settings), attempt, input_json
        )
        yield CreatePod(
            None,
            attempt,
            strategic_merge(manifest, {"spec": {"containers": [container]}}),
            claim=None,
        )
    elif pod.job_input != input_json and pod.deletion_deadline is None:
        yield UpdateJobInput(pod.name, pod.uid, input_json)


def _job_input(job: Job, serving: tuple[str, ...], since: datetime) -> str:
    """Return a job input in which all other sites are suspended, so that the coordinator does not
    wait for them.
    """
    sites = tuple(
        site.model_copy(update={"suspended": site.name not in serving})
        for site in job.spec.workers.sites
    )
    spec = job.spec.model_copy(
        update={"workers": job.spec.workers.model_copy(update={"sites": sites})}
    )
    # A coordinator that delivers ignores this request. One that finds its storage empty would
    # otherwise train again from round 1.
    ending = Ending(
        reason=str(EndReason.CHECKPOINT_FAILED),
        message="the run is no longer in its storage",
        since=since,
    )
    return job_input(replace(job, spec=spec), (), ending)


def next_delivery(status: Status, now: datetime) -> datetime | None:
    """Return when to look at the delivery again; None if only a change of the job, its pods or its
    sites can matter.
    """
    delivery = status.delivery
    if delivery is None:
        return None
    if delivery.start_time is not None:
        return now + _CHECK_INTERVAL
    return (
        delivery.not_before
        if delivery.not_before is not None and delivery.not_before > now
        else None
    )
