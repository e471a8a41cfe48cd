"""The message at the end of a run: its result, its files and the next command."""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count, first_names, metric_value, printable
from fedcore.protocol.events import SiteEvaluated
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.protocol.run_files import (
    BEST_MODEL,
    EVENTS,
    LOGS,
    MODEL,
    RESULTS,
    ROUNDS,
    STATE,
    SUMMARY,
    UPDATES,
)
from fedcore.reporting.intervals import limits, read_intervals
from fedcore.reporting.results_by_site import SiteResults
from fedcore.reporting.strategy_files import result_files, result_tables
from fedcore.reporting.validation import validation_table
from fedcore.reporting.views.explanations import ENDS, Sentences, reasoned, span
from fedcore.reporting.views.terminal import align
from fedcore.runs.directory import read_events
from fedcore.runs.summary import (
    describe_best_coverage,
    describe_caveats,
    describe_phase,
    metric_source,
)
from fedcore.spec.main_metric import leading_metric, main_first

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

_FEW, _FEW_ROWS = 4, 30
_ENDED = re.compile(
    r'\bworker_ended\b.*\b(?:crashed|invalid)\b.*\bmessage"?[=:] ?("(?:[^"\\]|\\.)*")'
)
"""The log record, as text or JSON, with which a worker exits after an error."""
_DROPPED = re.compile(r'\bmetric_dropped\b.*?\bname"?[=:] ?("(?:[^"\\]|\\.)*"|\S+)')
"""The log record, as text or JSON, of a metric that a worker has left out."""
_TASK_WARNING = re.compile(r'\btask\b.*?\bmessage"?[=:] ?("warning: (?:[^"\\]|\\.)*")')
"""The log record, as text or JSON, of a line that a task has logged as a warning."""


def closing(
    summary: Mapping[str, Any], next_commands: Sequence[str], page: Path | None = None
) -> list[str]:
    """Return the lines of the message. ``page`` is the run's report, if there is one."""
    phase = summary["phase"]
    completed = summary["rounds_completed"]
    parts = [headline(phase, summary["reason"], completed, summary["duration_s"])]
    parts += describe_metrics(summary["metrics"] or {}, summary.get("main_metric"))
    if "epsilon" in summary:
        parts.append(f"epsilon {summary['epsilon']:.2f}")
    if completed:
        parts.append(
            f"quorum in {summary['quorum']['rounds_with_quorum']} of {count(completed, 'round')}"
        )
    for number, noun in (
        (summary["updates"]["late"], "late update"),
        (summary["updates"]["rejected"], "rejected update"),
        (summary["updates"].get("empty", 0), "empty update"),
        (summary["updates"].get("budget_spent", 0), "declined update"),
        (summary["worker_restarts"], "worker restart"),
        (summary["coordinator_restarts"], "coordinator restart"),
    ):
        if number:
            parts.append(count(number, noun))
    lines = [" · ".join(parts)]
    if summary["message"]:
        lines.append(f"  {summary['message']}")
    lines += [f"  {sentence}" for sentence in describe_caveats(summary)]
    run_dir = Path(summary["run_dir"])
    lines += (
        _dropped_metrics(run_dir / LOGS)
        + _untrained_layers(run_dir / LOGS)
        + _task_warnings(run_dir / LOGS)
    )
    if phase in {Phase.FAILED, Phase.INTERRUPTED}:
        lines += _task_error(run_dir / LOGS)
    if phase == Phase.SUCCEEDED:
        lines += _result_tables(run_dir) + _comparison(summary)
    if summary.get("rounds_target") == 0 and (
        table := validation_table(read_events(run_dir / EVENTS))
    ):
        lines += [
            "",
            *(f"  {line}" for line in [*align([table.head, *table.rows]).splitlines(), table.note]),
            "",
        ]
    lines += _sources(summary) + _intervals(summary)
    if files := [printable(path.name) for path in result_files(run_dir)]:
        lines.append(f"  Results {short(run_dir / RESULTS)}/  {first_names(files, 2 * _FEW)}")
    if page is not None:
        lines.append(f"  Report  {short(page)}")
    if (run_dir / MODEL).exists():
        lines.append(f"  Model   {short(run_dir / MODEL)}")
    if best := describe_best(summary):
        file = f"{short(run_dir / BEST_MODEL)}  " if (run_dir / BEST_MODEL).exists() else ""
        lines.append(f"  Best    {file}{printable(summary['main_metric'])} {best}")
        if coverage := describe_best_coverage(summary):
            lines.append(f"          This value {coverage}")
        if summary["best"]["round"] != completed and any((run_dir / STATE).glob("*/personal.pt")):
            lines.append(
                "          The personal layers of that round are not kept; personal.pt has those "
                "of the last round"
            )
    present = [name for name in (ROUNDS, UPDATES, EVENTS, SUMMARY) if (run_dir / name).exists()]
    lines.append(f"  Data    {short(run_dir)}/  {'  '.join(present)}")
    if phase != Phase.SUCCEEDED:
        lines.append(f"  Logs    {short(run_dir / LOGS)}/")
    return lines + [f"  Next    {command}" for command in next_commands]


