"""Warnings about the result of a run, made from its summary."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import count, first_names, printable
from fedcore.protocol.reasons import FullWork, ModelWarning, Uncompressed
from fedcore.runs.account import describe_absences, describe_final_evaluation
from fedcore.spec.main_metric import TEST_PREFIX

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from fedcore.runs.summary import RunSummary

_POOR_RESOLUTION = 0.05
"""Above this, the result has a caveat. The actual error is usually a small part of the
resolution."""
_MAX_NAMES = 5
_MAX_METRICS = 8
_FULL_WORK = {
    FullWork.UNABLE: "the worker does not offer partial work, or its script cannot skip epochs",
    FullWork.WHOLE_EPOCHS: "a script stops only between epochs, unless it uses fedcore.batches",
    FullWork.MIN_EPOCHS: "workload.minEpochs equals workload.epochs",
    FullWork.IGNORED: "the training has one batch, or lacks work.report or work.should_stop",
}
_SCRIPT_ADVICE = {
    ModelWarning.SAVED_LOCAL: (
        "save after training, or inside your own loop, call fedcore.sync(model) before saving"
    ),
    ModelWarning.RELOADED_LOCAL: (
        "do not reload weights after the loop, and call fedcore.sync(model) before validating and "
        "saving"
    ),
    ModelWarning.RELOADED_EARLIER: (
        "each site may have chosen a different round, so use the job's model files"
    ),
    ModelWarning.LOCAL_AVERAGE: (
        "it differs between sites; to federate it, pass nn.ModuleDict({'model': model, 'ema': "
        "ema}) wherever you pass the model"
    ),
    ModelWarning.UNCHANGED: "the worker's log names them",
    ModelWarning.IDLE_ROUND: (
        "unless the model has converged, look for an iterator that is used up, or for too little "
        "data for one step"
    ),
    ModelWarning.REPLACED_BUFFERS: (
        "that is harmless if they are random, but if each site fits them to its data, as with a "
        "scaler, the model may be wrong there; compute them with fedcore.fit_across_sites or "
        "fedcore.sum_across_sites"
    ),
    ModelWarning.KNOWN_FAULT: "see the worker's log, and docs/reference/known-faults.md",
    ModelWarning.FROZEN_BASE: (
        "pass that to fedcore.epochs or fedcore.federate, or share='all' if the script unfreezes "
        "layers later"
    ),
    ModelWarning.HALF_PRECISION: (
        "that rounds small steps away; keep them in float32, and use mixed precision"
    ),
    ModelWarning.RATE_JUMPED: (
        "if it counts steps itself, derive them from the epoch and from "
        "fedcore.batches(loader).enumerate()"
    ),
    ModelWarning.OTHER_ROWS: (
        "rows may have been repeated or left out; pass the data itself to fedcore.batches, give a "
        "DataLoader inside it its own generator=torch.Generator(), and give a sampler of your own "
        "state_dict and load_state_dict"
    ),
    ModelWarning.PARTIAL_SUMS: (
        "if it adds them up itself, they lack the batches before the restart; call fedcore.log "
        "after each batch, and pass samples=N to fedcore.epochs; in Lightning, let the scheduler "
        "monitor a validation metric"
    ),
    ModelWarning.OTHER_SETTINGS: (
        "that is right if it loads a checkpoint of its own; to apply a learning rate or another "
        "setting from an edited configuration file, also change the script or its arguments"
    ),
    ModelWarning.STREAM_WEIGHT: (
        "that ignores how much data each site has; pass samples=N to FedCore, or set "
        "aggregation.weighting to equal"
    ),
    ModelWarning.NO_UPLOAD: "each worker would have published its local models",
    ModelWarning.NO_BEST_MODEL: "the run's best.safetensors is the best by spec.evaluation.metric",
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


def describe_caveats(summary: RunSummary, omitted_metrics: Collection[str] = ()) -> list[str]:
    """Return a sentence for each flaw of the result, such as workers whose data is not in it.

    ``omitted_metrics`` were computed, but are withheld from this summary.
    """
    return [
        *_about_degradation(summary),
        *describe_final_evaluation(summary),
        *describe_absences(summary),
        *_about_workers(summary),
        *_about_sites(summary),
        *_about_missing_metrics(summary, omitted_metrics),
        *_about_inexact_metrics(summary),
        *_about_target(summary),
        *_about_incidents(summary),
    ]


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


def describe_script_warning(
    warning: ModelWarning, workers: Sequence[str], replaced_buffers: Sequence[str] = ()
) -> str:
    """Return what is wrong with the script of some workers, and what to do."""
    problem = f"the script of {first_names(workers, _MAX_NAMES)} {warning}"
    if warning is ModelWarning.REPLACED_BUFFERS and replaced_buffers:
        problem += f" ({printable(first_names(replaced_buffers, _MAX_NAMES))})"
    return f"{problem}; {_SCRIPT_ADVICE[warning]}"


def describe_note(site: str, note: str) -> str:
    """Quote a site's note, which is untrusted text."""
    return f'{site} says: "{printable(note)}"'


def _about_degradation(summary: RunSummary) -> Iterator[str]:
    found = summary.degradation
    if found is None:
        return
    last = "NaN or infinity" if found.last is None else f"{found.last:.4g}"
    yield (
        f"the model is far worse than at the start: {printable(found.metric)} went from "
        f"{found.first:.4g} to {last}; try a lower learning rate, and check the data of each site"
    )


def _about_workers(summary: RunSummary) -> Iterator[str]:
    """Warn of workers that could not finish, warned, or lost their state.

    Also give the epsilon that their scripts claim.
    """
    if summary.workers_unfinished:
        labels = [f"{name} ({reason})" for name, reason in summary.workers_unfinished.items()]
        yield f"{first_names(labels, _MAX_NAMES)} could not finish with the final model"
    for warning, names in summary.warnings.items():
        yield describe_script_warning(warning, names, summary.replaced_buffers)
    if summary.workers_lost_state:
        labels = [
            f"{name} (after round {number})" for name, number in summary.workers_lost_state.items()
        ]
        yield (
            f"{first_names(labels, _MAX_NAMES)} lost the client state and continued from the "
            "initial state, so the result differs from an undisturbed run"
        )
    if summary.workers_saving_rarely:
        savers = first_names(summary.workers_saving_rarely, _MAX_NAMES)
        yield (
            f"{savers} saved checkpoints less often than task.checkpointSeconds, because saving "
            "was slow; with a faster disk for the state, a failure costs less"
        )
    for name, numbers in summary.epochs_cut_short.items():
        yield (
            f"{name} was restarted, and skipped the code after fedcore.sync in the last epoch of "
            f"round {', '.join(map(str, numbers))}"
        )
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


def _about_missing_metrics(summary: RunSummary, omitted_metrics: Collection[str]) -> Iterator[str]:
    """Warn of metrics that have no value, or that could not be compared between rounds.

    ``omitted_metrics`` were computed, but are withheld from this summary.
    """
    if summary.main_metric and summary.best is None:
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
        if error > _POOR_RESOLUTION:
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
