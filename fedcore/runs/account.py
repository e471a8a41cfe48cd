"""The account of a run that a coordinator gives for the status of its job."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.protocol.messages import OWN_CLIENT
from fedcore.runs.caveat_sentences import describe_worker_caveats
from fedcore.runs.caveats import SITES, list_caveats
from fedcore.spec.status import (
    MAX_CAVEATS,
    MAX_WORKER_VERSIONS,
    MISSING_CHARS,
    VERSION_CHARS,
    CaveatStatus,
    DegradationStatus,
    SummaryStatus,
)
from fedcore.version import build_version

if TYPE_CHECKING:
    from fedcore.runs.summary import RunSummary
    from fedcore.spec.status import Resumption

CAVEAT_BYTES = 2048
"""The room for the caveats of a status, as JSON: half of a pod's termination message."""
_REMAINDER_BYTES = 100
"""The part of that for the sentence that counts the caveats which are left out."""


def for_status(
    summary: RunSummary, resumption: Resumption | None = None, caveat_bytes: int = CAVEAT_BYTES
) -> SummaryStatus:
    """Return the part of a summary that the operator copies into the status of a job."""
    return SummaryStatus(
        rounds=summary.rounds_completed,
        caveats=_first_caveats(summary, caveat_bytes),
        degradation=_degradation_status(summary),
        resumption=resumption,
        start_sha256=None if summary.started_from is None else summary.started_from.sha256,
        coordinator_version=build_version(),
        worker_versions=_worker_versions(summary),
    )


def _worker_versions(summary: RunSummary) -> tuple[str, ...]:
    """Return the last versions that have appeared among the workers."""
    versions = []
    for stated in list(summary.worker_versions)[-MAX_WORKER_VERSIONS:]:
        version = stated.removeprefix(OWN_CLIENT)[:VERSION_CHARS]
        # A worker may state anything, and JSON's escapes could overfill the termination message.
        versions.append(re.sub(r"[^A-Za-z0-9 ./+_-]", "?", version))
    return tuple(versions)


def _first_caveats(summary: RunSummary, max_bytes: int) -> tuple[CaveatStatus, ...]:
    """Return as many caveats as fit, followed by the number of the others.

    Remarks on speed get the room that is left if all caveats fit.
    """
    # Leave out those about sites. The status has fields for them, which stay current after the end.
    caveats = [
        CaveatStatus(kind=kind, message=sentence[:MISSING_CHARS])
        for kind, sentence in list_caveats(summary)
        if kind != SITES
    ]
    shown: list[CaveatStatus] = []
    # Reserve bytes and one entry for the last line, which counts the caveats that are left out.
    free_bytes = max_bytes - _REMAINDER_BYTES
    for caveat in caveats[: MAX_CAVEATS - 1]:
        free_bytes -= _measure(caveat)
        if free_bytes < 0:
            break
        shown.append(caveat)

    left_out = len(caveats) - len(shown)
    if left_out:
        message = f"see the report for {count(left_out, 'more caveat')}"
        return (*shown, CaveatStatus(kind="more", message=message))

    for kind, sentence in describe_worker_caveats(summary.speed_remarks):
        remark = CaveatStatus(kind=kind, message=sentence[:MISSING_CHARS])
        free_bytes -= _measure(remark)
        if free_bytes >= 0 and len(shown) < MAX_CAVEATS:
            shown.append(remark)
    return tuple(shown)


def _measure(caveat: CaveatStatus) -> int:
    """Return the bytes that an entry adds to the list, as JSON."""
    return len(json.dumps(caveat.to_api()) + ", ")


def _degradation_status(summary: RunSummary) -> DegradationStatus | None:
    found = summary.degradation
    if found is None:
        return None
    last = "" if found.last is None else str(found.last)
    return DegradationStatus(metric=found.metric, first=str(found.first), last=last)
