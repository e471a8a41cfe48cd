"""Suspend and resume a job by changing its spec.

Only the operator decides whether a job can continue. A change that it refuses is undone.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from fedcore.jobs.errors import UNREACHABLE, USAGE, JobError
from fedcore.jobs.kubernetes.api_refusals import is_invalid
from fedcore.jobs.kubernetes.logs import keep_logs
from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore.jobs.kubernetes.submit import create, owned_by
from fedcore.jobs.kubernetes.watcher import is_at_rest

if TYPE_CHECKING:
    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.jobs.kubernetes.submit import Submission
    from fedcore.jobs.kubernetes.watcher import JobSource

_ANSWER_SECONDS = 60.0
_STOP_SECONDS = 300.0


def suspend(source: JobSource) -> None:
    """Suspend a job unless it has ended, and wait until none of its pods runs.

    Raises
    ------
    JobError
        The job was not found, access is denied, or its pods do not stop.
    """
    before = source.read()
    if before.end is not None:
        return
    resumption = before.status.resumption
    if resumption is not None and resumption.reason != "Possible" and not before.suspend:
        _confirm(source, resumption.message, "Stop it anyway?")
    keep_logs(source, before)
    patch = '--patch={"spec": {"suspend": true}}'
    source.kubectl.run("patch", source.resource, "--type=merge", patch)
    if source.wait_until(_has_stopped, _STOP_SECONDS) is None:
        raise JobError(
            f"job {source.name} was told to stop, but has not stopped yet; "
            f"`{source.command('why')}` has details",
            UNREACHABLE,
        )


def _confirm(source: JobSource, warning: str, question: str) -> None:
    """Pass on the operator's warning, if any, and raise `JobError` if the user then says no."""
    if not warning:
        return
    source.messenger.say(f"warning: {warning}")
    # No data leaves, so the command is consent enough if nobody can be asked.
    if source.messenger.confirm(question) is False:
        raise JobError(f"job {source.name} was not changed")


def _has_stopped(snapshot: Snapshot) -> bool:
    # It may have ended just before it was suspended. Its cleanPodPolicy then applies to its pods.
    if snapshot.end is not None:
        return True
    return is_at_rest(snapshot) and all(pod.over for pod in snapshot.pods)


def resume(source: JobSource, job: dict[str, Any], changed: Submission) -> None:
    """Give a job that is suspended or has ended a new spec, and wait until it continues.

    Parameters
    ----------
    job : dict
        The job as it is stored.
    changed : Submission
        The job with the user's changes, and the ConfigMaps of new files.

    Raises
    ------
    JobError
        The job is running, access is denied, or the API server or the operator refuses.
    """
    before = take_snapshot(job)
    _check_resumable(source, before)
    spec = {**changed.job["spec"], "suspend": False}
    # A job that has ended continues only with a higher count than the operator has seen.
    if before.end is not None:
        observed_count = before.status.observed_resume_count or 0
        spec["resumeCount"] = max(spec.get("resumeCount", 0), observed_count) + 1
    elif not before.suspend and changed.job["spec"] == job["spec"]:
        raise JobError(
            f"job {source.name} has not ended and is not suspended; `{source.command('why')}` "
            "explains its state"
        )

    # Files are uploaded only for a change that the API server allows, and before a pod needs them.
    if changed.config_maps:
        _replace_spec(source, job, spec, "--dry-run=server")
    for config_map in changed.config_maps:
        # One that exists already is from an earlier upload of the same files.
        create(source.kubectl, owned_by(job, config_map))

    edited = _replace_spec(source, job, spec)
    after = _await_verdict(source, edited["metadata"]["generation"])
    accepted = after.condition("Accepted")
    assert accepted is not None
    if accepted.status != "True":
        refusal = f"job {source.name} does not continue ({accepted.reason}): {accepted.message}"
        undo_problem = _undo(source, edited, job["spec"])
        raise JobError(refusal + undo_problem)
    source.messenger.say(f"job {source.name} continues up to round {after.rounds}")


def _check_resumable(source: JobSource, snapshot: Snapshot) -> None:
    """Pass on what the operator has already said against resuming a job."""
    resumption = snapshot.status.resumption
    if resumption is None or not is_at_rest(snapshot):
        return
    if resumption.reason == "Impossible":
        raise JobError(f"job {source.name} cannot be resumed: {resumption.message}")
    if resumption.reason == "NotAdvised":
        _confirm(source, resumption.message, "Resume it anyway?")


def _replace_spec(
    source: JobSource, job: dict[str, Any], spec: dict[str, Any], *options: str
) -> dict[str, Any]:
    """Replace a job's spec, unless someone has changed it since it was read. Return the job."""
    metadata = job["metadata"]
    patch = [
        {"op": "test", "path": "/metadata/uid", "value": metadata["uid"]},
        {"op": "test", "path": "/metadata/generation", "value": metadata["generation"]},
        {"op": "replace", "path": "/spec", "value": spec},
    ]
    options = ("--type=json", "--patch-file=/dev/stdin", "--output=json", *options)
    try:
        output = source.kubectl.run("patch", source.resource, *options, stdin=json.dumps(patch))
    except JobError as error:
        message = f"cannot change job {source.name}: {error}"
        if not is_invalid(str(error)):
            raise JobError(message, error.exit_code) from None
        if not is_at_rest(take_snapshot(job)):
            message += (
                "\nIts image, resources and placement can change only after "
                f"`{source.command('stop')}`."
            )
        raise JobError(message, USAGE) from None
    return dict(json.loads(output))


def _await_verdict(source: JobSource, generation: int) -> Snapshot:
    """Return the job once the operator has accepted or refused a generation of it."""

    def is_decided(snapshot: Snapshot) -> bool:
        accepted = snapshot.condition("Accepted")
        return accepted is not None and accepted.observed_generation >= generation

    snapshot = source.wait_until(is_decided, _ANSWER_SECONDS)
    if snapshot is None:
        raise JobError(
            f"job {source.name} was changed, but the operator has not processed the change yet; "
            f"`{source.command('why')}` has details",
            UNREACHABLE,
        )
    return snapshot


def _undo(source: JobSource, job: dict[str, Any], earlier_spec: dict[str, Any]) -> str:
    """Give a job its earlier spec. Return a line for the user if that fails."""
    try:
        _replace_spec(source, job, earlier_spec)
    except JobError as error:
        return f"\nThe refused change is still on the job: {error}"
    return ""
