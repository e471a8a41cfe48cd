"""The methods paragraph of a job.

A sentence rests on the run's events, files or job file; none describes a user's code.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import count, first_names, natural_order, one_line
from fedcore.protocol.interval_types import ConfidenceInterval
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.site_labels import site_of_label
from fedcore.reporting.html_page import number
from fedcore.reporting.interval_formatting import describe_intervals
from fedcore.spec.analyses import BUILT_IN_ANALYSES

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from fedcore.analyses.study_report.jobs import StudyJob

_REGRESSIONS = {"cox": "Cox proportional hazards", "poisson": "Poisson"}
_OF_FILES = {
    "joint_tests.csv": "Terms with several coefficients were tested with joint Wald tests.",
    "proportional_hazards.csv": (
        "Proportional hazards were tested with score tests for effects that change linearly with "
        "time."
    ),
    "heterogeneity.csv": (
        "Heterogeneity of the sites' own estimates was measured by Cochran's Q, I² and "
        "DerSimonian and Laird's τ²."
    ),
    "log_rank_test.csv": "Groups were compared with the log-rank test.",
}


def describe_methods(job: StudyJob) -> str:
    """Return the paragraph of a job that has succeeded."""
    describe = {
        "statistics": _statistics,
        "regression": _regression,
        "evaluation": _evaluation,
    }.get(job.kind, _training)
    changed = (
        ["The job or its code was changed during the run; these are its last settings."]
        if job.was_changed
        else []
    )
    return " ".join(filter(None, [*describe(job), *_performance(job), *changed]))


def describe_test_data(job: StudyJob) -> str:
    """Say whether a job's evaluators are external.

    That needs named sites, and a model whose whole training is known.
    """
    trained = job if job.kind != "evaluation" else job.source.job if job.source else None
    if trained is not None:
        trainers, testers = _organizations(trained, trained.samples), _organizations(job, job.tests)
        if shared := (trainers & testers) - {""}:
            return (
                f"This is not an external validation, because {_join(shared)} also took part in "
                "training."
            )
        if trainers and "" not in trainers | testers and not trained.spec.task.initial_weights:
            return f"This is an external validation: {_join(testers)} took no part in training."
    return "The runs do not show whether this data is independent of the training data."


def _organizations(job: StudyJob, names: Iterable[str]) -> set[str]:
    """Return the sites behind these names of workers, with an empty string for the
    organizer's own.
    """
    sites = {site.name for site in job.spec.workers.sites}
    return {site if site in sites else "" for site in map(site_of_label, names)}


def _join(names: Iterable[str]) -> str:
    ordered = sorted(names, key=natural_order)
    return (
        f"{', '.join(ordered[:-1])} and {ordered[-1]}"
        if 1 < len(ordered) <= 12
        else first_names(ordered, 12)
    )


def _holders(job: StudyJob) -> str:
    if job.spec.simulation is not None:
        return count(job.spec.simulation.clients, "simulated client")
    return (
        _join(job.samples)
        if job.spec.workers.sites and job.samples
        else count(len(job.samples), "worker")
    )


def _settings(label: str, parameters: Mapping[str, str]) -> str:
    listed = "; ".join(
        f"{name} = {one_line(value)}" for name, value in parameters.items() if name != "table"
    )
    return listed and f"{label}: {listed}."


def _statistics(job: StudyJob) -> Iterator[str]:
    yield (
        f"The records of {_holders(job)} were described by adding up their counts, sums and "
        "histograms, so quantiles are estimates."
    )
    if "table_1.csv" in job.files:
        yield (
            f"Groups ({one_line(job.spec.task.parameters['by'])}) were compared by absolute "
            "standardized mean differences."
        )


def _regression(job: StudyJob) -> Iterator[str]:
    parameters = job.spec.task.parameters
    if fit := job.fit:
        events = f", with {count(int(fit['events']), 'event')}" if "events" in fit else ""
        model = (
            f"A {_REGRESSIONS.get(fit['model'], fit['model'])} regression, "
            f"{one_line(parameters['formula'])},"
        )
        yield (
            f"{model} was fitted to {count(int(fit['rows']), 'record')} from "
            f"{_holders(job)}{events}."
        )
        yield (
            "Each data holder contributed its log-likelihood and derivatives, whose sums give the "
            "same fit as the pooled records."
        )
        if "stratified by" in fit:
            yield (
                f"The model was stratified by {fit['stratified by']}, with {fit['ties']}'s method "
                "for ties."
            )
        yield (
            "Records with missing values were excluded (n = "
            f"{fit['rows with missing values, dropped']})."
        )
        if outside := fit.get("complete rows outside the subset"):
            yield (
                f"That count covers all records, eligible or not; of the complete ones, {outside} "
                "were outside the subset."
            )
        if "ridge penalty" in fit:
            yield (
                f"A ridge penalty of {fit['ridge penalty']} was applied, so there are no "
                "confidence intervals or tests."
            )
        else:
            level, method = (
                f"{100 * float(fit['confidence level']):g}%",
                "t" if fit["model"] == "linear" else "Wald",
            )
            yield (
                f"Coefficients have {level} {method} intervals; standard errors are "
                f"{fit['standard errors']}."
            )
    if "survival.csv" in job.files:
        yield f"Kaplan-Meier curves were estimated from the counts in time bins of {_holders(job)}."
        percent = 100 * float(
            (job.spec.strategy.parameters if job.spec.strategy else {}).get("confidence", 0.95)
        )
        yield (
            "They exclude records that lack one of their own columns. Curves and medians have "
            f"{percent:g}% log-log intervals."
        )
        yield _settings("Settings", parameters)
    if subset := parameters.get("subset"):
        yield f"Only records with {one_line(subset)} were analyzed."
    yield from (sentence for file, sentence in _OF_FILES.items() if file in job.files)


def _training(job: StudyJob) -> Iterator[str]:
    spec, summary = job.spec, job.summary
    code = (
        f"the script {spec.task.script.path}"
        if spec.task.script
        else f"the task {spec.task.worker_entrypoint}"
    )
    subject = (
        f"The model ({job.model.summary[:1].lower()}{job.model.summary[1:]}) was trained"
        if job.model
        else f"The job ran {code}"
    )
    rounds = count(
        summary.rounds_completed, "communication round" if job.kind == "boosting" else "round"
    )
    yield f"{subject} on the data of {_holders(job)} for {rounds}, with seed {spec.seed}."
    if spec.task.initial_weights:
        yield (
            "It started from "
            f"{f'the model of {job.source.job.name}' if job.source else 'given weights'}."
        )
    if job.kind == "boosting":
        yield "Each split was chosen from the sum of their gradient histograms."
    elif spec.strategy is not None:
        yield f"The strategy {spec.strategy.entrypoint} combined their answers."
    else:
        yield from _aggregation(job)
    yield _settings("Task parameters", spec.task.parameters)
    yield _settings("Strategy parameters", spec.strategy.parameters if spec.strategy else {})
    if summary.reason in {EndReason.TARGET_REACHED, EndReason.NO_IMPROVEMENT}:
        yield (
            f"Training was stopped early based on {summary.main_metric}, so results on "
            "that data are optimistic."
        )


def _aggregation(job: StudyJob) -> Iterator[str]:
    aggregation, simulation = job.spec.aggregation, job.spec.simulation
    entries = [one for rounds in job.history.entries.values() for one in rounds.values()]
    optimizer = (
        f", with the server optimizer {aggregation.server_optimizer}"
        if aggregation.server_optimizer
        else ""
    )
    algorithm: str = aggregation.algorithm
    if algorithm == "fedavg":
        algorithm = "federated averaging"
    yield f"Updates were combined by {algorithm}{optimizer}."
    yield _settings("Its parameters", aggregation.parameters)
    if epochs := {one.epochs for one in entries if one.accepted and one.epochs}:
        span = " to ".join(dict.fromkeys(map(number, (min(epochs), max(epochs)))))
        yield f"Each came from {span} local {'epoch' if epochs == {1} else 'epochs'}."
    if sampled := simulation.clients_per_round if simulation else job.spec.quorum.workers_per_round:
        yield f"Rounds sampled {count(sampled, 'participant')}."
    if missed := sum(not one.accepted for one in entries):
        yield f"Of {len(entries)} requested updates, {missed} did not count in their round."
    if aggregation.clip_norm:
        yield f"Updates were clipped to a norm of {aggregation.clip_norm:g}."
    if job.spec.compression:
        yield f"Updates were compressed to {job.spec.compression}."


def _evaluation(job: StudyJob) -> Iterator[str]:
    if job.source is None:
        yield "A model that is not from any job in this report was applied without refitting."
    else:
        trained = job.source.job
        which = (
            f"best model (round {trained.history.best_round})"
            if job.source.is_best
            else "final model"
        )
        yield f"The {which} of {trained.name} was applied without refitting."
    parameters = job.spec.task.parameters
    if job.spec.task.worker_entrypoint == BUILT_IN_ANALYSES["regression"].task:
        subset = (
            f", and those without {one_line(parameters['subset'])},"
            if parameters.get("subset")
            else ""
        )
        yield (
            f"Records with missing values{subset} were excluded. Their number is recorded only in "
            "each site's own log."
        )
    if parameters.get("unknownCategories") == "missing":
        yield "Unknown categories of predictors counted as missing values."
    known = job.source.job.spec.task.parameters if job.source else {}
    yield _settings(
        "Task parameters",
        {name: value for name, value in parameters.items() if known.get(name) != value},
    )


def _performance(job: StudyJob) -> Iterator[str]:
    latest = job.history.latest
    if latest is None or not job.summary.metrics:
        return
    if latest.samples:
        yield (
            f"The final model was evaluated on {count(latest.samples, 'validation sample')} from "
            "those who trained it."
        )
    if job.tests:
        yield (
            f"It was tested on {count(latest.test_samples or 0, 'sample')} from {_join(job.tests)}."
        )
        yield describe_test_data(job)
    if job.spec.workers.sites and (latest.samples or job.tests):
        yield "Sites may have rounded the numbers of samples that they reported."
    if alone := {one.trained_on for one in job.history.sites if one.trained_on}:
        yield f"For {_join(alone)}, it was compared with a model trained there alone."
    evaluations = job.tests.values() if job.kind == "evaluation" else [latest]
    yield describe_intervals(pair for one in evaluations for pair in (one.intervals or {}).items())
    if any(
        isinstance(interval, ConfidenceInterval)
        for one in evaluations
        for interval in (one.intervals or {}).values()
    ):
        yield "These intervals assume that each sample is from a different person."
    if job.kind == "evaluation" and any("roc_auc" in one.metrics for one in evaluations):
        yield "The AUC was computed from binned scores, which can change its third decimal."
