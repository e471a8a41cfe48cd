"""Put a round's outlook into words, for the live views and for ``why``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import printable, whole_percent
from fedcore.reporting.views.durations import span

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.protocol.progress_response import RoundOutlook, WorkerProgress

_NAMED_WORKERS = 3


def percent(done: float) -> str:
    """Format a fraction of some work, for example ``40 %``."""
    return f"{whole_percent(done)} %"


def describe_outlook(round_number: int, outlook: RoundOutlook, labels: Mapping[str, str]) -> str:
    """Say how far a round is and for whom it waits, without a final period.

    For example: ``Round 3 is 80 % done, with about 20 min left; it waits for clinic (lost at 40 %),
    worker-1 (62 %, 20 min left)``. ``labels`` has the names of the workers' sites.
    """
    sentence = f"Round {round_number} is {percent(outlook.done)} done"
    if outlook.left_s:
        sentence += f", with about {span(outlook.left_s)} left"
    named = [_describe_worker(worker, labels) for worker in outlook.workers[:_NAMED_WORKERS]]
    if not named:
        return sentence
    sentence += f"; it waits for {', '.join(named)}"
    others = outlook.awaited - len(named)
    return f"{sentence} and {others} more" if others > 0 else sentence


def _describe_worker(worker: WorkerProgress, labels: Mapping[str, str]) -> str:
    label = printable(labels.get(worker.worker) or worker.worker)
    if worker.lost:
        return f"{label} (lost at {percent(worker.done)})"
    if worker.left_s:
        return f"{label} ({percent(worker.done)}, {span(worker.left_s)} left)"
    return f"{label} ({percent(worker.done)})"


def describe_forecast(
    round_number: int,
    outlook: RoundOutlook | None,
    run_seconds_left: float | None,
    labels: Mapping[str, str],
) -> list[str]:
    """Return the sentences of ``why`` on the open round and on the end of training."""
    sentences = []
    if outlook is not None:
        sentences.append(describe_outlook(round_number, outlook, labels))
    if run_seconds_left:
        sentences.append(f"At this pace, the last round ends in about {span(run_seconds_left)}")
    return sentences
