"""Compare runs: their results, and the differences between their jobs."""

from __future__ import annotations

import os
from dataclasses import dataclass
from statistics import median
from typing import TYPE_CHECKING, Any

import yaml

from fedcore._util.text import printable
from fedcore.protocol.run_files import JOB
from fedcore.reporting.html_page import Page, Table, number, picture, size, span
from fedcore.reporting.summary import metric_source
from fedcore.reporting.tables import quantile
from fedcore.reporting.write_report import read_history, read_summary
from fedcore.spec.main_metric import TRAIN_PREFIX, main_first

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from fedcore.reporting.history import RunHistory

_MAX_SETTINGS = 3
_NOT_AS_ROWS = {"run", "run_dir", "accuracy", "loss", "main_metric", "metrics", "metrics_pooled", "best_round", "best_value"}
_CAPTIONS = {
    "in_time": "The main metric of the global model by time since the start of the run.",
    "round_duration": "Duration of each round.",
    "round_trip": "Round trips of all accepted updates: median, and the range from p10 to p90.",
}


@dataclass(frozen=True, slots=True)
class ComparedRun:
    """A run to compare."""

    name: str
    summary: Mapping[str, Any]
    history: RunHistory
    job: Mapping[str, Any]
    """Values of its job by field path, with all defaults."""


def read_runs(paths: Sequence[Path]) -> list[ComparedRun]:
    """Read run directories without changing them."""
    return [
        ComparedRun(name, read_summary(path), read_history(path), _flat(_job(path / JOB)))
        for name, path in zip(_names(paths), paths, strict=True)
    ]


def figures(run: ComparedRun) -> dict[str, Any]:
    """Return the values to compare, None if unknown. The keys are public: new ones may be added, but existing ones never change."""
    summary, history = run.summary, run.history
    metrics = summary["metrics"] or (history.measured[max(history.measured)] if history.measured else {})
    durations = [row["duration_s"] for row in history.rounds if row["duration_s"] is not None and row["outcome"] != "aborted"]
    trips = history.trips()
    parts = history.parts()
    return {
        "run": run.name,
        **{key: summary[key] for key in ("job", "phase", "reason", "rounds_completed", "rounds_target")},
        "workers": history.declared,
        "required": summary["quorum"]["required"],
        **{name: metrics.get(name) for name in ("accuracy", "loss")},
        "main_metric": history.main_metric,
        "metrics": dict(metrics),
        "metrics_pooled": sorted(metrics.keys() & (history.pooled or ())),
        "best_round": history.best_round,
        "best_value": None if history.best_round is None else history.curve(history.main_metric or "").get(history.best_round),
        "duration_s": summary["duration_s"],
        "round_p50_s": round(median(durations), 3) if durations else None,
        "round_max_s": max(durations, default=None),
        **{f"round_trip_{name}_s": quantile(trips, share) for name, share in (("p10", 0.1), ("p50", 0.5), ("p90", 0.9))},
        **{f"updates_{key}": count for key, count in summary["updates"].items()},
        "updates_missing": sum(part.missing for part in parts),
        **{key: summary[key] for key in ("worker_restarts", "coordinator_restarts")},
        "bytes_sent": summary["bytes"]["sent"],
        "bytes_received": summary["bytes"]["received"],
        "run_dir": summary["run_dir"],
    }


def differences(runs: Sequence[ComparedRun]) -> dict[str, list[Any]]:
    """Return the fields that differ between the jobs, with the value in each run. None means not set."""
    paths = dict.fromkeys(path for run in runs for path in run.job)  # in the order of the job file, which begins with what matters most
    values = {path: [run.job.get(path) for run in runs] for path in paths}
    return {path: found for path, found in values.items() if any(value != found[0] for value in found)}


def titles(runs: Sequence[ComparedRun]) -> list[str]:
    """Return the name of each run with up to three settings in which it differs from others, for example ``a: percent 75, replicas 4``."""
    changed = [(path.rpartition(".")[2], values) for path, values in differences(runs).items() if path.startswith("spec.")]
    settings = [
        ", ".join(f"{name} {_setting(values[position])}" for name, values in changed[:_MAX_SETTINGS]) for position in range(len(runs))
    ]
    return [f"{run.name}: {text}" if text else run.name for run, text in zip(runs, settings, strict=True)]


