"""The message at the end of a run: its result, its files and the next command."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.text import count, first_names, metric_value, printable
from fedcore.protocol.events import RoundClosed, SiteEvaluated, VersionEvaluated
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.protocol.run_files import (
    BEST_MODEL,
    CLIENTS,
    EVENTS,
    LOGS,
    MODEL,
    RESULTS,
    ROUNDS,
    STATE,
    SUMMARY,
    UPDATES,
)
from fedcore.reporting.advice import describe_best_coverage, describe_speed
from fedcore.reporting.class_tables import describe_class
from fedcore.reporting.interval_formatting import limits, state_assumption
from fedcore.reporting.results_by_site import SiteResults
from fedcore.reporting.shared_phrases import describe_phase, metric_source
from fedcore.reporting.strategy_files import result_files, result_tables
from fedcore.reporting.validation_table import validation_table
from fedcore.reporting.views.durations import span
from fedcore.reporting.views.explanations import ENDS, Remark, reasoned
from fedcore.reporting.views.terminal import align
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.event_reader import read_events
from fedcore.runs.worker_notes import find_fatal_error, find_notes
from fedcore.simulation.rejections import describe_rejections
from fedcore.spec.main_metric import leading_metric, main_first

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.reporting.html_page import Table
    from fedcore.reporting.views.explanations import CommandMaker
    from fedcore.runs.summary import RunSummary

_MAX_CLASSES = 6
_FEW = 4
_SEVERAL = 8
"""Lengths at which lists of names, warnings and tables are cut off."""
_MAX_ROWS = 30


def final_lines(
    summary: RunSummary, next_commands: Sequence[str], page: Path | None = None
) -> list[str]:
    """Return the lines of the message.

    Parameters
    ----------
    summary : RunSummary
        The run. If it has no ``run_dir``, its files are on a cluster, and none are read.
    next_commands : sequence of str
        Commands to suggest.
    page : Path, optional
        The run's report, if there is one.
    """
    lines = [_result_line(summary)]
    if summary.message:
        lines.append(f"  {summary.message}")
    lines += [f"  {sentence}" for sentence in describe_caveats(summary)]
    lines += [f"  {sentence}" for sentence in describe_speed(summary)]
    if summary.run_dir:
        lines += _findings(summary)
        lines += _sources(summary)
        lines += _sums(summary)
        lines += _clients(summary)
        lines += _intervals(summary)
        lines += _classes(summary)
        lines += _files(summary, page)
    else:
        lines += _best_model(summary)
    lines += [f"  Next    {command}" for command in next_commands]
    return lines


def list_run_warnings(summary: RunSummary, run_dir: Path) -> list[str]:
    """Return the warnings about the final model that ``fedcore run`` prints at its end."""
    return [
        *_count_unused_updates(summary),
        *describe_caveats(summary),
        *_worker_warnings(run_dir / LOGS),
        *describe_rejections(run_dir / STATE),
    ]


def _findings(summary: RunSummary) -> list[str]:
    """Return the warnings, errors and tables that are in the run directory."""
    run_dir = Path(summary.run_dir)
    lines = [f"  Warning {warning}" for warning in _worker_warnings(run_dir / LOGS)]
    if summary.phase in {Phase.FAILED, Phase.INTERRUPTED}:
        lines += describe_task_error(run_dir / LOGS)
        lines += _disagreements(run_dir / LOGS)
    if summary.phase == Phase.SUCCEEDED:
        lines += _result_tables(run_dir)
        lines += _comparison(summary)
    # A job without rounds only evaluates a model.
    if summary.rounds_target == 0:
        lines += _validation(run_dir)
    return lines


def _result_line(summary: RunSummary) -> str:
    """Return the result, the first metrics, and those counts of faults that are not 0."""
    completed = summary.rounds_completed
    parts = [headline(summary)]
    parts += describe_metrics(summary.metrics or {}, summary.main_metric)
    if summary.epsilon is not None:
        parts.append(f"epsilon {summary.epsilon:.2f}")
    if summary.noise_multiplier is not None:
        parts.append(f"noise multiplier {summary.noise_multiplier:.3g}")
    if completed:
        with_quorum = summary.quorum.rounds_with_quorum
        parts.append(f"quorum in {with_quorum} of {count(completed, 'round')}")
    parts += _count_unused_updates(summary)
    restarts = {
        "worker restart": summary.worker_restarts,
        "coordinator restart": summary.coordinator_restarts,
    }
    parts += [count(number, noun) for noun, number in restarts.items() if number]
    return " · ".join(parts)


def _count_unused_updates(summary: RunSummary) -> list[str]:
    """Return a phrase such as ``2 rejected updates`` for each kind that the model lacks."""
    unused = {
        "late update": summary.updates.get("late"),
        "rejected update": summary.updates.get("rejected"),
        "empty update": summary.updates.get("empty"),
        "declined update": summary.updates.get("budget_spent"),
    }
    return [count(number, noun) for noun, number in unused.items() if number]


def _files(summary: RunSummary, page: Path | None) -> list[str]:
    """Say where the results, the report, the models and the data are."""
    run_dir = Path(summary.run_dir)
    lines = []
    results = [printable(path.name) for path in result_files(run_dir)]
    if results:
        lines.append(f"  Results {short(run_dir / RESULTS)}/  {first_names(results, _SEVERAL)}")
    if page is not None:
        lines.append(f"  Report  {short(page)}")
    if (run_dir / MODEL).exists():
        lines.append(f"  Model   {short(run_dir / MODEL)}")
    lines += _best_model(summary)
    names = (ROUNDS, UPDATES, CLIENTS, EVENTS, SUMMARY)
    data = [name for name in names if (run_dir / name).exists()]
    lines.append(f"  Data    {short(run_dir)}/  {'  '.join(data)}")
    # A copy from a cluster or a bucket has no logs.
    if summary.phase != Phase.SUCCEEDED and (run_dir / LOGS).exists():
        lines.append(f"  Logs    {short(run_dir / LOGS)}/")
    return lines


def _best_model(summary: RunSummary) -> list[str]:
    """Return the lines about the best model: its file, its value, and caveats about it."""
    if summary.best is None or summary.main_metric is None:
        return []
    run_dir = Path(summary.run_dir)
    file = ""
    if summary.run_dir and (run_dir / BEST_MODEL).exists():
        file = f"{short(run_dir / BEST_MODEL)}  "
    lines = [f"  Best    {file}{printable(summary.main_metric)} {describe_best(summary)}"]
    coverage = describe_best_coverage(summary)
    if coverage:
        lines.append(f"          This value {coverage}")
    is_earlier_round = summary.best.round != summary.rounds_completed
    if is_earlier_round and summary.run_dir and any((run_dir / STATE).glob("*/personal.pt")):
        lines.append(
            "          The personal layers of that round are not kept; personal.pt has those of "
            "the last round"
        )
    return lines


def describe_metrics(
    metrics: Mapping[str, float], main: str | None, limit: int = _FEW
) -> list[str]:
    """Return the first metrics with their values, the main metric first: ``roc_auc 0.635``."""
    names = main_first(metrics, leading_metric(metrics, main))
    return [f"{printable(name)} {metric_value(metrics[name])}" for name in names[:limit]]


def describe_best(summary: RunSummary) -> str:
    """Return the best value of the main metric and its round: ``0.641 in round 7``.

    Empty if there is none.
    """
    if summary.best is None or summary.main_metric is None:
        return ""
    value = summary.best.metrics[summary.main_metric]
    return f"{metric_value(value)} in round {summary.best.round}"


def _table_lines(table: Table) -> list[str]:
    text = align([table.head, *table.rows])
    return [f"  {line}" for line in text.splitlines()]


def _result_tables(run_dir: Path) -> list[str]:
    """Return the first short tables that a strategy has written, between empty lines."""
    tables = [table for table in result_tables(run_dir) if len(table.rows) <= _MAX_ROWS]
    if not tables:
        return []
    lines = [""]
    for table in tables[:_SEVERAL]:
        lines += [f"  {table.title}", *_table_lines(table), ""]
    return lines


def read_site_results(summary: RunSummary, run_dir: Path) -> SiteResults:
    """Return the results of the final model and of the baselines at each site."""
    events = read_events(run_dir / EVENTS, SiteEvaluated)
    final_results = [
        event
        for event in events
        if event.version == summary.rounds_completed and event.site is not None
    ]
    return SiteResults(final_results, summary.main_metric, summary.mode)


def _comparison(summary: RunSummary) -> list[str]:
    """Return the table of the final model against the baselines, if it is short."""
    results = read_site_results(summary, Path(summary.run_dir))
    table = results.comparison()
    if table is None or len(table.rows) > _MAX_ROWS:
        return []
    title = table.title if results.compares_one_site else f"{table.title}: {results.metric}"
    lines = ["", f"  {title}", *_table_lines(table), ""]
    return [printable(line) for line in lines]


def _validation(run_dir: Path) -> list[str]:
    """Return the table of each site's result in a job that only evaluates."""
    table = validation_table(read_events(run_dir / EVENTS))
    if table is None:
        return []
    return ["", *_table_lines(table), f"  {table.note}", ""]


