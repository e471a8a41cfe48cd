"""``kubectl fedjob resume``: change a job's spec so that the operator continues it, and wait for
the operator's answer.
"""

from __future__ import annotations

import json
import sys
import time
from typing import TYPE_CHECKING, Any

from fedcore.jobs.kubernetes.errors import UNREACHABLE, USAGE, CommandError
from fedcore.jobs.kubernetes.watcher import JobSource
from fedcore.protocol.reasons import EndReason

if TYPE_CHECKING:
    from fedcore.jobs.kubernetes.api_client import Http
    from fedcore.jobs.kubernetes.kubectl import Kubectl
    from fedcore.jobs.kubernetes.snapshot import Snapshot

_ANSWER_SECONDS = 60.0
_POLL_SECONDS = 0.5


def spec_changes(snapshot: Snapshot, rounds: int | None) -> dict[str, Any]:
    """Return the fields of the spec that make a job continue.

    Raises
    ------
    CommandError
        The job is running, or needs more rounds.
    """
    name, end = snapshot.name, snapshot.end
    if rounds is not None and rounds < snapshot.rounds:
        raise CommandError(
            f"--rounds is the total and can only be increased; job {name} has {snapshot.rounds}",
            USAGE,
        )
    changes: dict[str, Any] = {} if rounds in {None, snapshot.rounds} else {"rounds": rounds}
    if end is not None and end.reason == EndReason.COMPLETED and not changes:
        raise CommandError(
            (
                f"job {name} has succeeded; to train further, pass --rounds with more than "
                f"{snapshot.rounds}"
            ),
            USAGE,
        )
    if end is not None and end.reason != EndReason.COMPLETED:
        changes["resumeCount"] = next_resume_count(snapshot)
    if snapshot.suspend:
        changes["suspend"] = False
    if not changes:
        raise CommandError(
            (
                f"job {name} has not ended and is not suspended; `kubectl fedjob why {name}` "
                "explains its state"
            ),
            USAGE,
        )
    return changes


def resume(http: Http, kubectl: Kubectl, name: str, rounds: int | None) -> None:
    """Continue a job.

    Raises
    ------
    CommandError
        The job was not found, access is denied, or the job cannot continue.
    """
    source = JobSource(http, kubectl.namespace, name)
    before = source.read()
    patch = json.dumps({"metadata": {"uid": before.uid}, "spec": spec_changes(before, rounds)})
    patched = json.loads(
        kubectl.run(
            "patch",
            f"federatedjobs.fedcore.dev/{name}",
            "--type=merge",
            f"--patch={patch}",
            "--output=json",
        )
    )
    wait_until_continued(source, patched["metadata"]["generation"])


def next_resume_count(snapshot: Snapshot) -> int:
    """Return the ``resumeCount`` that makes a job continue."""
    return max(snapshot.resume_count, snapshot.status.observed_resume_count or 0) + 1


def wait_until_continued(source: JobSource, generation: int) -> None:
    """Wait until the operator has accepted a generation of the job.

    Until then, the status still shows the earlier end.

    Raises
    ------
    CommandError
        The operator refuses the change, or does not answer.
    """
    name, deadline = source.name, time.monotonic() + _ANSWER_SECONDS
    while (
        accepted := (snapshot := source.read()).condition("Accepted")
    ) is None or accepted.observed_generation < generation:
        if time.monotonic() > deadline:
            why = f"`kubectl fedjob why {name} -n {source.namespace}` has details"
            raise CommandError(
                f"job {name} was changed, but the operator has not processed the change yet; {why}",
                UNREACHABLE,
            )
        time.sleep(_POLL_SECONDS)
    if accepted.status != "True":
        raise CommandError(
            f"job {name} does not continue ({accepted.reason}): {accepted.message}", USAGE
        )
    print(f"job {name} continues up to round {snapshot.rounds}", file=sys.stderr)
