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
from fedcore.spec.retained_claim import describe_loss
from fedcore.spec.status import MESSAGE_CHARS, Ending
from fedcore_operator.api import names
from fedcore_operator.api.names import Role
from fedcore_operator.controller.admission import pod_refusal, refuse_other_delivery_pod
from fedcore_operator.controller.exit_causes import attempt_end, has_ended
from fedcore_operator.controller.restarts import describe_exit
from fedcore_operator.resources.checkpoint_volume import has_checkpoint_volume, keeps_checkpoints
from fedcore_operator.resources.job_input import job_input
from fedcore_operator.resources.template_merge import strategic_merge

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore.spec.status import DeliveryStatus
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.controller.observation import JobPod, Observation
    from fedcore_operator.resources.metadata import Manifest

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
    """Return the status of an ended job after starting or ending a delivery, if that is due."""
    if status.delivery is None or not status.delivery.sites:
        return status
    obstacle = _obstacle(status, job, settings)[:MESSAGE_CHARS]
    delivery = status.delivery.model_copy(update={"obstacle": obstacle})
    admitted = {site.name for site in job.spec.workers.sites if not site.suspended}
    present = set() if obstacle else admitted - observed.absent_sites
    coordinator = status.coordinator

    if delivery.start_time is not None:
        # An attempt is under way. It stops waiting for sites that have left.
        pod = observed.pods.get(None, coordinator.attempt)
        serving = tuple(name for name in delivery.serving if name in present)
        delivery = delivery.model_copy(update={"serving": serving})
        failure = _why_over(status, delivery, pod, observed, now)
        if failure:
            delivery = _end_attempt(delivery, pod, failure, now)
        if pod is not None:
            coordinator = coordinator.model_copy(update={"started": True})
    else:
        # Start an attempt for the sites that have returned.
        serving = tuple(name for name in delivery.sites if name in present)
        is_due = now >= (delivery.not_before or now)
        if serving and is_due and not is_volume_in_use(job, observed):
            attempt = coordinator.attempt + 1
            delivery = delivery.model_copy(
                update={"serving": serving, "start_time": now, "not_before": None}
            )
            coordinator = coordinator.model_copy(
                update={
                    "attempt": attempt,
                    "started": False,
                    "not_before": None,
                    "pod_name": names.pod_name(job, None, attempt),
                    "public_key": job.coordinator_key,
                }
            )
    return status.model_copy(update={"delivery": delivery, "coordinator": coordinator})


def _obstacle(status: Status, job: Job, settings: OperatorSettings) -> str:
    if not keeps_checkpoints(job):
        return "the job has no checkpoint volume or bucket, so the model was deleted with its pod"
    # A coordinator that already delivers has the claim mounted, and may finish.
    is_under_way = status.delivery is not None and status.delivery.start_time is not None
    if not is_under_way and (loss := describe_loss(status, job.claim)):
        return loss
    if job.spec.suspend:
        return "the job is suspended"
    if status.progress is not None and job.spec.rounds > status.progress.total_rounds:
        return (
            f"spec.rounds was raised from {status.progress.total_rounds}, but the job does not "
            "continue"
        )
    # A coordinator may succeed while it is being stopped, when the job can already be edited.
    was_admitted = status.workload is not None and bool(status.workload.pod_sets)
    if job.queue is not None and not was_admitted:
        return "the job had no admission from Kueue when it ended; continue it to deliver the model"
    # The operator's settings may have changed. And if a newer operator cannot read the accepted
    # spec, this job has the edited one.
    refusal = pod_refusal(job, settings) or refuse_other_delivery_pod(job)
    return "" if refusal is None else refusal.message


def is_volume_in_use(job: Job, observed: Observation) -> bool:
    """Return whether a coordinator may still write to the job's volume, so that no other may."""
    return has_checkpoint_volume(job) and any(
        pod.exit is None and not pod.terminated for pod in observed.pods.attempts(None)
    )


