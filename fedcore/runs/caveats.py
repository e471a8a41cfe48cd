"""Put the flaws of a run's result into words.

Workers report some of them (`fedcore.protocol.caveats`), and the others follow from the summary.
The sentences are here and not in `fedcore.reporting`, because the coordinator writes them into the
status of its job.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import count, first_names, printable
from fedcore.metrics.placeholders import needs_positives
from fedcore.metrics.pooling import POOR_RESOLUTION
from fedcore.protocol.reasons import EndReason
from fedcore.runs.caveat_sentences import describe_worker_caveats
from fedcore.spec.main_metric import TEST_PREFIX

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from fedcore.runs.summary import RunSummary

_MIN_MISSED_ROUNDS = 2
_MIN_MISSED_SHARE = 0.2
"""A worker that has missed at least this many of its rounds, and this share of them, is named."""
_MAX_NAMES = 5
_MAX_METRICS = 8
_MAX_REASONS = 2
SITES = "sites"
"""The kind of the sentences about what sites have said, and about what has not reached them."""


def describe_caveats(summary: RunSummary, omitted_metrics: Collection[str] = ()) -> list[str]:
    """Return a sentence for each flaw of the result, such as workers whose data is not in it.

    ``omitted_metrics`` were computed, but are withheld from this summary.
    """
    # A summary that was made from a job's status already has the coordinator's sentences.
    if summary.stated_caveats:
        return summary.stated_caveats
    return [sentence for _, sentence in list_caveats(summary, omitted_metrics)]


def list_caveats(
    summary: RunSummary, omitted_metrics: Collection[str] = ()
) -> list[tuple[str, str]]:
    """Return the caveats of `describe_caveats` as pairs of kind and sentence, the gravest first."""
    return [
        *_of_kind("degradation", _about_degradation(summary)),
        *_of_kind("epsilon", _about_epsilon(summary)),
        *_of_kind("final_evaluation", describe_final_evaluation(summary)),
        *_of_kind("same_rows", _about_same_rows(summary)),
        *_of_kind("absences", describe_absences(summary)),
        *_of_kind("unfinished", _about_unfinished_workers(summary)),
        *describe_worker_caveats(summary.caveats),
        *_of_kind("claimed_epsilon", _about_claimed_epsilons(summary)),
        *_of_kind("inherited_sums", _about_inherited_sums(summary)),
        *_of_kind(SITES, _about_sites(summary)),
        *_of_kind("undefined_metrics", _about_undefined_metrics(summary)),
        *_of_kind("missing_metrics", _about_missing_metrics(summary, omitted_metrics)),
        *_of_kind("inexact_metrics", _about_inexact_metrics(summary)),
        *_of_kind("inexact_metrics", _about_classes(summary)),
        *_of_kind("target", _about_target(summary)),
        *_of_kind("incidents", _about_incidents(summary)),
    ]


def _of_kind(kind: str, sentences: Iterator[str]) -> list[tuple[str, str]]:
    return [(kind, sentence) for sentence in sentences]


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
        missed_many = missed >= max(_MIN_MISSED_ROUNDS, _MIN_MISSED_SHARE * worker.rounds_selected)
        if missed_many and name not in summary.workers_left_out:
            labels.append(
                f"{name} (counted in {worker.rounds_counted} of {worker.rounds_selected} rounds)"
            )
    if labels:
        yield f"the model underrepresents the data of {first_names(labels, _MAX_NAMES)}"

    lacked = summary.last_round_lacked
    not_named_above = lacked.keys() - set(summary.workers_left_out)
    if not_named_above:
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


def describe_note(site: str, note: str) -> str:
    """Quote a site's note, which is untrusted text."""
    return f'{site} says: "{printable(note)}"'


def _about_degradation(summary: RunSummary) -> Iterator[str]:
    found = summary.degradation
    # The end of a job that has diverged says the same.
    if found is None or summary.reason == EndReason.DIVERGED:
        return
    last = "NaN or infinity" if found.last is None else f"{found.last:.4g}"
    yield (
        f"the model is far worse than at the start: {printable(found.metric)} went from "
        f"{found.first:.4g} to {last}; try a lower learning rate, and check the data of each site"
    )


def _about_same_rows(summary: RunSummary) -> Iterator[str]:
    if summary.metrics_same_rows:
        yield (
            "all workers have evaluated the same rows, which count once; unless they share a test "
            "set on purpose, give each worker its own data with --data"
        )


def _about_unfinished_workers(summary: RunSummary) -> Iterator[str]:
    if summary.workers_unfinished:
        labels = [f"{name} ({reason})" for name, reason in summary.workers_unfinished.items()]
        yield f"{first_names(labels, _MAX_NAMES)} could not finish with the final model"


