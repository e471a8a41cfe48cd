"""The part of ``kubectl fedjob why`` about pods: why they wait, and why they were restarted."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import first_names
from fedcore.jobs.kubernetes.pods import COORDINATOR
from fedcore.protocol.reasons import EndReason
from fedcore.reporting.views.durations import span
from fedcore.reporting.views.explanations import CONDITIONS, EXIT_CODES, EXITS, WAITS, Explanation

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from datetime import datetime

    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.spec.status import LastExit

_NAMED = 4
_MESSAGE_CHARS = 300
_PROBES = "Unhealthy"
UNKNOWN = Explanation("")
ENDED_WAITING = {EndReason.STARTUP_DEADLINE_EXCEEDED, EndReason.QUORUM_LOST}


def named(names: list[str]) -> str:
    """Join names with commas and *and*.

    If there are many, return the first ones and the number of the others.
    """
    if len(names) > _NAMED + 1:
        return first_names(names, _NAMED)
    return names[0] if len(names) == 1 else f"{', '.join(names[:-1])} and {names[-1]}"


def waits(snapshot: Snapshot, now: datetime) -> Iterator[tuple[str, ...]]:
    """Explain why pods do not run yet, or do not exist."""
    if snapshot.end is not None and snapshot.end.reason in ENDED_WAITING:
        yield from _warnings(snapshot)
    if snapshot.end is not None or snapshot.status.start_time is None or snapshot.suspend:
        return
    found: dict[str, list[tuple[str, str]]] = {}
    for index in snapshot.attempts:
        process = COORDINATOR if index is None else f"worker-{index}"
        pod = snapshot.current.get(index)
        if pod is None or (index is None and _condition_explains(snapshot)):
            continue
        # The condition quotes the scheduler.
        if snapshot.queue is not None and pod.waits_for == "Unschedulable":
            continue
        if pod.waits_for:
            found.setdefault(pod.waits_for, []).append((process, pod.message))
        elif not pod.started:
            warning = _warning(snapshot, f"Pod/{pod.name}")
            if warning is not None:
                found.setdefault(warning[0], []).append((process, warning[1]))
    for reason, ones in found.items():
        explanation = WAITS.get(reason, UNKNOWN)
        one = len(ones) == 1
        what = f": {explanation.say} ({reason})" if explanation.say else f": {reason}"
        yield (
            (
                f"{named([process for process, _ in ones])} "
                f"{'is waiting' if one else 'are waiting'}{what}{quoted(ones[0][1])}"
            ),
            explanation.do,
        )
    yield from _missing(snapshot, now)


def _warnings(snapshot: Snapshot) -> Iterator[tuple[str, ...]]:
    """Quote the last warning of each kind about pods.

    Warnings outlive the pods, and show what they were waiting for.
    """
    warnings = [
        one
        for one in snapshot.events
        if one.type == "Warning" and one.about.startswith("Pod/") and one.reason != _PROBES
    ]
    newest = {one.reason: one for one in warnings if not _is_repetition(one.message)}
    for one in list(newest.values())[-_NAMED:]:
        yield (
            (
                f"Last warning about {one.about.removeprefix('Pod/')} "
                f"({one.reason}){quoted(one.message)}"
            ),
        )


def _is_repetition(message: str) -> bool:
    """Return whether this is the kubelet's second event about an image that cannot be pulled."""
    # The first event has the cause. Both have the reason ``Failed``, so only the texts differ.
    return message.startswith("Error: ")


def _condition_explains(snapshot: Snapshot) -> bool:
    """Return whether the coordinator's condition already explains what its pod waits for."""
    ready = snapshot.condition("CoordinatorReady")
    return ready is not None and ready.reason in {
        "Unschedulable",
        "ImagePullFailed",
        "PodCreateFailed",
    }


def _missing(snapshot: Snapshot, now: datetime) -> Iterator[tuple[str, ...]]:
    """Explain why pods do not exist: their restart is delayed, or the API server rejects them."""
    coordinator = snapshot.status.coordinator
    later: list[tuple[int | None, datetime | None]] = [(None, coordinator.not_before)]
    later += [
        (index, one.not_before)
        for index, one in snapshot.entries.items()
        if index < snapshot.replicas and not one.gave_up
    ]
    soon: list[str] = []
    for index, at in later:
        if snapshot.current.get(index) is None and at is not None and at > now:
            process = COORDINATOR if index is None else f"worker-{index}"
            soon.append(f"{process} in {span((at - now).total_seconds())}")
    if soon:
        yield (f"Next {'restart' if len(soon) == 1 else 'restarts'}: {named(soon)}",)
    refusal = snapshot.status.quorum.pod_refusal
    if refusal and not _condition_explains(snapshot):
        yield f"The API server rejects pods{quoted(refusal)}", CONDITIONS["PodCreateFailed"].do


