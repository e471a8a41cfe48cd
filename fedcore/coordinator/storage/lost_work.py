"""Compare a run's files with its event log, to find what a restart can use and what is lost."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.text import count
from fedcore.coordinator.errors import StartupError
from fedcore.protocol.events import (
    FileDamaged,
    RolledBack,
    RoundClosed,
    RoundOpened,
    VersionEvaluated,
    parse_event,
)
from fedcore.protocol.reasons import Outcome
from fedcore.protocol.strategy import NOTES

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.coordinator.storage.checkpoints import Damage, StoredVersion
    from fedcore.coordinator.storage.held_sums import HeldSums
    from fedcore.privacy.secure_aggregation.exchange import HeldSum
    from fedcore.protocol.events import Event
    from fedcore.runs.event_log import EventLog
    from fedcore.runs.state import RunState


class Recovery(NamedTuple):
    """What a coordinator starts with, besides its checkpoint."""

    events: list[Event]
    """Events that report damage or a rollback. The caller logs them."""
    rollbacks: int
    """How often the run has been rolled back, including now."""
    evaluations: list[VersionEvaluated]
    """The logged evaluations of the checkpoint's global model."""
    held: HeldSum | None
    """The stored masked sum of the round after the checkpoint, if any."""
    starts_over: bool = False
    """Whether to ignore the checkpoint, because it has only the initial weights that other code has
    created."""
    is_request_outdated: bool = False
    """Whether the checkpoint has a request that a strategy with other code has made."""


def recover(
    past: RunState,
    damage: Sequence[Damage],
    resumed: StoredVersion | None,
    sums: HeldSums | None,
    code: str | None = None,
) -> Recovery:
    """Return what a coordinator can start with, and the events that report what is lost.

    ``past`` is the state of the event log, ``damage`` lists the damaged checkpoints, and
    ``resumed`` is the newest intact one.

    ``code`` identifies the job's current code. Whatever other code has prepared for the next round
    is not used. Checkpoints and masked sums record their own code, so this also holds if the
    coordinator is restarted before it has replaced them.

    Raises
    ------
    StartupError
        All checkpoints of a run that has trained are missing.
    """
    version = None if resumed is None else resumed.version
    rollbacks = len(past.rollbacks)

    # 1. Find what is lost after the checkpoint: later checkpoints, or the masked sum of the next
    #    round. Any such loss rolls the run back.
    losses = _lost_checkpoints(past, damage, version)
    masked_sum = None
    if not losses and resumed is not None and sums is not None:
        try:
            masked_sum = _read_usable_sum(sums, resumed, past, code)
        except ValueError as error:
            losses.append(str(error))

    # 2. Damage to earlier versions is only reported.
    events: list[Event] = [
        FileDamaged(version=damaged.version, problem=damaged.problem)
        for damaged in damage
        if not _is_newer(damaged.version, version)
    ]
    if losses:
        events.append(RolledBack(version=version, problem="; ".join(losses)))
        rollbacks += 1

    # 3. Keep the evaluations of the checkpoint's model. `resume` numbers the coordinator's
    #    processes. An evaluation by a process before the one that wrote the checkpoint is about an
    #    older model with the same version, which the checkpoint has replaced.
    state = {} if resumed is None else resumed.state
    written_in_resume = state.get("resume", 0)
    evaluations = [
        evaluation
        for evaluation in past.evaluations.of_version(version)
        if evaluation.resume >= written_in_resume
    ]

    # 4. If the job's code has changed, the new code has to create the initial weights again if no
    #    round has closed yet, and to repeat a strategy's pending request.
    has_code_changed = state.get("code") != code
    has_strategy = NOTES in state
    has_pending_request = has_strategy and state[NOTES]["done"] is None
    return Recovery(
        events,
        rollbacks,
        evaluations,
        masked_sum,
        starts_over=has_code_changed and version == 0,
        is_request_outdated=has_code_changed and has_pending_request,
    )


def _lost_checkpoints(past: RunState, damage: Sequence[Damage], version: int | None) -> list[str]:
    """Describe the checkpoints after ``version`` that are damaged, or logged but missing."""
    logged_version = past.checkpointed
    # Starting again from round 1 would hide the loss. Only version 0 can simply be made again.
    if version is None and logged_version:
        raise StartupError(
            f"the run has {count(logged_version, 'round')}, but no checkpoint. Restore versions/ "
            "from a backup, or use another directory"
        )
    losses = [damaged.problem for damaged in damage if _is_newer(damaged.version, version)]
    if not losses and logged_version is not None and _is_newer(logged_version, version):
        losses.append(f"the checkpoint of version {logged_version} is missing")
    return losses


def _read_usable_sum(
    sums: HeldSums, resumed: StoredVersion, past: RunState, code: str | None
) -> HeldSum | None:
    """Return the stored sum of the next round, if any. Raise ValueError if it must not be used."""
    round_number = resumed.version + 1
    held = sums.read(resumed.state["run_id"], round_number, len(past.rollbacks))
    if held is None:
        return None
    # When the run stopped early, the workers were told that this round had not counted, and have
    # discarded their state from it.
    if past.stopped_early:
        raise ValueError(
            f"the sum of round {round_number} was discarded when the run stopped early"
        )
    if held.code != code:
        raise ValueError(
            f"the sum of round {round_number} was discarded because the code has changed"
        )
    return held


def _is_newer(version: int, other: int | None) -> bool:
    return other is None or version > other


def append_missing_events(log: EventLog, resumed: StoredVersion) -> None:
    """Append the events that a crash right after the checkpoint has kept out of the log.

    The checkpoint contains these events. They get the time of the last logged event, so that the
    interruption does not count as running time. A round may have closed more than once, if its
    first checkpoint was damaged, so only events since its last opening count as already logged.
    """
    opened_at = None
    logged: set[tuple[object, ...]] = set()
    last_time = None if log.last is None else log.last.time
    # Collect the events that are logged already, each identified by its name, round and version.
    # Start again whenever the checkpoint's round is opened.
    for event in log.past(RoundOpened, RoundClosed, VersionEvaluated):
        if isinstance(event, RoundOpened) and event.round == resumed.version:
            opened_at = event.time
            logged = set()
        elif isinstance(event, RoundClosed) and event.outcome == Outcome.ABORTED:
            # A continued run may complete this round from its masked sum, without a new opening.
            continue
        else:
            round_number = getattr(event, "round", None)
            version = getattr(event, "version", None)
            logged.add((event.event, round_number, version))

    # "closed" has the events of the round that produced the checkpoint.
    for name, fields in resumed.state.get("closed", []):
        if (name, fields.get("round"), fields.get("version")) in logged:
            continue
        missing = parse_event({"event": name, **fields})
        assert missing is not None
        if isinstance(missing, RoundClosed):
            missing = missing.model_copy(update={"opened_at": opened_at})
        log.append(missing, resume=resumed.state["resume"], time=last_time)
