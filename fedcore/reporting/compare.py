"""Compare runs: their results, and the differences between their jobs.

Runs whose jobs differ only in their seeds are one *setting*. It is shown as the mean and standard
deviation of those that succeeded.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from itertools import chain
from pathlib import PurePath
from statistics import fmean, median, stdev
from typing import TYPE_CHECKING, Any

import yaml

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.text import first_names, one_line, printable
from fedcore.protocol.reasons import Outcome, Phase
from fedcore.protocol.run_files import JOB, MODEL
from fedcore.reporting.caveats import describe_caveats
from fedcore.reporting.html_page import Page, Table, number, picture, size, span
from fedcore.reporting.write_report import read_history, read_summary
from fedcore.runs.csv_tables import quantile
from fedcore.spec.main_metric import TRAIN_PREFIX, main_first

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from fedcore.reporting.run_history import RunHistory
    from fedcore.runs.summary import RunSummary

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
    summary: RunSummary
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
        return [run for run in self.runs if run.summary.phase == Phase.SUCCEEDED]

    @property
    def shown(self) -> list[ComparedRun]:
        """The runs behind the numbers and the curves.

        A single run is shown however it has ended.
        """
        if len(self.runs) == 1:
            return self.runs
        return self.succeeded


def read_settings(paths: Sequence[Path]) -> list[ComparedSetting]:
    """Read run directories without changing them, and group them by setting.

    The settings are in the order of their first runs.
    """
    settings: list[ComparedSetting] = []
    for name, path in zip(_unique_names(paths), paths, strict=True):
        job = _flatten(_read_job(path / JOB))
        run = ComparedRun(name, path, read_summary(path), read_history(path), job)
        # Add the run to the first setting from which it differs only in its seed, or else start a
        # new setting.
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
    relevant = {path for path in changed if path.startswith("spec.") or path == "metadata.name"}
    return relevant == {_SEED}


def figures(run: ComparedRun) -> dict[str, Any]:
    """Return a run's key figures by name. A figure that is unknown is None.

    The keys are public: new ones may be added, but existing ones never change.
    """
    summary = run.summary
    history = run.history
    metrics = _latest_metrics(run)
    durations = [
        row["duration_s"]
        for row in history.rounds
        if row["duration_s"] is not None and row["outcome"] != Outcome.ABORTED
    ]
    trips = history.trips()
    return {
        "run": run.name,
        "job": summary.job,
        "phase": summary.phase,
        "reason": summary.reason,
        "rounds_completed": summary.rounds_completed,
        "rounds_target": summary.rounds_target,
        "workers": history.declared,
        "required": summary.quorum.required,
        "accuracy": metrics.get("accuracy"),
        "loss": metrics.get("loss"),
        "main_metric": history.main_metric,
        "metrics": dict(metrics),
        "metrics_pooled": sorted(metrics.keys() & (history.pooled or ())),
        "best_round": history.best_round,
        "best_value": history.best_value,
        "duration_s": summary.duration_s,
        "round_p50_s": round(median(durations), 3) if durations else None,
        "round_max_s": max(durations, default=None),
        "round_trip_p10_s": quantile(trips, 0.1),
        "round_trip_p50_s": quantile(trips, 0.5),
        "round_trip_p90_s": quantile(trips, 0.9),
        **{f"updates_{result}": count for result, count in summary.updates.items()},
        "updates_missing": sum(totals.missing for totals in history.worker_totals()),
        "worker_restarts": summary.worker_restarts,
        "coordinator_restarts": summary.coordinator_restarts,
        "bytes_sent": summary.bytes.sent,
        "bytes_received": summary.bytes.received,
        "run_dir": summary.run_dir,
    }


def _latest_metrics(run: ComparedRun) -> Mapping[str, float]:
    """Return the metrics of the final model, or else of the last one that was evaluated."""
    if run.summary.metrics:
        return run.summary.metrics
    measured = run.history.measured
    return measured[max(measured)] if measured else {}


def results(run: ComparedRun) -> dict[str, float]:
    """Return what a run has achieved, by label.

    The label of a metric says how it was computed, so that a mean of sites is neither compared nor
    averaged with a pooled value.
    """
    history = run.history
    metrics = _latest_metrics(run)
    values: dict[str, float | None] = {}
    for name in main_first(metrics, history.main_metric):
        values[f"{name} ({history.describe_source(name)})"] = metrics[name]
    values[f"best {history.main_metric}"] = history.best_value
    values[_TO_TARGET] = run.summary.target_round
    values["epsilon"] = run.summary.epsilon
    # Each training metric is represented by its value in the last round that has one.
    for name in main_first(history.trained, None):
        by_round = history.trained[name]
        if by_round:
            values[TRAIN_PREFIX + name] = by_round[max(by_round)]
    return {label: value for label, value in values.items() if value is not None}


def _values_by_key(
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
    changed = {}
    for path in _all_keys(jobs):
        values = [job.get(path) for job in jobs]
        if any(value != values[0] for value in values):
            changed[path] = values
    return changed


def _all_keys(mappings: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the keys of all mappings, in the order of their first appearance."""
    return list(dict.fromkeys(chain.from_iterable(mappings)))


def _describe_changes(settings: Sequence[ComparedSetting]) -> list[str]:
    """Return a few fields that set each setting apart, as in ``percent 75, replicas 4``."""
    changed = differences(settings)
    paths = [path for path in changed if path.startswith("spec.")]
    paths.sort(key=lambda path: path == _SEED)  # the seed says least, so it comes last
    descriptions = []
    for position in range(len(settings)):
        fields = []
        for path in paths[:_MAX_FIELDS_IN_TITLE]:
            field_name = path.rpartition(".")[2]
            fields.append(f"{field_name} {_format_field(changed[path][position])}")
        descriptions.append(", ".join(fields))
    return descriptions