def _clients(summary: RunSummary) -> list[str]:
    """Return the unweighted mean and the worst of the simulated clients, for the first metric."""
    if not summary.client_metrics:
        return []
    name = main_first(summary.client_metrics, summary.main_metric)[0]
    values = summary.client_metrics[name]
    worst = f", worst {values['worst']:.4g}" if "worst" in values else ""
    coverage = f", among {values['count']:g} with a value" if "count" in values else ""
    return [f"  Clients {printable(name)}: unweighted mean {values['mean']:.4g}{worst}{coverage}"]


def _sums(summary: RunSummary) -> list[str]:
    """Say whose data is in the sums across sites."""
    names_by_workers: dict[str, list[str]] = {}
    for name, workers in summary.sums.items():
        names_by_workers.setdefault(first_names(workers, _SEVERAL), []).append(name)
    return [
        f"  Sums    {printable(first_names(names, _SEVERAL))} · from {printable(workers)}"
        for workers, names in names_by_workers.items()
    ]


def _sources(summary: RunSummary) -> list[str]:
    """Say how the final metrics were computed, and how many simulated clients they cover."""
    if not summary.metrics:
        return _advise_on_metrics(summary)
    names_by_source: dict[str, list[str]] = {}
    for name in main_first(summary.metrics, summary.main_metric):
        source = metric_source(
            name,
            summary.metrics_pooled,
            summary.evaluators,
            summary.metrics_noisy,
            summary.metrics_server,
            in_words=True,
        )
        names_by_source.setdefault(source, []).append(printable(name))
    parts = [
        f"{first_names(names, _SEVERAL)}: {source}" for source, names in names_by_source.items()
    ]
    if summary.metrics_clients:
        coverage = f"validated on {count(summary.metrics_clients, 'simulated client')}"
        if summary.updates.get("empty"):  # updates of clients without training samples
            coverage += ", not on those without training samples"
        parts.append(coverage)
    return [f"  Metrics {' · '.join(parts)}"]


