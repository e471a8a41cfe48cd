"""Pods that another controller holds behind scheduling gates while their job starts.

That time counts against no startup deadline. The ``Gated`` condition records when it has ended.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore_operator.api.conditions import ConditionType, Reason, condition, set_condition

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.spec import Status
    from fedcore_operator.api.conditions import State
    from fedcore_operator.api.job import Job
    from fedcore_operator.controller.observation import Observation


def set_gated(status: Status, job: Job, observed: Observation, now: datetime) -> Status:
    """Return the status with ``Gated``, if gates hold up the start of the job or have done so."""
    waits = [pod.pending.reason for pod in observed.pods.all if pod.pending and pod.is_live]
    gated = waits.count(Reason.SCHEDULING_GATED)
    state: State
    if gated and status.quorum_first_met_time is None:
        state = "True"
        reason = Reason.SCHEDULING_GATED
        message = f"scheduling gates hold {count(gated, 'pod')}"
    elif condition(status, ConditionType.GATED) is not None:
        state = "False"
        reason = Reason.ADMITTED
        message = "no scheduling gate holds up the start"
    else:
        return status
    return set_condition(
        status, ConditionType.GATED, state, reason, message, generation=job.generation, now=now
    )


def without_limits_on_waiting(job: Job, status: Status) -> Job:
    """Return the job for a coordinator that must not count the time behind gates.

    Until the first quorum, only the operator's startup deadline applies then.
    """
    if condition(status, ConditionType.GATED) is None or status.quorum_first_met_time is not None:
        return job
    quorum = job.spec.quorum.model_copy(update={"loss_grace_period_seconds": 0})
    spec = job.spec.model_copy(update={"startup_deadline_seconds": 0, "quorum": quorum})
    return replace(job, spec=spec)
