"""Compare runs: their results, and the differences between their jobs.

Runs whose jobs differ only in their seeds are one *setting*. It is shown as the mean and standard
deviation of those that succeeded.
"""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import dataclass
from statistics import fmean, median, stdev
from typing import TYPE_CHECKING, Any

import yaml

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.text import first_names, one_line, printable
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import JOB, MODEL
from fedcore.reporting.html_page import Page, Table, number, picture, size, span
from fedcore.reporting.write_report import read_history, read_summary
from fedcore.runs.csv_tables import quantile
from fedcore.runs.summary import describe_caveats, metric_source
from fedcore.spec.main_metric import TRAIN_PREFIX, main_first

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from fedcore.reporting.history import RunHistory

_SEED = "spec.seed"
_TO_TARGET = "rounds to target"
_MAX_FIELDS_IN_TITLE = 3
_NOT_AS_ROWS = {
    "run",
    "run_dir",
    "accuracy",
    "loss",
    "main_metric",
    "metrics",
    "metrics_pooled",
    "best_value",
}
_CAPTIONS = {
    "in_time": "The main metric of the global model by time since the start of the run.",
    "round_duration": "Duration of each round.",
    "round_trip": "Round trips of all accepted updates: median, and the range from p10 to p90.",
}


@dataclass(frozen=True, slots=True)
class ComparedRun:
    """A run to compare."""

    name: str
    path: Path
    summary: Mapping[str, Any]
    history: RunHistory
    job: Mapping[str, Any]
    """Values of its job by field path, with all defaults."""


@dataclass(frozen=True, slots=True)
class ComparedSetting:
    """Runs of the same job with different seeds, or a single run."""

    runs: list[ComparedRun]

    @property
    def job(self) -> dict[str, Any]:
        """Values of the job by field path.

        With several runs, the seed is the list of their seeds.
        """
        job = dict(self.runs[0].job)
        if len(self.runs) > 1:
            job[_SEED] = sorted(run.job[_SEED] for run in self.runs)
        return job

    @property
    def succeeded(self) -> list[ComparedRun]:
        """The runs that have succeeded."""
        return [run for run in self.runs if run.summary["phase"] == Phase.SUCCEEDED]

    @property
    def shown(self) -> list[ComparedRun]:
        """The runs behind the numbers and the curves.

        A single run is shown however it has ended.
        """
        if len(self.runs) == 1:
            return self.runs
        return self.succeeded


def read_settings(paths: Sequence[Path]) -> list[ComparedSetting]:
    """Read run directories without changing them, and group them by setting, in the order of their
    first runs.
    """
    settings: list[ComparedSetting] = []
    for name, path in zip(_names(paths), paths, strict=True):
        run = ComparedRun(
            name, path, read_summary(path), read_history(path), _flat(_job(path / JOB))
        )
        for setting in settings:
            if all(_is_another_seed(run, member) for member in setting.runs):
                setting.runs.append(run)
                break
        else:
            settings.append(ComparedSetting([run]))
    return settings


def _is_another_seed(run: ComparedRun, other: ComparedRun) -> bool:
    # The same job with the same seed is no repetition: it was run again with other code or data,
    # which the user wants to compare.
    if _SEED not in run.job or _SEED not in other.job or run.job[_SEED] == other.job[_SEED]:
        return False
    changed = {path for path in {*run.job, *other.job} if run.job.get(path) != other.job.get(path)}
    if run.job.get("spec.simulation.clients"):
        # The number of processes, which follows the machine's cores.
        changed.discard("spec.workers.replicas")
    return {path for path in changed if path.startswith("spec.") or path == "metadata.name"} == {
        _SEED
    }