def _about_epsilon(summary: RunSummary) -> Iterator[str]:
    if summary.job_epsilon is not None:
        earlier = count(summary.earlier_runs, "earlier run")
        sentence = (
            f"epsilon is {summary.epsilon:.2f} together with {earlier}, and "
            f"{summary.job_epsilon:.2f} for this job alone"
        )
        if summary.epsilon_incomplete:
            sentence += "; neither covers the training before that, whose cost is unknown"
        yield sentence
    elif summary.epsilon_incomplete:
        yield (
            "epsilon covers only this job; if its start file was trained on the same data, the "
            "model may reveal more"
        )


def _about_inherited_sums(summary: RunSummary) -> Iterator[str]:
    if summary.sums_inherited:
        names = printable(first_names(summary.sums_inherited, _MAX_NAMES))
        yield (
            f"sums come from the start file, and not from this job's data: {names}; to renew a "
            "sum, give it another name"
        )


def _about_claimed_epsilons(summary: RunSummary) -> Iterator[str]:
    claims = summary.claimed_epsilons
    if claims:
        yield (
            f"the script claims epsilon {max(claims.values()):.2f} at delta "
            f"{summary.claimed_delta:g} for the updates of "
            f"{first_names(sorted(claims), _MAX_NAMES)}; this is unverified, and covers no metrics"
        )


def _about_sites(summary: RunSummary) -> Iterator[str]:
    if summary.sites_undelivered:
        sites = first_names(summary.sites_undelivered, _MAX_NAMES)
        yield f"the final model has not reached {sites} yet"
    if summary.sites_without_results:
        sites = first_names(summary.sites_without_results, _MAX_NAMES)
        yield f"the results have not reached {sites} yet"
    for site, note in summary.site_notes.items():
        yield describe_note(site, note)


def _about_undefined_metrics(summary: RunSummary) -> Iterator[str]:
    # Metrics that concern the same workers, and were treated alike, share a sentence.
    groups: dict[tuple[tuple[str, ...], bool], list[str]] = {}
    for name, affected in summary.metrics_undefined.items():
        is_left_out = needs_positives(name) and name in summary.metrics_partial
        groups.setdefault((tuple(affected), is_left_out), []).append(name)
    for (workers, is_left_out), names in groups.items():
        effect = "distorts the mean of the sites"
        if is_left_out:
            effect = "is left out of the mean, although the model may really find nothing there"
        yield printable(
            f"{first_names(names, _MAX_METRICS)} stayed at 0 or -1 at "
            f"{first_names(list(workers), _MAX_NAMES)}; such a value is probably undefined, as on "
            f"data with no positives, and {effect}; return a pooled metric of fedcore.metrics from "
            "evaluate, which fedcore.federate takes too"
        )


def _about_missing_metrics(summary: RunSummary, omitted_metrics: Collection[str]) -> Iterator[str]:
    """Warn of metrics that have no value, or that could not be compared between rounds.

    ``omitted_metrics`` were computed, but are withheld from this summary.
    """
    if summary.rounds_inexact:
        outcome = "there is no best model" if summary.best is None else "the best model ignores it"
        yield (
            f"{summary.main_metric} has wide bounds or leaves out infinite values in "
            f"{_name_rounds(summary.rounds_inexact)}, so {outcome}"
        )
    elif summary.main_metric and summary.best is None:
        reported = sorted(summary.metrics or summary.initial_metrics or ["none"])
        yield (
            f"no evaluation had {summary.main_metric} (evaluation.metric), so there is no best "
            f"model; reported: {first_names(reported, _MAX_METRICS)}"
        )
    if summary.metrics_not_reported:
        missing = printable(first_names(summary.metrics_not_reported, _MAX_METRICS))
        yield (
            f"no site sent {missing} (study.metrics); ask for a trainer's metric without its "
            "prefix, such as dice for val/dice, and check that the sites have minCount rows for it"
        )
    # The job has evaluators, so its final metrics should include some from the test set.
    if summary.evaluators and summary.metrics is not None:
        names = [*summary.metrics, *omitted_metrics]
        if not any(name.startswith(TEST_PREFIX) for name in names):
            # If the evaluators' sites are unknown, name the field of the job instead.
            sites = first_names(summary.validation_sites or ["workers.evaluators"], _MAX_NAMES)
            yield (
                f"no worker of {sites} sent metrics for the final model, so there is no result on "
                "the test set"
            )
    if summary.metrics_failed:
        rounds: set[int] = set()
        for numbers in summary.metrics_failed.values():
            rounds.update(numbers)
        metrics = first_names(list(summary.metrics_failed), _MAX_METRICS)
        yield (
            f"NaN or infinity at some worker left {_name_rounds(rounds)} without a value of "
            f"{metrics}; return None for a metric that is only undefined on a site's data"
        )
    if summary.rounds_not_compared:
        yield (
            f"{summary.main_metric} covers too little data in "
            f"{_name_rounds(summary.rounds_not_compared)} to compare it with earlier rounds"
        )
    if summary.best_since_round is not None:
        yield (
            f"the best model was chosen from round {summary.best_since_round} on; an earlier one "
            "may be better, but was evaluated by other workers"
        )


