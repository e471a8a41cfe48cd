"""``kubectl fedjob why``: explain the state of a job and what to do about it, from its conditions,
events, pods and exit codes.

`explain` is a pure function of a snapshot and the time. The text for each reason is in
`fedcore.reporting.views.explanations`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.jobs.kubernetes.explain_pods import (
    ENDED_WAITING,
    UNKNOWN,
    attempts,
    named,
    quoted,
    waits,
)
from fedcore.protocol.progress_response import Missing
from fedcore.protocol.reasons import EARLY_STOPS, PREFIX_IN_USE, EndReason
from fedcore.reporting.caveats import describe_note
from fedcore.reporting.views.durations import span
from fedcore.reporting.views.explanations import (
    CONDITIONS,
    ENDS,
    Remark,
    active_limit,
    reasoned,
    startup_limit,
)
from fedcore.spec.status import HEARTBEAT_SECONDS

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from datetime import datetime

    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.reporting.views.explanations import CommandMaker


_FORBIDDEN = "JobForbidden"


_LOOKED_AT_SECONDS = 30
_SILENT_SECONDS = 2 * HEARTBEAT_SECONDS
"""After this time, a coordinator or an operator counts as silent. It allows for a change of the
operator's leader."""
_CHECK_OPERATOR = (
    "check whether the operator is running: `kubectl get pods -A -l "
    "app.kubernetes.io/component=operator`; it may be limited to other namespaces"
)


def explain(snapshot: Snapshot, now: datetime, command: CommandMaker) -> list[Remark]:
    """Return the state of a job, what blocks it, and whether it can be continued."""
    state = (
        _operator(snapshot, now),
        _standing(snapshot, now),
        _client_state(snapshot),
        _awaited(snapshot),
    )
    names = {
        "job": snapshot.name,
        "n": f"-n {snapshot.namespace}",
        "logs": command("logs"),
        "again": _again(snapshot),
    }
    remarks = []
    for part in (*state, waits(snapshot, now), attempts(snapshot, now), _deadlines(snapshot, now)):
        for sentence, *todo in part:
            remarks.append(Remark(sentence, tuple(step.format(**names) for step in todo if step)))
    return remarks


def _again(snapshot: Snapshot) -> str:
    """Say how to run a job again after its failure."""
    name, namespace, origin = snapshot.name, snapshot.namespace, snapshot.origin
    resume = f"`kubectl fedjob resume {name} -n {namespace}`"
    if _is_prefix_in_use(snapshot):
        field = "spec.coordinator.checkpoint.url"
        if origin is None:
            return f"delete the job and apply it with another prefix in {field}"
        moved = origin.with_assignment(field, f"{snapshot.url}-{snapshot.uid[:8]}")
        return f"start over with another prefix: `{moved.command(name, namespace, '--replace')}`"
    if not (snapshot.claim or snapshot.url):
        return (
            "delete the job and apply it again"
            if origin is None
            else f"start over with `{origin.command(name, namespace, '--replace')}`"
        )
    if origin is None:
        return f"continue the job with {resume}"
    return (
        "ship your changes and continue the job with "
        f"`{origin.command(name, namespace, '--continue')}`; {resume} would run the old files"
    )


def _is_prefix_in_use(snapshot: Snapshot) -> bool:
    """Return whether the coordinator has refused the job's location in the bucket.

    The job cannot change it, so resuming fails again.
    """
    last = snapshot.status.coordinator.last_exit
    return last is not None and last.reason == PREFIX_IN_USE


def _operator(snapshot: Snapshot, now: datetime) -> Iterable[tuple[str, ...]]:
    """Say if the status is out of date, because no operator has written it."""
    if snapshot.deleting:
        return
    if silence := _operator_silence(snapshot, now):
        sentence = (
            f"No operator has updated the status for {span(silence)}, so it may be out of date, "
            "and no pods are created or replaced"
        )
        yield sentence, _CHECK_OPERATOR
    elif 0 < snapshot.status.observed_generation < snapshot.generation:
        yield (
            "The operator has not processed the latest change to the job yet",
            f"if this persists, {_CHECK_OPERATOR}",
        )


