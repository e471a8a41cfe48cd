"""``why`` for a job on a cluster: put its status into words.

The operator decides what holds up a job and whether it can be continued
(``fedcore_operator.controller.diagnosis``). Nothing is inferred here, except the one thing that an
operator cannot report: that it is silent. The text for each reason is in
`fedcore.reporting.views.explanations`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import count, join_names
from fedcore.jobs.kubernetes.snapshot import round_outlook
from fedcore.protocol.progress_response import Missing
from fedcore.protocol.reasons import EndReason
from fedcore.reporting.advice import describe_idle_time
from fedcore.reporting.views.durations import span
from fedcore.reporting.views.explanations import (
    ENDS,
    EXIT_CODES,
    JOB_PROBLEMS,
    PROCESS_PROBLEMS,
    AdvisedCommand,
    Explanation,
    Remark,
    active_limit,
    describe_resumption,
    reasoned,
    upper_first,
)
from fedcore.reporting.views.round_outlook import describe_forecast
from fedcore.runs.caveats import describe_note
from fedcore.shipping.launcher import IMAGE_REASONS
from fedcore.spec.status import HEARTBEAT_SECONDS

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.reporting.views.explanations import CommandMaker
    from fedcore.spec.status import JobProblem, Status

_SILENT_SECONDS = 2 * HEARTBEAT_SECONDS
"""After this time, a coordinator or an operator counts as silent. It allows for a change of the
operator's leader."""
_CHECK_OPERATOR = "check whether the operator is running, and whether it serves this namespace"
_UNKNOWN = Explanation("")
"""For a reason of a newer operator, or of Kubernetes, which is then shown as it is."""
_PHASES = {"Starting": "is starting", "Running": "is running", "Degraded": "is not making progress"}
_ENDS_OF_PROCESSES = {
    EndReason.NON_RETRYABLE_EXIT,
    EndReason.COORDINATOR_FAILED,
    EndReason.QUORUM_UNREACHABLE,
    *IMAGE_REASONS,
}
"""Ends that only sum up what has happened to the job's processes."""
_ENDS_OF_WAITING = {EndReason.STARTUP_DEADLINE_EXCEEDED, EndReason.QUORUM_LOST}


def explain(snapshot: Snapshot, now: datetime, command: CommandMaker) -> list[Remark]:
    """Return the state of a job, what holds it up, and whether it can be continued."""
    status = snapshot.status
    if snapshot.deleting:
        return [Remark(f"Job {snapshot.name} is being deleted, together with its pods")]
    if not status.conditions:
        age = _ago(snapshot.created, now)
        sentence = f"Job {snapshot.name} was applied {age}, and no operator has processed it yet"
        if _seconds(snapshot.created, now) > HEARTBEAT_SECONDS:
            return [Remark(sentence, (_CHECK_OPERATOR,))]
        return [Remark(sentence)]

    problems = [_describe_problem(problem, status, now, command) for problem in status.problems]
    headline = _headline(snapshot, now, command)
    # Drop the headline's advice if a problem has its own: advice on the cause is more useful.
    if status.reason in _ENDS_OF_PROCESSES and any(problem.advice for problem in problems):
        headline = Remark(headline.sentence)
    facts = [
        *_progress(snapshot, now),
        *_missing_workers(snapshot),
        _restarts(status),
        _versions(status),
        _deadline(status, now),
        *snapshot.caveats,
        *map(upper_first, snapshot.speed_remarks),
        *_results(snapshot, now, command),
        _deletion(snapshot, now),
    ]
    return [
        *_operator_silence(snapshot, now),
        headline,
        *problems,
        *map(Remark, filter(None, facts)),
        *_pod_changes(snapshot, command),
        *_continuation(snapshot, command),
    ]


def _operator_silence(snapshot: Snapshot, now: datetime) -> Iterator[Remark]:
    """Say if the status is out of date, because no operator has written it."""
    status = snapshot.status
    silence = _seconds(status.last_heartbeat_time or now, now)
    if silence > _SILENT_SECONDS:
        sentence = (
            f"No operator has updated the status for {span(silence)}, so it may be out of date, "
            "and no pods are created or replaced"
        )
        yield Remark(sentence, (_CHECK_OPERATOR,))
    elif 0 < status.observed_generation < snapshot.generation:
        sentence = "The operator has not processed the latest change to the job yet"
        yield Remark(sentence, (f"if this persists, {_CHECK_OPERATOR}",))


