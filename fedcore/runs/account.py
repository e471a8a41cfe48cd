"""The account of a run that every backend gives: who took part, and whether the run can go on."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import count, first_names, printable
from fedcore.spec.status import MISSING_CHARS, DegradationStatus, SummaryStatus

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from fedcore.runs.summary import RunSummary
    from fedcore.spec.status import Resumption

_MIN_MISSED_ROUNDS = 2
_MIN_MISSED_SHARE = 0.2
"""A worker that has missed at least this many of its rounds, and this share of them, is named."""
_MAX_NAMES = 5
_MAX_REASONS = 2


def describe_absences(summary: RunSummary) -> Iterator[str]:
    """Yield a sentence each on the workers that have missed all rounds, many, or the last one."""
    if summary.workers_left_out and summary.rounds_completed:
        workers = first_names(summary.workers_left_out, _MAX_NAMES)
        rounds = count(summary.rounds_completed, "round")
        whose = "its" if len(summary.workers_left_out) == 1 else "their"
        # The sums across sites are stored with the model, and were made before the rounds.
        model = "this model's weights" if summary.sums else "this model"
        yield f"{workers} took part in 0 of {rounds}: {whose} data is not in {model}"

    labels = []
    for name, worker in summary.participation.items():
        missed = worker.rounds_selected - worker.rounds_counted
        is_much = missed >= max(_MIN_MISSED_ROUNDS, _MIN_MISSED_SHARE * worker.rounds_selected)
        if is_much and name not in summary.workers_left_out:
            labels.append(
                f"{name} (counted in {worker.rounds_counted} of {worker.rounds_selected} rounds)"
            )
    if labels:
        yield f"the model underrepresents the data of {first_names(labels, _MAX_NAMES)}"

    lacked = summary.last_round_lacked
    if lacked.keys() - set(summary.workers_left_out):
        yield (
            f"the last round lacked {first_names(list(lacked), _MAX_NAMES)}, with "
            f"{sum(lacked.values()):.0%} of the samples; to make up for that, add a round"
        )


def describe_final_evaluation(summary: RunSummary) -> Iterator[str]:
    """Yield a sentence if the final model was not evaluated, or not by all workers."""
    missing = _list_by_reason(summary.workers_not_evaluating)
    if summary.metrics_missing:
        sentence = "the final model was not evaluated"
        if summary.best is not None:
            sentence += ", so the best model is chosen without it"
    elif summary.metrics and summary.metrics_workers is not None:
        evaluated, most = summary.metrics_workers
        sentence = (
            f"only {evaluated} of {most} workers have evaluated the final model, which may do "
            "worse on the others' data"
        )
    elif missing:
        sentence = "not all workers have evaluated the final model"
    else:
        return
    yield f"{sentence}; the evaluation lacked {missing}" if missing else sentence


def _list_by_reason(reasons: Mapping[str, str]) -> str:
    """Return a list such as ``worker-0, worker-2 (the worker was lost)``."""
    workers_by_reason: dict[str, list[str]] = {}
    for worker, reason in reasons.items():
        workers_by_reason.setdefault(reason, []).append(worker)
    labels = [
        f"{first_names(workers, _MAX_NAMES)} ({printable(reason)})"
        for reason, workers in workers_by_reason.items()
    ]
    return first_names(labels, _MAX_REASONS)


def for_status(summary: RunSummary, resumption: Resumption | None = None) -> SummaryStatus:
    """Return the part of a summary that the operator copies into the status of a job."""
    sentences = [*describe_final_evaluation(summary), *describe_absences(summary)]
    absences = tuple(sentence[:MISSING_CHARS] for sentence in sentences)
    return SummaryStatus(
        rounds=summary.rounds_completed,
        absences=absences,
        degradation=_degradation_status(summary),
        resumption=resumption,
    )


def _degradation_status(summary: RunSummary) -> DegradationStatus | None:
    found = summary.degradation
    if found is None:
        return None
    last = "" if found.last is None else str(found.last)
    return DegradationStatus(metric=found.metric, first=str(found.first), last=last)