def _operator_silence(snapshot: Snapshot, now: datetime) -> float:
    """Return the seconds since the operator's last heartbeat if it is overdue, and otherwise 0."""
    last = snapshot.status.last_heartbeat_time
    seconds = 0.0 if last is None else (now - last).total_seconds()
    return seconds if seconds > _SILENT_SECONDS else 0.0


def _standing(snapshot: Snapshot, now: datetime) -> Iterable[tuple[str, ...]]:
    """Describe the overall state of the job."""
    job, status = f"Job {snapshot.name}", snapshot.status
    accepted, suspended = snapshot.condition("Accepted"), snapshot.condition("Suspended")
    if snapshot.deleting:
        yield (f"{job} is being deleted, together with its pods",)
    elif snapshot.end is not None:
        yield from _end(snapshot, now)
    elif accepted is None:
        since = (now - snapshot.created).total_seconds()
        todo = _CHECK_OPERATOR if since > _LOOKED_AT_SECONDS else ""
        yield (
            f"{job} was applied {span(since)} ago, and the operator has not processed it yet",
            todo,
        )
    elif accepted.status != "True" and status.start_time is None:
        explanation = CONDITIONS.get(accepted.reason, UNKNOWN)
        yield (
            reasoned(f"{job} is not accepted", explanation, accepted.reason, accepted.message),
            explanation.do,
        )
    elif status.ending is not None:
        explanation = ENDS.get(status.ending.reason, UNKNOWN)
        yield (
            reasoned(
                f"{job} is being stopped", explanation, status.ending.reason, status.ending.message
            ),
            explanation.do,
        )
    elif snapshot.suspend or (suspended is not None and suspended.status == "True"):
        explanation = CONDITIONS["Suspended"]
        yield f"{job}: {explanation.say}{_reached(snapshot)}", explanation.do
    elif snapshot.queue is not None:
        yield from _queue(snapshot, now)
    else:
        yield from _course(snapshot, now)
        yield from _held(snapshot)


def _queue(snapshot: Snapshot, now: datetime) -> Iterable[tuple[str, ...]]:
    """Describe a job that waits for its gang scheduler."""
    queue, explanation = snapshot.queue, CONDITIONS["Queued"]
    assert queue is not None
    waited = max((now - queue.last_transition_time).total_seconds(), 0)
    yield (
        reasoned(
            f"Job {snapshot.name} has been queued for {span(waited)}",
            explanation,
            queue.reason,
            queue.message,
        ),
        explanation.do,
    )
    pods = snapshot.current.values()
    if (
        waited > _SILENT_SECONDS
        and pods
        and not any(pod.scheduled or pod.waits_for for pod in pods)
    ):
        yield (
            "No scheduler has looked at its pods",
            f"check whether the scheduler {snapshot.status.gang_scheduler} is running",
        )


def _held(snapshot: Snapshot) -> Iterable[tuple[str, ...]]:
    """Say if some workers occupy nodes in vain, because those that are missing for a quorum do not
    fit.
    """
    trainers = snapshot.replicas - snapshot.evaluators
    pods = [pod for index, pod in snapshot.current.items() if index is not None and not pod.over]
    holding = sum(pod.scheduled for pod in pods)
    without_room = sum(
        pod.waits_for == "Unschedulable" and (pod.index or 0) < trainers for pod in pods
    )
    if not holding or trainers - without_room >= snapshot.required:
        return
    verb = "start" if snapshot.status.quorum_first_met_time is None else "continue"
    todo = "to free these resources for other jobs, set spec.suspend: true"
    if snapshot.status.gang_scheduler is None:
        todo += "; with the chart's jobs.gangScheduler, jobs wait without holding any"
    yield (
        (
            f"It holds the resources of {count(holding, 'worker')} and cannot {verb}, because "
            "there is no room for a quorum"
        ),
        todo,
    )