def _headline(snapshot: Snapshot, now: datetime, command: CommandMaker) -> Remark:
    """Describe the overall state of the job."""
    status = snapshot.status
    job = f"Job {snapshot.name}"
    reached = f"after {snapshot.rounds_completed} of {count(snapshot.rounds, 'round')}"
    end = snapshot.end
    if end is not None:
        ended = status.completion_time or end.last_transition_time
        if end.type == "Failed":
            head = f"{job} failed {_ago(ended, now)} {reached}"
            # Without a coordinator's result, it is the operator that has missed the checkpoints.
            is_by_operator = bool(snapshot.claim) and status.result is None
            if end.reason == EndReason.CHECKPOINT_FAILED and is_by_operator:
                return Remark(
                    f"{head}: its coordinator could not start without its claim ({end.reason})"
                )
            return _describe_end(head, end.reason, end.message, command)
        sentence = f"{job} completed {_ago(ended, now)}: {end.message}"
        # A continuation resets the start time.
        if status.start_time is not None and status.continuation is None:
            sentence += f" in {span((ended - status.start_time).total_seconds())}"
        return Remark(sentence)
    if status.ending is not None:
        head = f"{job} is being stopped"
        return _describe_end(head, status.ending.reason, status.message, command)
    if status.phase == "Suspended":
        return Remark(f"{job} is suspended {reached}, and its pods are deleted")
    if status.phase == "Queued":
        waited = _seconds(status.start_time or now, now)
        return Remark(f"{job} has been queued for {span(waited)}")
    quorum = snapshot.condition("QuorumMet")
    if status.phase in _PHASES and quorum is not None:
        return Remark(f"{job} {_PHASES[status.phase]}: {quorum.message}")
    return Remark(f"{job} has not started")


def _describe_end(head: str, reason: str, message: str, command: CommandMaker) -> Remark:
    explanation = ENDS.get(reason, _UNKNOWN)
    return Remark(reasoned(head, explanation, reason, message), explanation.advice(command))


def _explanation_of(problem: JobProblem) -> Explanation:
    if problem.role is None:
        return JOB_PROBLEMS.get(problem.reason, _UNKNOWN)
    return PROCESS_PROBLEMS.get(problem.reason, Explanation("had a problem"))


def _describe_problem(
    problem: JobProblem, status: Status, now: datetime, command: CommandMaker
) -> Remark:
    """Put a problem into words: ``worker-1 ran out of memory (OOMKilled, ...) 40 s ago``."""
    explanation = _explanation_of(problem)
    if problem.role is None:
        sentence = reasoned("", explanation, problem.reason, problem.message)
        return Remark(sentence, explanation.advice(command))

    cause = problem.reason
    if problem.exit_code is not None:
        cause += f", exit code {problem.exit_code}"
    if problem.exit_code in EXIT_CODES:
        cause += f": {EXIT_CODES[problem.exit_code]}"
    # Such a reason, and the code for any failure, add nothing to the meaning.
    if problem.reason == explanation.meaning and problem.exit_code == 1:
        cause = "exit code 1"
    sentence = f"{join_names(problem.processes)} {explanation.meaning} ({cause})"
    # The name of a worker keeps its spelling.
    if problem.role == "coordinator":
        sentence = upper_first(sentence)
    if problem.time is not None and problem.time > now:
        sentence += f" in {span(_seconds(now, problem.time))}"
    elif problem.time is not None:
        sentence += f" {_ago(problem.time, now)}"
    # The headline of a job that has failed may have quoted the error already.
    is_quoted = status.phase == "Failed" and problem.message in status.message
    if problem.message and not is_quoted:
        sentence += f": {problem.message}"
    return Remark(sentence, explanation.advice(command, problem.role))