def figures(run: ComparedRun) -> dict[str, Any]:
    """Return the values to compare, None if unknown.

    The keys are public: new ones may be added, but existing ones never change.
    """
    summary, history = run.summary, run.history
    metrics = summary["metrics"] or (
        history.measured[max(history.measured)] if history.measured else {}
    )
    durations = [
        row["duration_s"]
        for row in history.rounds
        if row["duration_s"] is not None and row["outcome"] != "aborted"
    ]
    trips = history.trips()
    parts = history.parts()
    return {
        "run": run.name,
        **{
            key: summary[key]
            for key in ("job", "phase", "reason", "rounds_completed", "rounds_target")
        },
        "workers": history.declared,
        "required": summary["quorum"]["required"],
        **{name: metrics.get(name) for name in ("accuracy", "loss")},
        "main_metric": history.main_metric,
        "metrics": dict(metrics),
        "metrics_pooled": sorted(metrics.keys() & (history.pooled or ())),
        "best_round": history.best_round,
        "best_value": None
        if history.best_round is None
        else history.curve(history.main_metric or "").get(history.best_round),
        "duration_s": summary["duration_s"],
        "round_p50_s": round(median(durations), 3) if durations else None,
        "round_max_s": max(durations, default=None),
        **{
            f"round_trip_{name}_s": quantile(trips, share)
            for name, share in (("p10", 0.1), ("p50", 0.5), ("p90", 0.9))
        },
        **{f"updates_{key}": count for key, count in summary["updates"].items()},
        "updates_missing": sum(part.missing for part in parts),
        **{key: summary[key] for key in ("worker_restarts", "coordinator_restarts")},
        "bytes_sent": summary["bytes"]["sent"],
        "bytes_received": summary["bytes"]["received"],
        "run_dir": summary["run_dir"],
    }


def results(run: ComparedRun) -> dict[str, float]:
    """Return what a run has achieved, by label.

    The label of a metric says how it was computed, so that a mean of sites is neither compared nor
    averaged with a pooled value.
    """
    history = run.history
    run_figures = figures(run)
    values = {}
    for name in main_first(run_figures["metrics"], history.main_metric):
        source = metric_source(
            name, history.pooled, history.evaluators, history.noisy, history.server
        )
        values[f"{name} ({source})"] = run_figures["metrics"][name]
    values[f"best {history.main_metric}"] = run_figures["best_value"]
    values[_TO_TARGET] = run.summary.get("target_round")
    values["epsilon"] = run.summary.get("epsilon")
    for name in main_first(history.trained, None):
        if curve := history.trained[name]:
            values[TRAIN_PREFIX + name] = curve[max(curve)]
    return {label: value for label, value in values.items() if value is not None}


def _collect(
    runs: Sequence[ComparedRun], read: Callable[[ComparedRun], Mapping[str, Any]]
) -> dict[str, list[Any]]:
    """Return the values that ``read`` finds in the runs, by key, without those that are None."""
    collected: dict[str, list[Any]] = {}
    for run in runs:
        for key, value in read(run).items():
            collected.setdefault(key, [])
            if value is not None:
                collected[key].append(value)
    return collected


def differences(settings: Sequence[ComparedSetting]) -> dict[str, list[Any]]:
    """Return the fields that differ between the jobs, with the value in each setting.

    None means not set.
    """
    jobs = [setting.job for setting in settings]
    # In the order of the job file, which begins with what matters most.
    paths = dict.fromkeys(path for job in jobs for path in job)
    values = {path: [job.get(path) for job in jobs] for path in paths}
    return {path: row for path, row in values.items() if any(value != row[0] for value in row)}


def _describe_changes(settings: Sequence[ComparedSetting]) -> list[str]:
    """Return up to three fields in which each setting differs from others, for example
    ``percent 75, replicas 4``.
    """
    changed = differences(settings)
    paths = [path for path in changed if path.startswith("spec.")]
    paths.sort(key=lambda path: path == _SEED)  # the seed says least
    return [
        ", ".join(
            f"{path.rpartition('.')[2]} {_setting(changed[path][position])}"
            for path in paths[:_MAX_FIELDS_IN_TITLE]
        )
        for position in range(len(settings))
    ]