def attempts(snapshot: Snapshot, now: datetime) -> Iterator[tuple[str, ...]]:
    """Summarize restarts and how the last attempts ended."""
    coordinator, workers = snapshot.status.coordinator, snapshot.status.workers
    lost = [
        one
        for one in snapshot.status.worker_indexes
        if one.gave_up and one.index < snapshot.replicas
    ]
    if lost:
        names = named([f"worker-{one.index}" for one in lost])
        yield (
            (
                f"{names} {'is' if len(lost) == 1 else 'are'} not restarted again "
                f"(workers.maxRestartsPerWorker: {snapshot.worker_restarts})"
            ),
        )
    disruptions, max_restarts, max_worker_restarts = (
        workers.disruptions + coordinator.disruptions,
        snapshot.coordinator_restarts,
        snapshot.worker_restarts,
    )
    counts = [
        (
            workers.restarts,
            (
                f"workers were restarted {_times(workers.restarts)} (limit: {max_worker_restarts} "
                "each)"
            ),
        ),
        (
            coordinator.restarts,
            f"the coordinator was restarted {_times(coordinator.restarts)} (limit: {max_restarts})",
        ),
        (disruptions, f"pods were disrupted {_times(disruptions)} (no limit)"),
    ]
    if any(number for number, _ in counts):
        sentence = ", ".join(text for number, text in counts if number)
        yield (sentence[0].upper() + sentence[1:],)
    yield from _exits(snapshot, now)
    from_start = [one for one in snapshot.events if one.reason == "RestartedFromRoundOne"]
    if from_start and snapshot.end is None:
        todo = (
            "do not set coordinator.checkpoint.ephemeral in your next job, so that a restarted "
            "coordinator can continue"
        )
        yield "The coordinator started again at round 1, because it has no volume", todo


def _exits(snapshot: Snapshot, now: datetime) -> Iterable[tuple[str, ...]]:
    """Explain how the last attempts ended, grouped by cause.

    A completed job needs no such explanation.
    """
    if snapshot.end is not None and snapshot.end.type == "Complete":
        return
    alike: dict[tuple[str, int | None], list[tuple[str, LastExit]]] = {}
    ends = [("The coordinator", snapshot.status.coordinator.last_exit)]
    ends += [
        (f"worker-{one.index}", one.last_exit)
        for one in snapshot.status.worker_indexes
        if one.index < snapshot.replicas
    ]
    for process, last in ends:
        if last is not None:
            alike.setdefault((last.reason, last.exit_code), []).append((process, last))
    for (reason, code), ones in alike.items():
        explanation = EXITS.get(reason, UNKNOWN)
        newest = max((last for _, last in ones), key=lambda last: last.time)
        how = explanation.say or "ended"
        how = (
            how
            if len(ones) == 1
            else how.replace("was ", "were ", 1)
            if how.startswith("was ")
            else how
        )
        codes = (
            ""
            if code is None
            else f", exit code {code}: {EXIT_CODES[code]}"
            if code in EXIT_CODES
            else f", exit code {code}"
        )
        processes = named([process for process, _ in ones])
        when = span(max((now - newest.time).total_seconds(), 0))
        cause = "" if reason == "Deleted" else quoted(newest.message)  # its log does not say why
        yield f"{processes} {how} ({reason}{codes}) {when} ago{cause}", explanation.do


def _warning(snapshot: Snapshot, about: str) -> tuple[str, str] | None:
    found = [one for one in snapshot.events if one.about == about and one.type == "Warning"]
    return (found[-1].reason, found[-1].message) if found else None


def quoted(message: str) -> str:
    """Return a colon and the message, shortened and on one line; nothing if it is empty."""
    text = " ".join(message.split()).rstrip(".")
    if not text:
        return ""
    return f": {text if len(text) <= _MESSAGE_CHARS else text[: _MESSAGE_CHARS - 1] + '…'}"


def _times(number: int) -> str:
    return "once" if number == 1 else f"{number} times"
