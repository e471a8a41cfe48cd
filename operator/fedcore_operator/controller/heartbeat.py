"""The operator's sign of life in the status of a job.

Without it, a status that nobody updates looks like that of a job in which nothing happens. The
operator's Lease would tell too, but users may not read it, and it does not say which namespaces the
operator serves.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from fedcore.spec.status import HEARTBEAT_SECONDS
from fedcore_operator.api.conditions import is_finished

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.job import Job


def set_heartbeat(status: Status, job: Job, now: datetime) -> Status:
    """Return the status with a new heartbeat if one is due, or if the status is written anyway.

    An idle job needs no operator.
    """
    if job.spec.suspend or is_finished(status):
        return without_heartbeat(status)
    due = next_heartbeat(status)
    if status == job.status and due is not None and now < due:
        return status
    return status.model_copy(update={"last_heartbeat_time": now})


def without_heartbeat(status: Status) -> Status:
    """Return the status of a job that is reconciled only when it changes."""
    return status.model_copy(update={"last_heartbeat_time": None})


def next_heartbeat(status: Status) -> datetime | None:
    """Return when the next heartbeat is due; None if the status has none."""
    last = status.last_heartbeat_time
    return None if last is None else last + timedelta(seconds=HEARTBEAT_SECONDS)