def _progress(snapshot: Snapshot, now: datetime) -> Iterator[str]:
    """Describe how far a job that trains has come."""
    status = snapshot.status
    progress = status.progress
    if progress is None or not progress.round:
        return
    labels = snapshot.sites or {}
    if progress.idle is not None:
        worker = labels.get(progress.idle.worker, progress.idle.worker)
        yield upper_first(describe_idle_time(progress.idle, worker))
    if status.phase not in _PHASES:
        return
    if progress.metric_display:
        sentence = f"The latest model has {progress.metric_display}"
        if progress.best is not None:
            sentence += f" (best: {progress.best.value} in round {progress.best.round})"
        yield sentence
    # Measured up to the operator's last sign of life, since the coordinator is heard through it.
    reported = progress.observed_time or now
    if _seconds(reported, status.last_heartbeat_time or now) > _SILENT_SECONDS:
        yield f"The coordinator last reported round {progress.round}, {_ago(reported, now)}"
    elif status.coordinator.ready:
        outlook = round_outlook(progress)
        yield from describe_forecast(progress.round, outlook, progress.seconds_left, labels)
    if progress.late:
        yield f"{count(progress.late, 'update')} arrived late"


def _missing_workers(snapshot: Snapshot) -> Iterator[str]:
    """Name who the coordinator is waiting for, and quote the sites."""
    status = snapshot.status
    if status.progress is None:
        return
    # The last report is out of date if the coordinator is gone, unless the job failed by waiting.
    quorum = snapshot.condition("QuorumMet")
    is_current = quorum is not None and quorum.reason in {"Enough", "BelowQuorum"}
    if is_current or status.reason in _ENDS_OF_WAITING:
        for group in status.progress.missing:
            sentence = Missing(workers=group.workers, reason=group.reason).sentence
            # The coordinator's own final message names them too.
            if sentence not in status.message:
                yield sentence
    for report in status.progress.site_reports:
        if report.note:
            yield describe_note(report.site, report.note)


def _restarts(status: Status) -> str:
    """Count the restarts and disruptions; empty if there were none."""
    numbers = {
        "worker restart": status.workers.restarts,
        "coordinator restart": status.coordinator.restarts,
        "disruption": status.workers.disruptions + status.coordinator.disruptions,
    }
    parts = [count(number, noun) for noun, number in numbers.items() if number]
    return f"It has had {join_names(parts)}" if parts else ""


def _versions(status: Status) -> str:
    """Name the versions of the coordinator and the workers; empty until they are reported."""
    summary = status.summary
    if summary is None or summary.coordinator_version is None:
        return ""
    if summary.worker_versions == (summary.coordinator_version,):
        return f"Its coordinator and its workers have FedCore {summary.coordinator_version}"
    sentence = f"Its coordinator has FedCore {summary.coordinator_version}"
    if summary.worker_versions:
        sentence += f", and its workers have stated {join_names(summary.worker_versions)}"
    return sentence


def _deadline(status: Status, now: datetime) -> str:
    """Describe the next time limit, or that a job waits without one."""
    deadline = status.deadline
    if deadline is None:
        is_waiting = status.phase in {"Starting", "Degraded"} and status.ending is None
        return "It waits without a time limit" if is_waiting else ""
    seconds = _seconds(now, deadline.time)
    if deadline.reason == EndReason.DEADLINE_EXCEEDED:
        return active_limit(seconds)
    return f"Unless it can train within {span(seconds)}, it fails with {deadline.reason}"


def _results(snapshot: Snapshot, now: datetime, command: CommandMaker) -> Iterator[str]:
    """Say where the model of a job that has succeeded is, and which sites still lack it."""
    if snapshot.status.phase != "Succeeded":
        return
    copy = AdvisedCommand.REPORT.advice(command)
    if snapshot.url:
        yield f"Its model is in {snapshot.url}; {copy}"
    elif snapshot.claim and not _has_lost_claim(snapshot.status):
        yield f"Its model is on the claim {snapshot.claim}; {copy}"

    delivery = snapshot.status.delivery
    if delivery is None or not delivery.sites:
        return
    yield f"The final model or the report has not reached {join_names(delivery.sites)}"
    if delivery.obstacle:
        yield f"It cannot be delivered: {delivery.obstacle}"
        return
    if delivery.serving:
        yield f"It is being delivered to {join_names(delivery.serving)}"
    else:
        seconds = _seconds(now, delivery.not_before or now)
        delay = f", in {span(seconds)} at the earliest" if seconds > 0 else ""
        yield (
            f"A site gets it when it returns{delay}, unless the site is suspended or the job is "
            "deleted"
        )
    if delivery.last_failure:
        yield f"The last attempt failed: {delivery.last_failure}"