def _about_inexact_metrics(summary: RunSummary) -> Iterator[str]:
    """Warn of metrics that binning has made imprecise, or that cover only part of the data."""
    if not summary.metrics:
        return
    for name, error in summary.metrics_resolution.items():
        if error > POOR_RESOLUTION:
            yield (
                f"{name} may be off by up to {error:.2f}, because many scores share a bin and "
                "count as ties"
            )
    # Metrics that cover the same number of samples share a sentence.
    by_coverage: dict[tuple[int, int], list[str]] = {}
    for name, coverage in summary.metrics_partial.items():
        by_coverage.setdefault(coverage, []).append(name)
    for (samples, total), names in by_coverage.items():
        verb = "covers" if len(names) == 1 else "cover"
        yield (
            f"{first_names(names, _MAX_METRICS)} {verb} only {samples:,} of the {total:,} "
            "evaluated samples; at the other sites, the value is withheld or undefined"
        )


def _about_classes(summary: RunSummary) -> Iterator[str]:
    """Warn of metrics by class that leave out cases, or whose classes differ between workers."""
    if summary.metrics_mismatched:
        yield (
            f"{first_names(summary.metrics_mismatched, _MAX_METRICS)} could not be pooled, because "
            "the workers' classes differ; give all of them the same classes, in the same order"
        )
    # Metrics that lack the same classes share a sentence.
    by_partial_classes: dict[str, list[str]] = {}
    for name, results in summary.metrics_by_class.items():
        infinite = [f"{result.name}: {result.infinite}" for result in results if result.infinite]
        if infinite:
            yield (
                f"{name} leaves out the cases where it is infinite, such as missed ones "
                f"({first_names(infinite, _MAX_NAMES)})"
            )
        partial = [result.name for result in results if result.partial]
        if partial:
            by_partial_classes.setdefault(first_names(partial, _MAX_NAMES), []).append(name)
    for classes, names in by_partial_classes.items():
        verb = "is" if len(names) == 1 else "are"
        yield (
            f"{first_names(names, _MAX_METRICS)} {verb} partial: cases of {classes} may be "
            "missing, because too few patients (minCount) have it, or none"
        )


def _about_target(summary: RunSummary) -> Iterator[str]:
    unconfirmed = summary.target_unconfirmed
    if unconfirmed is None:
        return
    earlier_samples, final_samples = unconfirmed.samples
    yield (
        f"the final model misses the target: {summary.main_metric} is {unconfirmed.value:.4g} in "
        f"its final evaluation on {count(final_samples, 'sample')}; it had reached the target on "
        f"{count(earlier_samples, 'sample')}"
    )


def _about_incidents(summary: RunSummary) -> Iterator[str]:
    for rollback in summary.rollbacks:
        rounds = count(rollback.round, "round")
        yield f"the run went back to the model after {rounds}: {rollback.problem}"
    if summary.events_damaged:
        yield (
            "events.jsonl was damaged; the model is not affected, but the counts and the metrics "
            "of earlier rounds may be wrong"
        )
    if summary.best is not None and summary.best.earlier_code:
        yield (
            f"the best model, after {count(summary.best.round, 'round')}, was evaluated before the "
            "code was changed; if that has changed the metric, this choice and any early stop are "
            "wrong, so start a new run"
        )
    if summary.best_damaged:
        yield f"best.safetensors is missing, because {summary.best_damaged}"
    if summary.workers_outweighed:
        yield (
            "transport.compression may have rounded away the updates of "
            f"{first_names(summary.workers_outweighed, _MAX_NAMES)}, because another worker has "
            "far more samples"
        )
    if summary.tensors_imprecise:
        tensors = first_names(summary.tensors_imprecise, _MAX_NAMES)
        yield (
            f"secure aggregation lost precision in {tensors}; raise transport.exactBytes, and "
            "leave transport.compression off"
        )


def _name_rounds(numbers: Collection[int]) -> str:
    noun = "round" if len(numbers) == 1 else "rounds"
    texts = [str(number) for number in sorted(numbers)]
    return f"{noun} {first_names(texts, _MAX_NAMES)}"