def as_json(runs: Sequence[ComparedRun]) -> dict[str, Any]:
    """Return the comparison for JSON."""
    return {"schema": 1, "runs": [figures(run) for run in runs], "differences": differences(runs)}


def compare_tables(runs: Sequence[ComparedRun]) -> list[Table]:
    """Return the comparison as tables with a column for each run."""
    columns = [figures(run) for run in runs]
    names = tuple(run.name for run in runs)
    shown = [key for key in columns[0] if key not in _NOT_AS_ROWS and any(column[key] is not None for column in columns)]
    rows = [(_label(key), *(_text(key, column[key]) for column in columns)) for key in shown]
    rows = _metric_rows(runs, columns) + rows
    other = [(path, *map(_setting, values)) for path, values in differences(runs).items()]
    tables = [Table("Results", ("", *names), rows)]
    return [Table("Differences between the jobs", ("field", *names), other), *tables] if other else tables


def _metric_rows(runs: Sequence[ComparedRun], columns: Sequence[Mapping[str, Any]]) -> list[tuple[str, ...]]:
    """Return a row for each metric and each way in which it was computed, so that a mean of sites is not compared with a pooled value."""
    main = next((column["main_metric"] for column in columns if column["main_metric"]), None)
    cells: dict[str, dict[int, str]] = {}
    for name in main_first({name for column in columns for name in column["metrics"]}, main):
        for position, (run, column) in enumerate(zip(runs, columns, strict=True)):
            if name in column["metrics"]:
                history = run.history
                label = f"{name} ({metric_source(name, history.pooled, history.evaluators, history.noisy, history.server)})"
                cells.setdefault(label, {})[position] = number(column["metrics"][name])
    for position, column in enumerate(columns):
        if column["best_value"] is not None:
            cells.setdefault(f"best {column['main_metric']}", {})[position] = (
                f"{number(column['best_value'])} (round {column['best_round']})"
            )
    for name in main_first({name for run in runs for name in run.history.trained}, None):
        curves = {position: run.history.trained.get(name) for position, run in enumerate(runs)}
        cells[TRAIN_PREFIX + name] = {position: number(curve[max(curve)]) for position, curve in curves.items() if curve}
    return [(printable(label), *(row.get(position, "n/a") for position in range(len(runs)))) for label, row in cells.items()]


def compare_page(runs: Sequence[ComparedRun], pictures: Mapping[str, Mapping[str, bytes]]) -> Page:
    """Return the comparison as a page."""
    return Page(
        title=f"{len(runs)} runs",
        heading=f"Comparison of {len(runs)} runs",
        lead=compare_tables(runs),
        pictures=[picture(name, files, _CAPTIONS.get(name, "The global model after each round.")) for name, files in pictures.items()],
    )


def _setting(value: Any) -> str:
    return "not set" if value is None else str(value)


def _label(key: str) -> str:
    return key.removesuffix("_s").replace("_", " ")


def _text(key: str, value: Any) -> str:
    if value is None or isinstance(value, str):
        return value or ""
    if key.startswith("bytes_"):
        return size(value)
    return span(value) if key.endswith("_s") else number(value)


def _names(paths: Sequence[Path]) -> list[str]:
    """Return the shortest path suffixes that are unique."""
    parts = [path.absolute().parts for path in paths]
    for length in range(1, max(map(len, parts)) + 1):
        names = [os.path.join(*each[-length:]) for each in parts]  # noqa: PTH118 - names, not paths
        if len(set(names)) == len(names):
            return names
    return [f"{each[-1]} ({position})" for position, each in enumerate(parts, 1)]  # the same run more than once


def _job(path: Path) -> Mapping[str, Any]:
    try:
        read = yaml.safe_load(path.read_text("utf-8"))
    except (OSError, ValueError, yaml.YAMLError):
        return {}
    return read if isinstance(read, dict) else {}


def _flat(value: Any, path: str = "") -> dict[str, Any]:
    if not isinstance(value, dict):
        return {path: value}
    return {inner: one for key, below in value.items() for inner, one in _flat(below, f"{path}.{key}" if path else str(key)).items()}