def headings(settings: Sequence[ComparedSetting]) -> list[str]:
    """Return a distinct name for each setting: that of its only run, or else what sets it apart."""
    names: list[str] = []
    for position, (setting, changes) in enumerate(
        zip(settings, _describe_changes(settings), strict=True), 1
    ):
        name = setting.runs[0].name
        if len(setting.runs) > 1:
            name = one_line(changes or str(setting.runs[0].summary["job"]))
        if name in names:
            name += f" ({position})"
        names.append(name)
    return names


def titles(settings: Sequence[ComparedSetting]) -> list[str]:
    """Return the `headings` for a legend, where the name of a single run is followed by what sets
    it apart.
    """
    texts = []
    for setting, heading, changes in zip(
        settings, headings(settings), _describe_changes(settings), strict=True
    ):
        if len(setting.runs) == 1 and changes:
            texts.append(f"{heading}: {changes}")
        else:
            texts.append(heading)
    return texts


def find_warnings(settings: Sequence[ComparedSetting]) -> list[str]:
    """Return a sentence for each run that is left out of a mean or whose result has a flaw, and for
    seeds that have no effect.
    """
    sentences = []
    for setting in settings:
        for run in setting.runs:
            if run.summary["phase"] == Phase.SUCCEEDED:
                sentences += [f"{run.name}: {caveat}" for caveat in describe_caveats(run.summary)]
            elif len(setting.runs) > 1:
                sentences.append(
                    f"{run.name} has not succeeded, and is left out of the mean; see `fedcore why "
                    f"{run.path}`"
                )
        if twins := _runs_with_identical_models(setting.succeeded):
            problem = (
                f"{first_names(twins, 8)} gave identical models, so they are not independent "
                "repetitions"
            )
            sentences.append(
                f"{problem}; if your code sets its own seed, derive it from spec.seed, or pass "
                "{seed} in task.script.args"
            )
    return [one_line(sentence) for sentence in sentences]


def _runs_with_identical_models(runs: Sequence[ComparedRun]) -> list[str]:
    if len(runs) < 2:
        return []
    digests = {run.name: hash_file(run.path / MODEL) for run in runs if (run.path / MODEL).exists()}
    counts = Counter(digests.values())
    return [name for name, digest in digests.items() if counts[digest] > 1]


def as_json(settings: Sequence[ComparedSetting]) -> dict[str, Any]:
    """Return the comparison for JSON.

    A setting's ``results`` cover only its runs that have succeeded.
    """
    summaries = []
    for setting, name in zip(settings, headings(settings), strict=True):
        spreads = {}
        for label, values in _collect(setting.succeeded, results).items():
            spreads[label] = {
                "mean": fmean(values),
                "std": stdev(values) if len(values) > 1 else None,
                "n": len(values),
            }
        summaries.append(
            {"name": name, "runs": [run.name for run in setting.runs], "results": spreads}
        )
    runs = [figures(run) for setting in settings for run in setting.runs]
    return {"schema": 1, "runs": runs, "settings": summaries, "differences": differences(settings)}


def compare_tables(settings: Sequence[ComparedSetting]) -> list[Table]:
    """Return the comparison as tables with a column for each setting."""
    names = headings(settings)
    tables = []
    if changed := differences(settings):
        rows = [(path, *map(_setting, values)) for path, values in changed.items()]
        tables.append(Table("Differences between the jobs", ("field", *names), rows))
    note = ""
    if any(len(setting.runs) > 1 for setting in settings):
        note = (
            "Mean ± standard deviation over the seeds that succeeded. (2 of 3) means that only "
            "two of them have a value."
        )
    tables.append(
        Table("Results", ("", *names), _result_rows(settings) + _figure_rows(settings), note)
    )
    return tables