def _why_over(
    status: Status,
    delivery: DeliveryStatus,
    pod: JobPod | None,
    observed: Observation,
    now: datetime,
) -> str:
    """Return why the current attempt is over; empty if it goes on.

    The text assumes a failure. `_end_attempt` discards it if a site has received the model.
    """
    assert delivery.start_time is not None
    if pod is not None and has_ended(pod, now):
        end = attempt_end(pod, now).exit
        if end.exit_code == 0:
            return "no site fetched the model in time"
        return describe_exit(pod.name, end)
    if not delivery.serving:
        return delivery.obstacle or "the sites were away again, or were suspended"
    if pod is None and status.coordinator.started:
        return "its pod was deleted"
    if pod is not None and pod.running_since is not None:
        is_overdue = now >= pod.running_since + timedelta(seconds=_SERVE_SECONDS) + _GRACE
        return f"{pod.name} did not exit in time" if is_overdue else ""
    if now < delivery.start_time + _GRACE:
        return ""
    return _why_not_started(status, pod, observed)


def _why_not_started(status: Status, pod: JobPod | None, observed: Observation) -> str:
    message = "its pod did not start"
    for failure in observed.create_failures:
        if failure.holds_up(None, status.coordinator.attempt):
            return f"{message}: {failure.message}"
    if pod is not None and pod.pending is not None:
        return f"{message}: {pod.pending.message or pod.pending.reason}"
    return message


def _end_attempt(
    delivery: DeliveryStatus, pod: JobPod | None, failure: str, now: datetime
) -> DeliveryStatus:
    """Return the delivery after an attempt, with the sites that are left and the next delay."""
    sites = delivery.sites
    result = None if pod is None or pod.exit is None else pod.exit.result
    if result is not None and result.reason in SUCCESSES:
        sites = result.undelivered

    # An attempt has failed only if no site has received the model.
    has_failed = set(delivery.sites) <= set(sites)
    failures = delivery.failures + 1 if has_failed else 0
    backoff = min(_MIN_BACKOFF * 2 ** min(failures, 16), _MAX_BACKOFF)
    return delivery.model_copy(
        update={
            "sites": sites,
            "serving": (),
            "start_time": None,
            "not_before": now + backoff if sites else None,
            "failures": failures,
            "last_failure": failure[:MESSAGE_CHARS] if has_failed else "",
        }
    )


def delivery_pod(coordinator: Manifest) -> Manifest:
    """Return a coordinator's pod that only delivers the final model."""
    variable = {"name": "FEDCORE_DELIVERY_SECONDS", "value": str(_SERVE_SECONDS)}
    container = {"name": str(Role.COORDINATOR), "env": [variable]}
    return strategic_merge(coordinator, {"spec": {"containers": [container]}})


def delivery_input(job: Job, serving: tuple[str, ...], since: datetime) -> str:
    """Return the job input of a coordinator that delivers the final model to these sites."""
    # All other sites are suspended, so that the coordinator does not wait for them.
    sites = tuple(
        site.model_copy(update={"suspended": site.name not in serving})
        for site in job.spec.workers.sites
    )
    workers = job.spec.workers.model_copy(update={"sites": sites})
    spec = job.spec.model_copy(update={"workers": workers})
    # A coordinator that delivers ignores this request. One that finds its storage empty would
    # otherwise train again from round 1.
    ending = Ending(
        reason=str(EndReason.CHECKPOINT_FAILED),
        message="the run is no longer in its storage",
        since=since,
    )
    return job_input(replace(job, spec=spec), (), ending)


def next_delivery(status: Status, now: datetime) -> datetime | None:
    """Return when to look at the delivery again; None if only a change in the cluster matters."""
    delivery = status.delivery
    if delivery is None:
        return None
    if delivery.start_time is not None:
        return now + _CHECK_INTERVAL
    if delivery.not_before is not None and delivery.not_before > now:
        return delivery.not_before
    return None