def _advise_on_metrics(summary: RunSummary) -> list[str]:
    """Say how to get a metric, if a job has succeeded without any sign of whether it learns."""
    run_dir = Path(summary.run_dir)
    # A private job withholds its metrics, and an analysis has results instead.
    has_other_outcome = summary.epsilon is not None or result_files(run_dir)
    if summary.phase != Phase.SUCCEEDED or has_other_outcome:
        return []
    was_evaluated = any(read_events(run_dir / EVENTS, VersionEvaluated))
    rounds = read_events(run_dir / EVENTS, RoundClosed)
    if was_evaluated or any(one.train_loss is not None or one.train_metrics for one in rounds):
        return []
    return [
        "  Metrics none; in a script, call fedcore.log(loss=loss), or pass evaluate= to "
        "fedcore.epochs; in a task, define evaluate()"
    ]


def _intervals(summary: RunSummary) -> list[str]:
    """Return the line with the confidence intervals of the first metrics."""
    if not summary.rounds_completed:  # the table of the validation has them
        return []
    intervals = summary.metrics_intervals
    names = [name for name in main_first(intervals, summary.main_metric) if limits(intervals[name])]
    shown = names[:_FEW]
    if not shown:
        return []
    parts = [f"{printable(name)} {limits(intervals[name])}" for name in shown]
    return [f"  95% CI  {' · '.join(parts)}{state_assumption(map(intervals.get, shown))}"]