def _result_rows(settings: Sequence[ComparedSetting]) -> list[tuple[str, ...]]:
    columns = [_collect(setting.shown, results) for setting in settings]
    for setting, column in zip(settings, columns, strict=True):
        if setting.shown and setting.job.get("spec.evaluation.target") is not None:
            column.setdefault(_TO_TARGET, [])
    rows = []
    for label in dict.fromkeys(label for column in columns for label in column):
        cells = []
        for setting, column in zip(settings, columns, strict=True):
            if label not in column:
                cells.append("n/a")
            elif not column[label]:
                cells.append("not reached")
            else:
                cells.append(_format_mean(column[label], len(setting.shown), number))
        rows.append((printable(label), *cells))
    return rows


def _figure_rows(settings: Sequence[ComparedSetting]) -> list[tuple[str, ...]]:
    of_all_runs = [_collect(setting.runs, figures) for setting in settings]
    of_shown_runs = [_collect(setting.shown, figures) for setting in settings]
    rows = []
    for key in of_all_runs[0]:
        if key in _NOT_AS_ROWS:
            continue
        cells = []
        for setting, all_values, shown_values in zip(
            settings, of_all_runs, of_shown_runs, strict=True
        ):
            if key in {"job", "phase", "reason"}:
                cells.append(
                    _format_words(all_values[key], counted=key == "phase" and len(setting.runs) > 1)
                )
            else:
                cells.append(
                    _format_mean(shown_values.get(key, []), len(setting.shown), _formatter(key))
                )
        if any(cells):
            rows.append((_label(key), *cells))
    return rows


def _format_mean(values: Sequence[float], runs: int, to_text: Callable[[float], str]) -> str:
    """Format the mean and the standard deviation of the values that some of ``runs`` runs have."""
    if not values:
        return ""
    text = to_text(values[0])
    if len(set(values)) > 1:
        text = f"{to_text(fmean(values))} ± {to_text(stdev(values))}"
    if len(values) < runs:
        text += f" ({len(values)} of {runs})"
    return text


def _format_words(words: Sequence[str], *, counted: bool) -> str:
    counts = Counter(word for word in words if word)
    if counted:
        return ", ".join(f"{times} {word}" for word, times in counts.items())
    return ", ".join(counts)


def compare_page(
    settings: Sequence[ComparedSetting], pictures: Mapping[str, Mapping[str, bytes]]
) -> Page:
    """Return the comparison as a page."""
    runs = sum(len(setting.runs) for setting in settings)
    return Page(
        title=f"{runs} runs",
        heading=f"Comparison of {runs} runs",
        notes=find_warnings(settings),
        lead=compare_tables(settings),
        pictures=[
            picture(name, files, _CAPTIONS.get(name, "The global model after each round."))
            for name, files in pictures.items()
        ],
    )


def _setting(value: Any) -> str:
    return "not set" if value is None else str(value)


def _label(key: str) -> str:
    return key.removesuffix("_s").replace("_", " ")


def _formatter(key: str) -> Callable[[float], str]:
    if key.startswith("bytes_"):
        return size
    if key.endswith("_s"):
        return span
    return number


def _names(paths: Sequence[Path]) -> list[str]:
    """Return the shortest path suffixes that are unique."""
    parts = [path.absolute().parts for path in paths]
    for length in range(1, max(map(len, parts)) + 1):
        names = [os.path.join(*each[-length:]) for each in parts]  # noqa: PTH118 - names, not paths
        if len(set(names)) == len(names):
            return names
    # The same run more than once.
    return [f"{each[-1]} ({position})" for position, each in enumerate(parts, 1)]


def _job(path: Path) -> Mapping[str, Any]:
    try:
        read = yaml.safe_load(path.read_text("utf-8"))
    except (OSError, ValueError, yaml.YAMLError):
        return {}
    return read if isinstance(read, dict) else {}


def _flat(value: Any, path: str = "") -> dict[str, Any]:
    if not isinstance(value, dict):
        return {path: value}
    return {
        inner: one
        for key, below in value.items()
        for inner, one in _flat(below, f"{path}.{key}" if path else str(key)).items()
    }
