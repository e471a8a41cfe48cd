"""Remarks on a run that has no flaw: how to make it faster, and what its best value covers."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.text import first_names
from fedcore.protocol.idle_time import IdleCause
from fedcore.protocol.reasons import FullWork, Uncompressed
from fedcore.runs.caveat_sentences import describe_worker_caveats

if TYPE_CHECKING:
    from fedcore.protocol.idle_time import IdleTime
    from fedcore.runs.summary import RunSummary
    from fedcore.spec.status import IdleStatus


class _IdleAdvice(NamedTuple):
    cause: str
    remedy: str
    place: str = "most of all at"
    """The words before the name of a worker."""


_MAX_NAMES = 5
_IDLE_GUIDE = "docs/guides/compression.md#what-holds-up-a-round"
_COMPRESS = "set transport.compression to true in a new job"
_IDLE: dict[str, _IdleAdvice] = {
    IdleCause.LINK: _IdleAdvice(
        "transfers over a slow or lossy link", "follow any lossy_link warning in the logs"
    ),
    IdleCause.EVALUATION: _IdleAdvice(
        "evaluation", "raise evaluation.everyRounds, or evaluate on fewer samples"
    ),
    IdleCause.WORKER_DISK: _IdleAdvice(
        "loading the model and saving the result", "put that worker's state on a faster disk"
    ),
    IdleCause.SLOW_WORKER: _IdleAdvice(
        "waiting for slower workers", "give them faster machines, or less work", "above all for"
    ),
    IdleCause.LOST_WORKER: _IdleAdvice(
        "waiting for lost workers",
        "find out why they stop, or let them load faster",
        "above all for",
    ),
    IdleCause.COORDINATOR_DISK: _IdleAdvice(
        "the coordinator's disk or bucket",
        "give it a faster one; on EKS, raise the throughput of its gp3 volume",
    ),
    IdleCause.AGGREGATION: _IdleAdvice(
        "aggregation", "give the coordinator more CPU, or speed up the job's strategy"
    ),
}
_FULL_WORK = {
    FullWork.UNABLE: "the worker does not offer partial work, or its script cannot skip epochs",
    FullWork.WHOLE_EPOCHS: "a script stops only between epochs, unless it uses fedcore.batches",
    FullWork.MIN_EPOCHS: "workload.minEpochs equals workload.epochs",
    FullWork.IGNORED: "the training has one batch, or lacks work.report or work.should_stop",
}
_UNCOMPRESSED = {
    Uncompressed.FLOWER: (
        "downloads were not compressed, because a Flower app keeps its own copy of the model"
    ),
    Uncompressed.SAMPLING: (
        "downloads were compressed only for workers that were also sampled in the round before"
    ),
    Uncompressed.SIMULATION: (
        "uploads were not compressed: each simulated client's update was rounded, but workers "
        "send the exact sum of these"
    ),
    Uncompressed.WORKER: "some uploads were not compressed, because a worker does not support that",
}


def describe_speed(summary: RunSummary) -> list[str]:
    """Return sentences on what the workers have waited for, and on options that had no effect."""
    sentences = []
    if summary.idle is not None:
        sentences.append(describe_idle_time(summary.idle, summary.idle.worker))
    sentences += [sentence for _, sentence in describe_worker_caveats(summary.speed_remarks)]
    sentences += [_UNCOMPRESSED[cause] for cause in summary.uncompressed]
    if summary.balancing_saves_percent is not None:
        sentences.append(
            "workers spent much of their time waiting for slower ones; to make the rounds of a new "
            f"job about {summary.balancing_saves_percent}% shorter, set workload.policy to balanced"
        )
    for cause, explanation in _FULL_WORK.items():
        names = [name for name, found in summary.workers_full_work.items() if found is cause]
        if names:
            sentences.append(
                f"the policy balanced cannot give {first_names(names, _MAX_NAMES)} less work: "
                f"{explanation} (see docs/guides/slow-workers.md)"
            )
    return sentences


def describe_idle_time(idle: IdleTime | IdleStatus, worker: str) -> str:
    """Name the largest cause of idle time and its remedy. ``worker`` is the name to show."""
    sentence = f"the workers were not training for {idle.percent}% of the rounds' time"
    advice = _IDLE.get(idle.cause)
    if advice is None:  # a newer coordinator has named it
        return f"{sentence} ({idle.cause})"
    place = f", {advice.place} {worker}" if worker else ""
    remedy = advice.remedy
    if idle.cause == IdleCause.LINK and idle.could_compress:
        remedy = f"{_COMPRESS}, and {remedy}"
    return (
        f"{sentence}; the largest cause, with {idle.cause_percent}%, was {advice.cause}{place}. "
        f"To shorten it, {remedy} (see {_IDLE_GUIDE})"
    )


def describe_best_coverage(summary: RunSummary) -> str:
    """Warn if the best value covers less data than another evaluation; otherwise return nothing."""
    if summary.best is None or not summary.best.coverage:
        return ""
    nouns = {"clients": "simulated clients", "workers": "workers", "samples": "samples"}
    parts = []
    for key, noun in nouns.items():
        if key in summary.best.coverage:
            covered, widest = summary.best.coverage[key]
            parts.append(f"{covered:,} of {widest:,} {noun}")
    return f"covers only {' and '.join(parts)}, so it may not hold for the others"