def _deletion(snapshot: Snapshot, now: datetime) -> str:
    """Say when a job that has ended is deleted, if only its profile asks for that."""
    ended = snapshot.status.completion_time
    defaults = snapshot.status.profile_defaults
    if ended is None or defaults is None or snapshot.has_own_ttl:
        return ""
    if defaults.ttl_seconds_after_finished is None:
        return ""
    seconds = max(defaults.ttl_seconds_after_finished - _seconds(ended, now), 0)
    return f"It will be deleted in {span(seconds)} (ttlSecondsAfterFinished of its profile)"


def _pod_changes(snapshot: Snapshot, command: CommandMaker) -> Iterator[Remark]:
    """Say how to follow advice that changes the pods of a job that runs."""
    status = snapshot.status
    if not any(_explanation_of(problem).changes_pods for problem in status.problems):
        return
    is_over = snapshot.end is not None or status.ending is not None
    if is_over or status.start_time is None or status.phase == "Suspended":
        return
    # For a change that the operator has worked out, `_continuation` has the whole commands.
    if any(problem.fix for problem in status.problems):
        return
    if status.resumption is not None and status.resumption.reason != "Possible":
        yield Remark("Its pods cannot change while it runs, so make such a change in a new job")
        return
    resume = "then resume it with --set PATH=VALUE or --project FOLDER"
    steps = (AdvisedCommand.STOP.advice(command), resume)
    yield Remark("Its pods and its code can change only while it is stopped", steps)


def _continuation(snapshot: Snapshot, command: CommandMaker) -> Iterator[Remark]:
    """Say how to continue the job, with the changes that its problems call for, or why not to."""
    status = snapshot.status
    resumption = status.resumption
    changes: list[str] = []
    for problem in status.problems:
        for change in problem.fix:
            changes += ["--set", change]
    is_at_rest = snapshot.end is not None or status.phase == "Suspended"
    # A job that runs needs stopping only to be changed, and not if it is about to end.
    needs_stop = not is_at_rest and changes and status.ending is None
    if resumption is None or not (is_at_rest or needs_stop):
        return

    # The problem has the details and the remedy.
    if _has_lost_claim(status):
        yield Remark("It cannot be resumed without that claim")
    elif resumption.reason != "Possible":
        yield describe_resumption(resumption, snapshot.rounds, command)
    else:
        steps = [AdvisedCommand.STOP.advice(command)] if needs_stop else []
        if changes:
            steps.append(AdvisedCommand.RESUME_WITH_MEMORY.advice(command, *changes))
        elif snapshot.notebook_code and snapshot.end is not None:
            arguments = ", ".join(f"{field}=..." for field in snapshot.notebook_code)
            steps.append(f"in Python, ship the corrected code with run.resume({arguments})")
        elif snapshot.has_project and snapshot.end is not None:
            # Without the option, the job would run the files with which it has failed.
            steps.append(AdvisedCommand.RESUME_WITH_PROJECT.advice(command))
        else:
            steps.append(AdvisedCommand.RESUME.advice(command))
        yield Remark("It can be resumed from its latest checkpoint", tuple(steps))


def _has_lost_claim(status: Status) -> bool:
    return any(problem.reason == "ClaimLost" for problem in status.problems)


def _ago(time: datetime, now: datetime) -> str:
    return f"{span(_seconds(time, now))} ago"


def _seconds(start: datetime, end: datetime) -> float:
    """Return the time between two moments; never negative, although clocks may differ."""
    return max((end - start).total_seconds(), 0)