def describe_metrics(
    metrics: Mapping[str, float], main: str | None, limit: int = _FEW
) -> list[str]:
    """Return the first metrics with their values, the main metric first: ``roc_auc 0.635``."""
    return [
        f"{printable(name)} {metric_value(metrics[name])}"
        for name in main_first(metrics, leading_metric(metrics, main))[:limit]
    ]


def describe_best(summary: Mapping[str, Any]) -> str:
    """Return the best value of the main metric and its round: ``0.641 in round 7``.

    Empty if there is none.
    """
    best = summary.get("best")
    return (
        ""
        if best is None
        else f"{metric_value(best['metrics'][summary['main_metric']])} in round {best['round']}"
    )


def _result_tables(run_dir: Path) -> list[str]:
    """Return the first short tables that a strategy has written, between empty lines."""
    lines = []
    for table in [table for table in result_tables(run_dir) if len(table.rows) <= _FEW_ROWS][
        : 2 * _FEW
    ]:
        lines += [
            "",
            *(
                f"  {line}"
                for line in [table.title, *align([table.head, *table.rows]).splitlines()]
            ),
        ]
    return [*lines, ""] if lines else []


def _comparison(summary: Mapping[str, Any]) -> list[str]:
    """Return the table that compares the global model with the baselines, between empty lines, if
    it is short.
    """
    events = list(read_events(Path(summary["run_dir"]) / EVENTS, SiteEvaluated))
    last = [
        one for one in events if one.version == summary["rounds_completed"] and one.site is not None
    ]
    results = SiteResults(last, summary.get("main_metric"), summary.get("mode"))
    if (table := results.comparison()) is None or len(table.rows) > _FEW_ROWS:
        return []
    title = f"{table.title}: {results.metric}" if table.head[0] == "site" else table.title
    return [
        "",
        *(
            f"  {printable(line)}"
            for line in [title, *align([table.head, *table.rows]).splitlines()]
        ),
        "",
    ]


def _sources(summary: Mapping[str, Any]) -> list[str]:
    """Say which of the final metrics are pooled and which are means, and how many simulated clients
    they cover.
    """
    metrics, names = summary["metrics"] or {}, dict[str, list[str]]()
    for name in main_first(metrics, summary.get("main_metric")):
        source = metric_source(
            name,
            summary.get("metrics_pooled", ()),
            summary.get("evaluators", 0),
            summary.get("metrics_noisy"),
            summary.get("metrics_server"),
        )
        names.setdefault(source, []).append(printable(name))
    parts = [f"{source}: {first_names(listed, 2 * _FEW)}" for source, listed in names.items()]
    if parts and summary.get("metrics_clients"):
        omitted = (
            ", not on those without training samples" if summary["updates"].get("empty") else ""
        )
        parts.append(
            f"validated on {count(summary['metrics_clients'], 'simulated client')}{omitted}"
        )
    return [f"  Metrics {' · '.join(parts)}"] if parts else []


def _intervals(summary: Mapping[str, Any]) -> list[str]:
    known = {name: text for name, one in read_intervals(summary).items() if (text := limits(one))}
    parts = [
        f"{printable(name)} {known[name]}"
        for name in main_first(known, summary.get("main_metric"))[:_FEW]
    ]
    return [f"  95% CI  {' · '.join(parts)}"] if parts and summary["rounds_completed"] else []


