"""Remarks on a run that has no flaw: how to make it faster, and what its best value covers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import first_names
from fedcore.protocol.reasons import FullWork, Uncompressed

if TYPE_CHECKING:
    from fedcore.runs.summary import RunSummary

_MAX_NAMES = 5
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
    """Return sentences that recommend compression or balancing, or say where they had no effect."""
    if summary.slow_transfer_percent is None:
        sentences = [_UNCOMPRESSED[cause] for cause in summary.uncompressed]
    else:
        sentences = [recommend_compression(summary.slow_transfer_percent)]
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


def recommend_compression(transfer_percent: int) -> str:
    """Return the advice for a job whose transfers take this share of its time."""
    return (
        f"transfers of weights took {transfer_percent}% of the rounds' time; to shorten them in a "
        "new job, set transport.compression to true"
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
