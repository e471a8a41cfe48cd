"""What must be true of every status that the operator writes, and of every step from one status to
the next.

The cluster model, the reconciler's tests and the tests on a real API server all call
`check_status`. Each invariant returns whether it holds; its name is the failure's message.
"""

from __future__ import annotations

import re

from fedcore.protocol.reasons import EndReason
from fedcore_operator.api.conditions import condition, is_finished, is_true

TRAINING = {"Running", "Degraded"}


def _reason(status, kind):
    found = condition(status, kind)
    return None if found is None else found.reason


# -- one status ------------------------------------------------------------------------------------


def the_end_is_in_conditions_phase_and_time_alike(status):
    ends = [
        phase
        for kind, phase in (("Complete", "Succeeded"), ("Failed", "Failed"))
        if condition(status, kind) is not None
    ]
    return ends == [status.phase] * (status.phase in {"Succeeded", "Failed"}) and bool(ends) == (
        status.completion_time is not None
    )


def a_failure_has_a_known_reason_and_a_message(status):
    failed = condition(status, "Failed")
    return failed is None or (failed.reason in set(EndReason) and bool(failed.message))


def a_job_is_stalled_exactly_while_it_is_refused(status):
    accepted = condition(status, "Accepted")
    is_refused = (
        accepted is not None and accepted.status == "False" and accepted.reason != "Finished"
    )
    return (is_true(status, "Stalled"), _reason(status, "Stalled")) == (
        (True, accepted.reason) if is_refused else (False, None)
    )


def a_job_runs_exactly_while_it_has_a_quorum(status):
    return is_finished(status) or (status.phase == "Running") == is_true(status, "QuorumMet")


def a_job_that_does_not_run_says_why(status):
    # An accepted job is Pending only until its first pods have been created.
    return status.phase in {"Running", "Pending"} or bool(status.reason)


def a_quorum_is_not_claimed_with_too_few_workers(status):
    quorum = condition(status, "QuorumMet")
    counts = quorum and re.search(
        r"(\d+) of \d+ (?:worker is|workers are) ready, (\d+) (?:is|are) required", quorum.message
    )
    return not counts or quorum.status != "True" or int(counts[1]) >= int(counts[2])


def a_queued_job_has_no_coordinator(status):
    is_queued = is_true(status, "Queued")
    has_queue = status.gang_scheduler or status.workload
    if is_queued and (status.coordinator.started or not has_queue):
        return False
    return (is_queued or is_true(status, "Gated")) == (status.phase == "Queued")


def a_job_that_has_succeeded_waits_for_nobody(status):
    return status.phase != "Succeeded" or not status.progress.missing


def the_round_is_not_behind_the_result(status):
    return (0 if status.progress is None else status.progress.round) >= (
        0 if status.result is None else status.result.rounds
    )


def the_columns_show_the_fields(status):
    progress, workers = status.progress, status.workers
    displays = {"", f"{workers.ready}/{workers.desired}"}
    disruptions = workers.disruptions + status.coordinator.disruptions
    return (
        (progress is None or progress.display == f"{progress.round}/{progress.total_rounds}")
        and workers.display in displays
        and status.restarts == workers.restarts + status.coordinator.restarts
        and status.replaced_pods == status.restarts + disruptions
    )


def the_absence_of_an_operator_would_be_noticed(status):
    """`kubectl fedjob why` reads the heartbeat.

    It must not be overdue in a job that needs no operator.
    """
    if is_finished(status) or status.phase == "Suspended":
        return status.last_heartbeat_time is None
    return status.last_heartbeat_time is not None or _reason(status, "Accepted") == "InvalidJob"


# -- one step --------------------------------------------------------------------------------------


def only_a_job_that_has_run_is_degraded(before, after):
    return after.phase != "Degraded" or before.phase in TRAINING


def a_job_that_has_run_does_not_start_again(before, after):
    if after.workload is not None and after.phase == "Queued":
        return after.attempt_base > before.attempt_base or before.phase not in TRAINING
    return before.phase not in TRAINING or after.phase not in {"Pending", "Queued", "Starting"}


def no_deadline_passes_in_the_queue(before, after):
    deadlines = {EndReason.STARTUP_DEADLINE_EXCEEDED, EndReason.DEADLINE_EXCEEDED}
    if not is_true(before, "Queued"):  # behind scheduling gates, other pods may be active
        deadlines.remove(EndReason.DEADLINE_EXCEEDED)
    return before.phase != "Queued" or after.ending is None or after.ending.reason not in deadlines


def an_end_stays_until_the_job_is_continued(before, after):
    def end(status):
        return (
            status.phase,
            status.result,
            status.completion_time,
            condition(status, "Complete"),
            condition(status, "Failed"),
        )

    return (
        not is_finished(before)
        or after.continuation != before.continuation
        or end(after) == end(before)
    )


def counters_do_not_fall_until_the_job_is_continued(before, after):
    def counters(status):
        entries = {
            "coordinator": status.coordinator,
            **{entry.index: entry for entry in status.worker_indexes},
        }
        found = {
            (who, name): getattr(entry, name)
            for who, entry in entries.items()
            for name in ("attempt", "restarts", "disruptions")
        }
        return found | {
            "base": status.attempt_base,
            "restarts": status.restarts,
            "disruptions": status.workers.disruptions,
        }

    new = counters(after)
    return after.continuation != before.continuation or all(
        new.get(key, -1) >= value for key, value in counters(before).items()
    )


OF_A_STATUS = (
    the_end_is_in_conditions_phase_and_time_alike,
    a_failure_has_a_known_reason_and_a_message,
    a_job_is_stalled_exactly_while_it_is_refused,
    a_job_runs_exactly_while_it_has_a_quorum,
    a_job_that_does_not_run_says_why,
    a_quorum_is_not_claimed_with_too_few_workers,
    a_queued_job_has_no_coordinator,
    a_job_that_has_succeeded_waits_for_nobody,
    the_round_is_not_behind_the_result,
    the_columns_show_the_fields,
    the_absence_of_an_operator_would_be_noticed,
)
OF_A_STEP = (
    only_a_job_that_has_run_is_degraded,
    a_job_that_has_run_does_not_start_again,
    no_deadline_passes_in_the_queue,
    an_end_stays_until_the_job_is_continued,
    counters_do_not_fall_until_the_job_is_continued,
)


def broken_invariants(status, before=None):
    """Return the names of the invariants that a status breaks.

    ``before`` is the status directly before it, if that is known.
    """
    if not status.conditions:  # no operator has seen the job
        return []
    broken = [invariant for invariant in OF_A_STATUS if not invariant(status)]
    broken += [
        invariant for invariant in OF_A_STEP if before is not None and not invariant(before, status)
    ]
    return [invariant.__name__ for invariant in broken]


def check_status(status, before=None):
    """Assert that a status breaks no invariant."""
    broken = broken_invariants(status, before)
    assert not broken, (
        f"not true: {', '.join(broken)}\nstatus: {status.to_api()}\n"
        f"before: {before and before.to_api()}"
    )
