"""End a job that cannot succeed, because its workers fail in the same way or have been given up."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.repeated_failures import Failure
from fedcore.engine.state import EndRequest
from fedcore.protocol.causes import DepartureCause
from fedcore.protocol.reasons import EndReason

if TYPE_CHECKING:
    from fedcore.engine.membership import Worker
    from fedcore.engine.round_protocol import RoundProtocol
    from fedcore.engine.state import SharedState
    from fedcore.protocol.causes import Departure


def note_departure(state: SharedState, worker: Worker, departure: Departure) -> None:
    """Give up a worker that does not fit the job, and count the failure of one that has crashed."""
    # Never give up on a site: its operator may repair it at any time.
    if worker.index in state.spec.workers.site_slots:
        return
    # `lines` is the worker's description of its failure. Without it, there is nothing to compare
    # with other failures or to tell the user.
    if not departure.lines:
        return
    if departure.cause == DepartureCause.INVALID:
        message = f"{worker.name} cannot take part: {departure.detail}"
        state.given_up[worker.index] = msg.GiveUpWorker(
            worker.index, message, EndReason.NON_RETRYABLE_EXIT
        )
    elif departure.cause == DepartureCause.CRASHED and worker.trains:
        note_failure(state, worker, Failure.of_crash(departure))


def note_failure(state: SharedState, worker: Worker, failure: Failure) -> None:
    """Record a failure, and end the job if too many workers have failed in the same way."""
    state.failures.add(worker.index, failure)
    if state.end is not None or _has_valid_update_in_round(state):
        return
    # A task that succeeded in an earlier round may succeed again after a restart. A rejected
    # update gets no such benefit of the doubt, because a retry starts from the same weights and
    # seed.
    has_closed_round = bool(state.version)
    if failure.reason is EndReason.TASK_FAILED and has_closed_round:
        return

    trainers = state.spec.workers.trainers
    tolerated = trainers - state.required
    # A site can repair its data, so its failure ends the job only if all workers share it.
    if worker.index in state.spec.workers.site_slots:
        tolerated = trainers - 1
    affected = state.failures.count_workers(failure)
    if affected > tolerated and state.failures.is_repeated(failure):
        state.stop(EndRequest(failure.reason, failure.describe(affected, trainers)))


def with_root_cause(state: SharedState, ending: EndRequest) -> EndRequest:
    """Blame the task if its error is why too many workers have used up their restarts."""
    failure = state.failures.most_common()
    if ending.reason != EndReason.QUORUM_UNREACHABLE or failure is None:
        return ending
    trainers = state.spec.workers.trainers
    affected = state.failures.count_workers(failure)
    breaks_quorum = affected > trainers - state.required
    is_task_error = failure.reason is EndReason.TASK_FAILED
    if is_task_error and breaks_quorum and state.failures.is_repeated(failure):
        return EndRequest(failure.reason, failure.describe(affected, trainers))
    return ending


def _has_valid_update_in_round(state: SharedState) -> bool:
    """Return whether the open round has a valid update, which shows that the task can work."""
    if state.exchange is not None:
        return state.exchange.has_updates
    return state.open_round is not None and state.open_round.accepted > 0


def check_given_up(state: SharedState, protocol: RoundProtocol) -> EndRequest | None:
    """Return an end request if the workers that have not been given up cannot form a quorum."""
    given_up = state.given_up_trainers
    if not given_up:
        return None
    trainers = state.spec.workers.trainers
    remaining = set(range(trainers)) - {worker.index for worker in given_up}
    if protocol.count_usable(remaining) >= state.required:
        return None

    # The message names what is lacking: either the protocol's own condition, or simply enough
    # workers.
    if len(remaining) >= state.required:
        requirement = protocol.describe_requirement()
    else:
        requirement = count(state.required, "is required", "are required")
    latest = given_up[-1]
    failed = f"{len(given_up)} of {count(trainers, 'worker has', 'workers have')} failed"
    return EndRequest(latest.reason, f"{failed} permanently, but {requirement}: {latest.message}")