def _end(snapshot: Snapshot, now: datetime) -> Iterable[tuple[str, ...]]:
    end, status = snapshot.end, snapshot.status
    assert end is not None
    ended = status.completion_time or end.last_transition_time
    ago = f"{span((now - ended).total_seconds())} ago"
    if end.type == "Complete":
        # A continuation resets it.
        began = status.start_time if status.continuation is None else None
        took = "" if began is None else f" in {span((ended - began).total_seconds())}"
        yield (f"Job {snapshot.name} completed {ago}: {end.message}{took}",)
        kept = (
            f"in {snapshot.url}"
            if snapshot.url
            else snapshot.claim and f"on the claim {snapshot.claim}"
        )
        if kept:
            yield (
                (
                    f"Its model is {kept}; copy it with `kubectl fedjob report {snapshot.name} -n "
                    f"{snapshot.namespace} --model`"
                ),
            )
        yield from _delivery(snapshot, now)
        resume = f"`kubectl fedjob resume {snapshot.name} -n {snapshot.namespace}"
        further = {
            reason: f"change evaluation.{fields[0]}, and run {resume}`"
            for reason, fields in EARLY_STOPS.items()
        }
        further[EndReason.COMPLETED] = f"increase its rounds: {resume} --rounds N`"
        if kept and not snapshot.private:
            yield from (
                (f"To train further, {how}",)
                for reason, how in further.items()
                if reason == end.reason
            )
    else:
        # `explain_pods._exits` explains that
        explanation = UNKNOWN if _is_prefix_in_use(snapshot) else ENDS.get(end.reason, UNKNOWN)
        yield (
            reasoned(
                f"Job {snapshot.name} failed {ago}{_reached(snapshot)}",
                explanation,
                end.reason,
                end.message,
            ),
            explanation.do,
        )
    accepted = snapshot.condition("Accepted")
    if accepted is not None and accepted.reason == "Finished":
        yield (f"It has been changed since: {accepted.message}",)
    elif (
        accepted is not None
        and accepted.status != "True"
        and accepted.observed_generation > end.observed_generation
    ):
        yield (f"It does not continue ({accepted.reason}): {accepted.message}",)


def _delivery(snapshot: Snapshot, now: datetime) -> Iterable[tuple[str, ...]]:
    """Name the sites that lack the final model, and say when they get it."""
    delivery = snapshot.status.delivery
    if delivery is None or not delivery.sites:
        return
    yield (f"The final model or the report has not reached {named(list(delivery.sites))}",)
    if delivery.obstacle:
        yield (f"It cannot be delivered: {delivery.obstacle}",)
        return
    if delivery.serving:
        yield (
            (
                f"It is being delivered to {named(list(delivery.serving))} by "
                f"{snapshot.status.coordinator.pod_name}"
            ),
        )
    else:
        left = ((delivery.not_before or now) - now).total_seconds()
        delay = f", in {span(left)} at the earliest" if left > 0 else ""
        yield (
            (
                f"A site gets it when it returns{delay}, unless the site is suspended or the job "
                "is deleted"
            ),
        )
    if delivery.last_failure:
        yield (f"The last attempt failed{quoted(delivery.last_failure)}",)