def headings(settings: Sequence[ComparedSetting]) -> list[str]:
    """Return a distinct name for each setting: that of its only run, or else what sets it apart."""
    names: list[str] = []
    for setting, changes in zip(settings, _describe_changes(settings), strict=True):
        first_run = setting.runs[0]
        name = first_run.name
        if len(setting.runs) > 1:
            name = one_line(changes or first_run.summary.job)
        if name in names:
            column = len(names) + 1
            name += f" ({column})"
        names.append(name)
    return names


def titles(settings: Sequence[ComparedSetting]) -> list[str]:
    """Return the `headings` for a legend, with what sets a single run apart after its name."""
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
    """Warn of flawed results, of runs that are left out of a mean, and of seeds without effect."""
    sentences = []
    for setting in settings:
        for run in setting.runs:
            if run.summary.phase == Phase.SUCCEEDED:
                sentences += [f"{run.name}: {caveat}" for caveat in describe_caveats(run.summary)]
            elif len(setting.runs) > 1:
                sentences.append(
                    f"{run.name} has not succeeded, and is left out of the mean; see `fedcore why "
                    f"{run.path}`"
                )
        twins = _runs_with_identical_models(setting.succeeded)
        if twins:
            sentences.append(
                f"{first_names(twins, 8)} gave identical models, so they are not independent "
                "repetitions; if your code sets its own seed, derive it from spec.seed, or pass "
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
    runs = []
    summaries = []
    for setting, name in zip(settings, headings(settings), strict=True):
        spreads = {}
        for label, values in _values_by_key(setting.succeeded, results).items():
            spreads[label] = {
                "mean": fmean(values),
                "std": stdev(values) if len(values) > 1 else None,
                "n": len(values),
            }
        summaries.append(
            {"name": name, "runs": [run.name for run in setting.runs], "results": spreads}
        )
        runs += [figures(run) for run in setting.runs]
    return {"schema": 1, "runs": runs, "settings": summaries, "differences": differences(settings)}


def compare_tables(settings: Sequence[ComparedSetting]) -> list[Table]:
    """Return the comparison as tables with a column for each setting."""
    names = headings(settings)
    tables = []
    changed = differences(settings)
    if changed:
        rows = [(path, *map(_format_field, values)) for path, values in changed.items()]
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
    """Return a row for each of the `results`, with a cell for each setting."""
    # A column maps each label to its values in a setting's shown runs: its only run, or else the
    # runs that succeeded.
    columns = [_values_by_key(setting.shown, results) for setting in settings]
    for setting, column in zip(settings, columns, strict=True):
        # If the job has a target that no run has reached, give it an empty list of values, which is
        # shown as "not reached" below.
        if setting.shown and setting.job.get("spec.evaluation.target") is not None:
            column.setdefault(_TO_TARGET, [])
    rows = []
    for label in _all_keys(columns):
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
    """Return a row for each of the `figures` that has a value, with a cell for each setting."""
    of_all_runs = [_values_by_key(setting.runs, figures) for setting in settings]
    of_shown_runs = [_values_by_key(setting.shown, figures) for setting in settings]
    rows = []
    for key in of_all_runs[0]:
        if key in _NOT_AS_ROWS:
            continue
        cells = []
        for setting, all_values, shown_values in zip(
            settings, of_all_runs, of_shown_runs, strict=True
        ):
            # The textual figures describe all runs, so that failed runs are visible. The numeric
            # figures are means over the shown runs, which are a setting's only run, or else the
            # runs that succeeded.
            if key in {"job", "phase", "reason"}:
                is_counted = key == "phase" and len(setting.runs) > 1
                cells.append(_format_words(all_values[key], counted=is_counted))
            else:
                values = shown_values.get(key, [])
                cells.append(_format_mean(values, len(setting.shown), _formatter(key)))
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
    """Return the comparison as a page.

    ``pictures`` maps the name of each plot to its content in each image format.
    """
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


def _format_field(value: Any) -> str:
    return "not set" if value is None else str(value)


def _label(key: str) -> str:
    return key.removesuffix("_s").replace("_", " ")


def _formatter(key: str) -> Callable[[float], str]:
    if key.startswith("bytes_"):
        return size
    if key.endswith("_s"):
        return span
    return number


def _unique_names(paths: Sequence[Path]) -> list[str]:
    """Return the shortest path suffixes that are unique."""
    split_paths = [path.absolute().parts for path in paths]
    for length in range(1, max(map(len, split_paths)) + 1):
        names = [str(PurePath(*parts[-length:])) for parts in split_paths]
        if len(set(names)) == len(names):
            return names
    # The same run more than once.
    return [f"{parts[-1]} ({position})" for position, parts in enumerate(split_paths, 1)]


def _read_job(path: Path) -> Mapping[str, Any]:
    try:
        content = yaml.safe_load(path.read_text("utf-8"))
    except (OSError, ValueError, yaml.YAMLError):
        return {}
    return content if isinstance(content, dict) else {}


def _flatten(value: Any, path: str = "") -> dict[str, Any]:
    """Return the leaves of nested dictionaries by their dotted paths."""
    if not isinstance(value, dict):
        return {path: value}
    leaves: dict[str, Any] = {}
    for key, child in value.items():
        child_path = f"{path}.{key}" if path else str(key)
        leaves |= _flatten(child, child_path)
    return leaves