def _classes(summary: RunSummary) -> list[str]:
    """Return a line for each of the first metrics that are reported by class."""
    lines = []
    for name in main_first(summary.metrics_by_class, summary.main_metric)[:_FEW]:
        parts = [describe_class(result) for result in summary.metrics_by_class[name]]
        lines.append(f"  Classes {printable(name)}: {first_names(parts, _MAX_CLASSES)}")
    return lines


def _worker_warnings(logs: Path) -> list[str]:
    """Warn of dropped metrics, and repeat the warnings of tasks."""
    warnings = []
    dropped = find_notes(logs, "metric_dropped")
    if dropped:
        workers = list(dict.fromkeys(note.worker for note in dropped))
        names = {printable(note.text) for note in dropped}
        warnings.append(
            f"{first_names(workers, _FEW)} left out metrics at least once: "
            f"{first_names(sorted(names), _FEW)}. The metric_dropped records in {short(logs)}/ "
            "say why"
        )

    task_warnings = find_notes(logs, "task_warning")
    warnings += [f"{worker}: {printable(text)}" for worker, text in task_warnings[:_SEVERAL]]
    if len(task_warnings) > _SEVERAL:
        warnings.append(f"{len(task_warnings) - _SEVERAL} more are in {short(logs)}/")
    return warnings


def _disagreements(logs: Path) -> list[str]:
    """Show the values, such as lists of classes, that some workers have and others do not."""
    notes = find_notes(logs, "must_agree")
    workers = {note.worker for note in notes}
    workers_by_value: dict[str, list[str]] = {}
    for worker, text in notes:
        workers_by_value.setdefault(text, []).append(worker)
    return [
        f"  Differs {first_names(owners, _FEW)}: {printable(text)}"
        for text, owners in workers_by_value.items()
        if len(owners) < len(workers)
    ][:_SEVERAL]


def describe_task_error(logs: Path) -> list[str]:
    """Return the error that ended a worker, in full but on one line."""
    error = find_fatal_error(logs)
    if error is None:
        return []
    text = printable(" ".join(error.text.split()))
    return [f"  Error   {error.worker}: {text}"]


def headline(summary: RunSummary) -> str:
    """Return the result and the duration."""
    phase = summary.phase
    reason = summary.reason
    completed = summary.rounds_completed
    rounds = count(completed, "round")
    duration = f"in {summary.duration_s:.1f} s"
    if phase in {Phase.RUNNING, "Queued"}:
        return f"{phase}: {rounds} {duration} so far"
    if phase != Phase.SUCCEEDED:
        return f"✖ {describe_phase(phase, reason)} after {rounds} {duration}"
    mark = "✔" if summary.degradation is None else "⚠"
    if reason != EndReason.COMPLETED:
        return f"{mark} Succeeded: {reason} after {rounds} {duration}"
    if not completed:
        return f"{mark} Succeeded: evaluated {duration}"
    return f"{mark} Succeeded: {rounds} {duration}"


def explain_end(
    name: str,
    phase: str,
    reason: str,
    message: str,
    done: str,
    duration_s: float,
    command: CommandMaker,
) -> Remark:
    """Describe how a run ended, and what to fix if it failed.

    ``done`` is the formatted number of completed rounds. The caller adds how to continue the run,
    such as `AdvisedCommand.RESUME`, because only the caller knows whether that is possible.
    """
    if phase == Phase.SUCCEEDED:
        sentence = f"{name} succeeded, with {done} in {span(duration_s)}"
        if message:
            sentence += f": {message}"
        return Remark(sentence)
    explanation = ENDS[reason]
    sentence = reasoned(f"{name} failed after {done}", explanation, reason, message)
    return Remark(sentence, explanation.advice(command))


def short(path: Path) -> str:
    """Return a path relative to the current directory if it is below it."""
    relative = os.path.relpath(path)
    return str(path) if relative.startswith("..") else relative