def _course(snapshot: Snapshot, now: datetime) -> Iterable[tuple[str, ...]]:
    """Describe a job that is accepted and has not ended."""
    status, quorum, accepted = (
        snapshot.status,
        snapshot.condition("QuorumMet"),
        snapshot.condition("Accepted"),
    )
    coordinator, progress = snapshot.condition("CoordinatorReady"), status.progress
    phase = {
        "Running": "is running",
        "Degraded": "is running without a quorum",
        "Starting": "is starting",
    }.get(status.phase, "has not started")
    present = (
        f"{max(status.workers.ready, status.quorum.present)} of "
        f"{count(snapshot.replicas, 'worker is', 'workers are')} ready, "
        f"{count(snapshot.required, 'is', 'are')} required"
    )
    if snapshot.evaluators:
        trainers = snapshot.replicas - snapshot.evaluators
        present = (
            f"{status.quorum.present} of the "
            f"{count(trainers, 'worker that trains is', 'workers that train are')} ready, "
            f"{count(snapshot.required, 'is', 'are')} required"
        )
    yield (f"Job {snapshot.name} {phase}: {present}",)
    if accepted is not None and accepted.reason == _FORBIDDEN:
        sentence = (
            f"The operator's settings forbid it ({accepted.reason}), so its pods keep running, "
            "but it gets no new ones"
        )
        todo = (
            "ask whoever installed the operator to undo a change to the chart's values; if you "
            "have changed the job, undo that"
        )
        yield f"{sentence}: {accepted.message}", todo
    elif accepted is not None and accepted.status != "True":
        sentence = (
            f"Its latest change is not accepted ({accepted.reason}), so it continues with the "
            f"previous settings: {accepted.message}"
        )
        yield sentence, "undo or correct the change, and apply the job again"
    if coordinator is not None and coordinator.status != "True":
        explanation = CONDITIONS.get(coordinator.reason, UNKNOWN)
        if coordinator.reason == _FORBIDDEN:
            yield (coordinator.message,)
        else:
            yield reasoned("", explanation, coordinator.reason, coordinator.message), explanation.do
    if progress is not None and progress.round:
        metric = f", {progress.metric_display}" if progress.metric_display else ""
        metric += (
            ""
            if progress.best is None
            else f" (best: {progress.best.value} in round {progress.best.round})"
        )
        updates = f"{count(progress.accepted, 'update')} ({snapshot.required} required)"
        yield (f"Round {progress.round} of {snapshot.rounds} has {updates}{metric}",)
        age = (now - (progress.observed_time or now)).total_seconds()
        if age > _SILENT_SECONDS and not _operator_silence(snapshot, now):
            yield (f"The coordinator reported this {span(age)} ago and has been silent since",)
        if progress.late:
            yield (f"{count(progress.late, 'update')} arrived late",)
    is_explained = (
        quorum is not None
        and quorum.reason == "BelowQuorum"
        and (snapshot.pods or snapshot.status.quorum.pod_refusal is not None)
    )
    is_explained = is_explained or (coordinator is not None and coordinator.reason == _FORBIDDEN)
    if quorum is not None and quorum.status != "True" and not is_explained:
        explanation = CONDITIONS.get(quorum.reason, UNKNOWN)
        yield reasoned("", explanation, quorum.reason, quorum.message), explanation.do


def _client_state(snapshot: Snapshot) -> Iterator[tuple[str, ...]]:
    """Say if client state was lost, or if the job would have to continue without it."""
    result = snapshot.status.result
    yield (snapshot.state_loss,)
    if (
        result is not None
        and result.workers_with_state
        and not snapshot.keeps_state
        and (snapshot.claim or snapshot.url)
    ):
        yield (
            (
                "Its workers kept their client state in their pods, so continuing the job would "
                "reset that state and change the result"
            ),
        )
        yield ("To keep the state, start a new job with workers.stateClaimTemplate",)


def _awaited(snapshot: Snapshot) -> Iterator[tuple[str, ...]]:
    """Name who the coordinator was waiting for in its last report, unless its own final message
    does, and quote the sites.
    """
    progress, end = snapshot.status.progress, snapshot.end
    if (
        progress is not None
        and not (snapshot.suspend or snapshot.queue)
        and (end is None or end.reason in ENDED_WAITING)
    ):
        sentences = [
            Missing(workers=one.workers, reason=one.reason).sentence for one in progress.missing
        ]
        yield from (
            (sentence,) for sentence in sentences if end is None or sentence not in end.message
        )
    yield from (
        (describe_note(one.site, one.note),)
        for one in (progress.site_reports if progress else ())
        if one.note
    )


def _reached(snapshot: Snapshot) -> str:
    return f" after {snapshot.rounds_completed} of {count(snapshot.rounds, 'round')}"


def _deadlines(snapshot: Snapshot, now: datetime) -> Iterable[tuple[str, ...]]:
    """Describe the time limits of the job."""
    status = snapshot.status
    if (
        snapshot.end is not None
        or status.ending is not None
        or status.start_time is None
        or snapshot.suspend
        or snapshot.queue
    ):
        return
    ran = (now - status.start_time).total_seconds()
    if status.quorum_first_met_time is None:
        if snapshot.startup_deadline:
            yield (startup_limit(snapshot.required, snapshot.startup_deadline - ran),)
        else:
            yield ("It waits for its workers without a time limit (startupDeadlineSeconds: 0)",)
    elif status.quorum.lost_since is not None:
        grace = snapshot.quorum.loss_grace_period_seconds
        if grace:
            left = span(max(grace - (now - status.quorum.lost_since).total_seconds(), 0))
            yield (f"If they do not return within {left}, it fails with QuorumLost",)
        else:
            yield ("It waits for them without a time limit (quorum.lossGracePeriodSeconds: 0)",)
    if snapshot.active_deadline is not None:
        yield (active_limit(snapshot.active_deadline - ran),)
