"""Compare the stored files of a run with its event log, to find out what a restarted coordinator
can use and what is lost.
"""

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
from fedcore.protocol.strategy import NOTES

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.coordinator.storage.checkpoints import Damage, StoredVersion
    from fedcore.coordinator.storage.held_sums import HeldSums
    from fedcore.privacy.secure_aggregation.rounds import HeldSum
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
    """Return the state after a restart, given the state of the event log, the damaged checkpoints,
    and the newest intact one.

    Whatever other code than ``code`` has prepared for the next round is not used. Checkpoints and
    masked sums record their own code, so this also holds if the coordinator is restarted before it
    has replaced them.

    Raises
    ------
    StartupError
        All checkpoints of a run that has trained are missing.
    """
    version = None if resumed is None else resumed.version
    logged, rollbacks = past.checkpointed, len(past.rollbacks)
    lost = [one.problem for one in damage if _is_newer(one.version, version)]
    if version is None and logged:
        raise StartupError(
            f"the run has {count(logged, 'round')}, but no checkpoint. Restore versions/ from a "
            "backup, or use another directory"
        )
    if not lost and logged is not None and _is_newer(logged, version):
        lost.append(f"the checkpoint of version {logged} is missing")
    held = None
    if not lost and version is not None and sums is not None:
        try:
            held = sums.read(version + 1, rollbacks)
        except ValueError as error:
            lost.append(str(error))
        # The workers were told that it had not counted, and have discarded their state.
        if held is not None and past.stopped_early:
            held, lost = (
                None,
                [f"the sum of round {version + 1} was discarded when the run stopped early"],
            )
        elif held is not None and held.code != code:
            held, lost = (
                None,
                [f"the sum of round {version + 1} was discarded because the code has changed"],
            )
    events: list[Event] = [
        FileDamaged(version=one.version, problem=one.problem)
        for one in damage
        if not _is_newer(one.version, version)
    ]
    if lost:
        events.append(RolledBack(version=version, problem="; ".join(lost)))
    state = {} if resumed is None else resumed.state
    is_changed = state.get("code") != code
    # An evaluation from before the checkpoint was written is about the global model that this one
    # has replaced.
    evaluations = [
        one
        for one in past.evaluations
        if one.version == version and one.resume >= state.get("resume", 0)
    ]
    has_request = NOTES in state and state[NOTES]["done"] is None
    return Recovery(
        events,
        rollbacks + bool(lost),
        evaluations,
        held,
        is_changed and version == 0,
        is_changed and has_request,
    )


def _is_newer(version: int, other: int | None) -> bool:
    return other is None or version > other


def append_missing_events(log: EventLog, resumed: StoredVersion) -> None:
    """Append the events that are missing because the coordinator crashed right after it had written
    a version.

    The checkpoint contains these events. They get the time of the last logged event, so that the
    interruption does not count as running time. A round may have closed more than once, if its
    first checkpoint was damaged, so only events since its last opening count as already logged.
    """
    opened_at = None
    logged: set[tuple[object, ...]] = set()
    last = None if log.last is None else log.last.time
    for event in log.past(RoundOpened, RoundClosed, VersionEvaluated):
        if isinstance(event, RoundOpened) and event.round == resumed.version:
            opened_at, logged = event.time, set()
        else:
            logged.add(
                (event.event, getattr(event, "round", None), getattr(event, "version", None))
            )
    for name, fields in resumed.state.get("closed", []):
        if (name, fields.get("round"), fields.get("version")) in logged:
            continue
        missing = parse_event({"event": name, **fields})
        assert missing is not None
        if isinstance(missing, RoundClosed):
            missing = missing.model_copy(update={"opened_at": opened_at})
        log.append(missing, resume=resumed.state["resume"], time=last)
