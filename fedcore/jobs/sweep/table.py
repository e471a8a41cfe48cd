"""The table of a sweep: the mean and the standard deviation of each setting's runs."""

from __future__ import annotations

from html import escape
from statistics import fmean, stdev
from typing import TYPE_CHECKING, Any

from fedcore._util.files.csv_text import format_csv
from fedcore._util.text import printable
from fedcore.protocol.reasons import Phase
from fedcore.reporting.views.final_message import list_run_warnings, read_site_results
from fedcore.reporting.views.terminal import align
from fedcore.spec.main_metric import main_first

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.jobs.sweep.plan import SweepRun
    from fedcore.runs.summary import RunSummary

DURATION = "duration_s"
_RUN_COLUMNS = ("setting", "seed", "phase", "message", "warnings", "run_dir")
_MAX_METRICS = 4
_ALWAYS_SHOWN = ("target_round", "epsilon", "alone_", "federated_", "pooled_", DURATION)
"""Prefixes of the figures that are printed besides the first metrics."""


def describe_run(run: SweepRun, summary: RunSummary) -> dict[str, Any]:
    """Return a row of runs.csv. A run that has not succeeded has no figures."""
    cells = (run.setting, run.seed, str(summary.phase), summary.message, "", str(run.directory))
    row: dict[str, Any] = dict(zip(_RUN_COLUMNS, cells, strict=True))
    if summary.phase != Phase.SUCCEEDED:
        return row
    row["warnings"] = " | ".join(list_run_warnings(summary, run.directory))
    metrics = summary.metrics or {}
    for name in main_first(metrics, summary.main_metric):
        column = f"eval_{name}" if name in {*_RUN_COLUMNS, DURATION} else name
        row[column] = metrics[name]
        for kind, value in summary.client_metrics.get(name, {}).items():
            row[f"client_{kind}_{name}"] = value
    if summary.target_round is not None:
        row["target_round"] = summary.target_round
    if summary.epsilon is not None:
        row["epsilon"] = summary.epsilon
    row |= _compare_with_baselines(run, summary)
    row[DURATION] = summary.duration_s
    return row


def _compare_with_baselines(run: SweepRun, summary: RunSummary) -> dict[str, float]:
    """Return the main metric of each baseline and of the final model, over the same sites."""
    if not run.job.spec.evaluation.baselines:
        return {}
    results = read_site_results(summary, run.directory)
    means = {model: results.value(model, site=None) for model in results.models}
    return {f"{model}_{results.metric}": mean for model, mean in means.items() if mean is not None}


class SweepTable(list[dict[str, Any]]):
    """One dict for each setting, which ``pandas.DataFrame`` accepts.

    Each has ``setting``, the numbers of ``runs`` and of those that have ``failed`` or ``warned``,
    and for each figure its mean, ``NAME_std`` and ``NAME_runs``: the sample standard deviation,
    which is None for a single value, and the number of values.

    Attributes
    ----------
    runs : list of dict
        The ``setting``, ``seed``, ``phase``, ``message``, ``warnings``, ``run_dir`` and figures of
        each run.
    figures : list of str
        The names of the figures, starting with the main metric.
    """

    def __init__(self, runs: list[dict[str, Any]]) -> None:
        self.runs = runs
        self.figures = [name for name in _columns(runs) if name not in _RUN_COLUMNS]
        self.figures.sort(key=lambda name: name == DURATION)  # the time comes last
        settings = dict.fromkeys(run["setting"] for run in runs)
        super().__init__(map(self._summarize, settings))

    def _summarize(self, setting: str) -> dict[str, Any]:
        runs = [run for run in self.runs if run["setting"] == setting]
        failed = sum(run["phase"] != Phase.SUCCEEDED for run in runs)
        warned = sum(bool(run.get("warnings")) for run in runs)
        row = {"setting": setting, "runs": len(runs), "failed": failed, "warned": warned}
        for name in self.figures:
            values = [run[name] for run in runs if name in run]
            row[name] = fmean(values) if values else None
            row[f"{name}_std"] = stdev(values) if len(values) > 1 else None
            row[f"{name}_runs"] = len(values)
        return row

    def __repr__(self) -> str:
        shown = self.figures[:_MAX_METRICS]
        shown += [name for name in self.figures[_MAX_METRICS:] if name.startswith(_ALWAYS_SHOWN)]
        lines = [["setting", "runs", *map(printable, shown)]]
        for row in self:
            figures = [_cell(row, name) for name in shown]
            lines.append([row["setting"], _runs_cell(row), *figures])
        return align(lines)

    def _repr_html_(self) -> str:
        return f"<pre>{escape(repr(self))}</pre>"


def _runs_cell(row: dict[str, Any]) -> str:
    flaws = [
        f"{row[kind]} of {row['runs']} {kind.upper()}" for kind in ("failed", "warned") if row[kind]
    ]
    return ", ".join(flaws) or str(row["runs"])


def _cell(row: dict[str, Any], name: str) -> str:
    mean = row[name]
    if mean is None:
        return "-"
    style = ".3f" if mean == 0 or 0.01 <= abs(mean) < 10_000 else ".2e"
    text = f"{mean:{style}}"
    if row[f"{name}_std"] is not None:
        text += f" ± {row[f'{name}_std']:{style}}"
    # A mean without the runs that have diverged or missed their target looks too good.
    if row[f"{name}_runs"] < row["runs"]:
        text += f" (n={row[f'{name}_runs']})"
    return text


def to_csv(rows: Sequence[dict[str, Any]]) -> str:
    """Return a table with the columns of all rows."""
    columns = _columns(rows)
    return format_csv([columns, *(map(row.get, columns) for row in rows)])


def _columns(rows: Sequence[dict[str, Any]]) -> list[str]:
    columns: dict[str, Any] = {}
    for row in rows:
        columns |= row
    return list(columns)
