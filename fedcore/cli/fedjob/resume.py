"""``kubectl fedjob resume``: change a job's spec so that the operator continues it, and wait for the operator's answer."""

from __future__ import annotations

import json
import sys
import time
from typing import TYPE_CHECKING, Any

from fedcore.cli.fedjob.errors import USAGE, CommandError
from fedcore.cli.fedjob.watcher import JobSource
from fedcore.protocol.reasons import EndReason

if TYPE_CHECKING:
    from fedcore.cli.fedjob.api_client import Http
    from fedcore.cli.fedjob.kubectl import Kubectl
    from fedcore.cli.fedjob.snapshot import Snapshot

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
        raise CommandError(f"--rounds is the total and can only be increased; job {name} has {snapshot.rounds}", USAGE)
    changes: dict[str, Any] = {} if rounds in {None, snapshot.rounds} else {"rounds": rounds}
    if end is not None and end.reason == EndReason.COMPLETED and not changes:
        raise CommandError(f"job {name} has succeeded; to train further, pass --rounds with more than {snapshot.rounds}", USAGE)
    if end is not None and end.reason != EndReason.COMPLETED:
        changes["resumeCount"] = max(snapshot.resume_count, snapshot.status.observed_resume_count or 0) + 1
    if snapshot.suspend:
        changes["suspend"] = False
    if not changes:
        raise CommandError(f"job {name} has not ended and is not suspended; `kubectl fedjob why {name}` explains its state", USAGE)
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
    patched = json.loads(kubectl.run("patch", f"federatedjobs.fedcore.dev/{name}", "--type=merge", f"--patch={patch}", "--output=json"))
    deadline = time.monotonic() + _ANSWER_SECONDS
    while (after := source.read()).status.observed_generation < patched["metadata"]["generation"]:
        if time.monotonic() > deadline:
            print("note: the operator has not processed the change yet", file=sys.stderr)
            return
        time.sleep(_POLL_SECONDS)
    accepted = after.condition("Accepted")
    if accepted is not None and accepted.status != "True":
        raise CommandError(f"job {name} does not continue ({accepted.reason}): {accepted.message}", USAGE)
    print(f"job {name} continues up to round {after.rounds}", file=sys.stderr)