def _dropped_metrics(logs: Path) -> list[str]:
    """Warn of metrics that workers have left out, for example because they were None or not a
    number.

    Only their logs have these.
    """
    names, workers = set[str](), dict[str, None]()
    for log in sorted(logs.glob("worker-*.log")):
        for dropped in filter(None, map(_DROPPED.search, _lines_with(log, "metric_dropped"))):
            names.add(printable(dropped[1].strip('"')))
            workers[log.stem] = None
    if not names:
        return []
    what = (
        f"{first_names(list(workers), _FEW)} left out metrics at least once: "
        f"{first_names(sorted(names), _FEW)}"
    )
    return [f"  Warning {what}. The metric_dropped records in {short(logs)}/ say why"]


def _untrained_layers(logs: Path) -> list[str]:
    """Warn of workers that only evaluate a model with personal layers. Only their logs say so."""
    workers = [
        log.stem
        for log in sorted(logs.glob("worker-*.log"))
        if any(_lines_with(log, "personal_untrained"))
    ]
    warning = (
        f"  Warning {first_names(workers, _FEW)} evaluated with untrained personal layers, so the "
        "test metrics are misleading"
    )
    return [warning] if workers else []


def _task_warnings(logs: Path) -> list[str]:
    """Return the first warnings that tasks have logged, such as those about rows that they have
    left out.
    """
    found = dict.fromkeys(
        f"  Warning {log.stem}: {printable(json.loads(warning[1]).removeprefix('warning: '))}"
        for log in sorted(logs.glob("worker-*.log"))
        for warning in filter(None, map(_TASK_WARNING.search, _lines_with(log, '"warning: ')))
    )
    more = (
        [f"  Warning {len(found) - 2 * _FEW} more are in {short(logs)}/"]
        if len(found) > 2 * _FEW
        else []
    )
    return [*found][: 2 * _FEW] + more


def _lines_with(log: Path, word: str) -> Iterator[str]:
    with suppress(OSError), log.open(encoding="utf-8", errors="replace") as lines:
        yield from (line for line in lines if word in line)


def _task_error(logs: Path) -> list[str]:
    """Return the full text of the error that ended a worker.

    Only the worker's log has it, because it may contain data.
    """
    for log in sorted(logs.glob("worker-*.log")):
        if ended := _ENDED.search(_last_exit(log)):
            return [f"  Error   {log.stem}: {' '.join(json.loads(ended[1]).split())}"]
    return []


def _last_exit(log: Path) -> str:
    """Return the last ``worker_ended`` record of a log, or an empty string.

    The task's libraries may print any amount after it.
    """
    return ["", *_lines_with(log, "worker_ended")][-1]


def headline(phase: str, reason: str, completed: int, duration_s: float) -> str:
    """Return the result and the duration."""
    if phase == Phase.RUNNING:
        return f"Running: {count(completed, 'round')} in {duration_s:.1f} s so far"
    if phase == Phase.SUCCEEDED:
        early = f"{reason} after " if reason != EndReason.COMPLETED else ""
        return (
            "✔ Succeeded: "
            f"{early}{count(completed, 'round') if completed or early else 'evaluated'} in "
            f"{duration_s:.1f} s"
        )
    return (
        f"✖ {describe_phase(phase, reason)} after {count(completed, 'round')} in {duration_s:.1f} s"
    )


def explain_end(
    name: str, phase: str, reason: str, message: str, done: str, duration_s: float
) -> Sentences:
    """Describe how a run ended, and what to do if it failed.

    ``done`` is the formatted number of completed rounds.
    """
    text = Sentences()
    if phase == Phase.SUCCEEDED:
        text.add(
            f"{name} succeeded, with {done} in {span(duration_s)}"
            + (f": {message}" if message else "")
        )
    else:
        parts = ENDS[reason]
        text.add(reasoned(f"{name} failed after {done}", parts, reason, message), parts.do)
    return text


def short(path: Path) -> str:
    """Return a path relative to the current directory if it is below it."""
    relative = os.path.relpath(path)
    return str(path) if relative.startswith("..") else relative
