"""Summarize the runs of a sweep by mean and standard deviation over seeds. Only runs that have succeeded are averaged."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict, dataclass
from math import floor, log10
from statistics import fmean, stdev
from typing import TYPE_CHECKING, Any

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.text import first_names, one_line
from fedcore.local.sweep.grid import describe, short_names
from fedcore.protocol.events import RolledBack, VersionEvaluated
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import EVENTS, MODEL
from fedcore.reporting.run_directory import read_events
from fedcore.reporting.run_state import RunState
from fedcore.reporting.summary import describe_caveats, metric_source
from fedcore.reporting.write_report import read_summary
from fedcore.spec.main_metric import TEST_PREFIX, main_first

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from fedcore.local.sweep.grid import Setting, Trial

NOT_STARTED = "NotStarted"
_FINAL, _BEST = "final_", "best_"
_TO_TARGET, _ROUNDS, _EPSILON = "rounds_to_target", "rounds", "epsilon"
_DIGITS = 4
"""Significant digits of a mean in the table."""
_NOT_AVERAGED = {Phase.FAILED: "failed", Phase.INTERRUPTED: "interrupted", NOT_STARTED: "not started"}


@dataclass(frozen=True, slots=True)
class TrialResult:
    """The outcome of one run."""

    trial: Trial
    run_dir: Path
    summary: Mapping[str, Any]
    """As in summary.json; empty if the run has not started."""
    curve: Mapping[int, float]
    """The main metric by round."""
    model_digest: str | None = None
    """Checksum of the final model, if there is one."""

    @property
    def phase(self) -> str:
        """``Succeeded``, ``Failed``, ``Interrupted`` or ``NotStarted``."""
        return str(self.summary.get("phase", NOT_STARTED))

    @property
    def main_metric(self) -> str | None:
        """Name of the main metric, if there is one."""
        return self.summary.get("main_metric")

    @property
    def values(self) -> dict[str, float]:
        """The values to average, by column. There are none unless the run has succeeded."""
        if self.phase != Phase.SUCCEEDED:
            return {}
        summary = self.summary
        values = {_FINAL + name: value for name, value in (summary["metrics"] or {}).items()}
        if "best" in summary:
            values[f"{_BEST}{self.main_metric}"] = summary["best"]["metrics"].get(self.main_metric)
        values |= {_TO_TARGET: summary.get("target_round"), _ROUNDS: summary["rounds_completed"], _EPSILON: summary.get("epsilon")}
        return {name: value for name, value in values.items() if value is not None}


@dataclass(frozen=True, slots=True)
class Spread:
    """Mean and sample standard deviation of ``n`` values. The mean needs one value, and the standard deviation two."""

    mean: float | None
    std: float | None
    n: int

    @classmethod
    def of(cls, values: Sequence[float]) -> Spread:
        """Summarize values."""
        return cls(fmean(values) if values else None, stdev(values) if len(values) > 1 else None, len(values))


@dataclass(frozen=True, slots=True)
class SettingResult:
    """The runs of one setting, one for each seed."""

    setting: Setting
    runs: Sequence[TrialResult]

    @property
    def succeeded(self) -> list[TrialResult]:
        """The runs that are averaged."""
        return [run for run in self.runs if run.phase == Phase.SUCCEEDED]

    @property
    def target(self) -> float | None:
        """``evaluation.target`` of the setting's job."""
        return self.runs[0].trial.job.spec.evaluation.target

    @property
    def identical_seeds(self) -> list[int]:
        """The seeds of the successful runs whose final model has the same bytes as that of another one."""
        counts = Counter(run.model_digest for run in self.succeeded)
        return [run.trial.seed for run in self.succeeded if run.model_digest is not None and counts[run.model_digest] > 1]

    def spread(self, column: str) -> Spread:
        """Summarize a column over the runs that have a value for it."""
        return Spread.of([values[column] for run in self.runs if column in (values := run.values)])

    def mean_curve(self) -> dict[int, Spread]:
        """Summarize the main metric for the rounds in which every successful run has a value.

        After a run has stopped early, a mean of the remaining ones would describe only the slower seeds.
        """
        curves = [run.curve for run in self.succeeded]
        common = set(curves[0]).intersection(*curves) if curves else ()
        return {number: Spread.of([curve[number] for curve in curves]) for number in sorted(common)}


def read_trial(trial: Trial, run_dir: Path) -> TrialResult:
    """Read the outcome of a trial from its run directory."""
    if not (run_dir / EVENTS).exists():
        return TrialResult(trial, run_dir, {}, {})
    summary = read_summary(run_dir)
    main = summary.get("main_metric", "")
    evaluations = RunState.of(read_events(run_dir / EVENTS, VersionEvaluated, RolledBack)).measured
    curve = {number: metrics[main] for number, metrics in sorted(evaluations.items()) if main in metrics}
    return TrialResult(trial, run_dir, summary, curve, hash_file(run_dir / MODEL) if (run_dir / MODEL).exists() else None)


class SweepResults:
    """The results of all settings, in the order of the grid.

    Attributes
    ----------
    settings : list of SettingResult
    runs : list of TrialResult
    columns : list of str
        Names of the averaged values: ``final_METRIC``, ``best_METRIC`` for the main metric, ``rounds_to_target``, ``rounds``, ``epsilon``.
    """

    def __init__(self, runs: Sequence[TrialResult]) -> None:
        grouped: dict[Setting, list[TrialResult]] = {}
        for run in runs:
            grouped.setdefault(run.trial.setting, []).append(run)
        self.settings = [SettingResult(setting, members) for setting, members in grouped.items()]
        self.runs = [run for result in self.settings for run in result.runs]
        present = {column for run in runs for column in run.values}
        if any(result.target is not None for result in self.settings):
            present.add(_TO_TARGET)
        mains = [prefix + run.main_metric for run in self.runs if run.main_metric for prefix in (_FINAL, _BEST)]
        others = main_first([column.removeprefix(_FINAL) for column in present if column.startswith(_FINAL)], None)
        ordered = dict.fromkeys([*mains, _TO_TARGET, *(_FINAL + name for name in others), _EPSILON, _ROUNDS])
        self.columns = [column for column in ordered if column in present]

    def table(self) -> list[list[str]]:
        """Return the table for people: a header, and a row for each setting."""
        labels = [column.replace("_", " ", 2 if column == _TO_TARGET else 1) for column in self.columns]
        rows = [
            [*(one_line(value) for _, value in result.setting), _seeds(result), *(_cell(result, column) for column in self.columns)]
            for result in self.settings
        ]
        return [[*short_names(self.settings[0].setting), "seeds", *map(one_line, labels)], *rows]

    def notes(self) -> list[str]:
        """Return what a reader needs to interpret the table."""
        notes = ["Mean ± standard deviation over the seeds that succeeded."]
        if any(result.target is not None and 0 < result.spread(_TO_TARGET).n < len(result.succeeded) for result in self.settings):
            notes.append("Rounds to target covers only the seeds that reached it, so it is too low where some did not.")
        if means := sorted({name for run in self.runs if run.values for name in _means_of_sites(run)}):
            notes.append(one_line(f"Mean of sites, not computed from their pooled data: {first_names(means, 8)}."))
        if any(_count_unconfirmed(result) for result in self.settings):
            notes.append("Unconfirmed: the target was reached on the clients of a round, but the final evaluation missed it.")
        if noisy := sorted({name for run in self.runs if run.values for name in run.summary.get("metrics_noisy", ())}):
            notes.append(one_line(f"With the noise of differential privacy: {first_names(noisy, 8)}."))
        if any(_is_sampled(run) for run in self.runs):
            notes.append("Before the final model, the main metric covers only the clients of a round, so its best value is optimistic.")
        return notes

    def warnings(self) -> list[str]:
        """Return a sentence for each run that has failed or whose result has a flaw, and for each setting whose seeds have no effect."""
        sentences = []
        for run in self.runs:
            name, summary = describe((*run.trial.setting, ("seed", str(run.trial.seed)))), run.summary
            if run.phase == Phase.FAILED:
                sentences.append(f"{name} failed ({summary['reason']}): {summary['message']}; see {run.run_dir}")
            elif run.phase == Phase.SUCCEEDED:
                sentences += [f"{name}: {caveat}" for caveat in describe_caveats(summary)]
        for result in self.settings:
            if seeds := result.identical_seeds:
                where = f"{describe(result.setting)}: " if result.setting else ""
                is_script = result.runs[0].trial.job.spec.task.script is not None
                advice = "pass {seed} in task.script.args" if is_script else "derive it from spec.seed"
                problem = f"seeds {first_names([*map(str, seeds)], 8)} gave identical models, so they are not independent repetitions"
                sentences.append(f"{where}{problem}; if your code sets its own seed, {advice}")
        return [one_line(sentence) for sentence in sentences]

    def setting_rows(self) -> list[dict[str, Any]]:
        """Return a flat row for each setting, with None for unknown values. The keys are public."""
        return [
            {
                **dict(result.setting),
                **_counts(result),
                **{f"{column}_{key}": value for column in self.columns for key, value in asdict(result.spread(column)).items()},
            }
            for result in self.settings
        ]

    def run_rows(self) -> list[dict[str, Any]]:
        """Return a flat row for each run, with None for unknown values. The keys are public."""
        return [
            {
                **dict(run.trial.setting),
                "seed": run.trial.seed,
                "phase": run.phase,
                "reason": run.summary.get("reason"),
                **{column: run.values.get(column) for column in self.columns},
                "duration_s": run.summary.get("duration_s"),
                "run_dir": str(run.run_dir.absolute()),
            }
            for run in self.runs
        ]


def _counts(result: SettingResult) -> dict[str, int]:
    return {"seeds": len(result.runs), "succeeded": len(result.succeeded), "failed": sum(run.phase == Phase.FAILED for run in result.runs)}


def _seeds(result: SettingResult) -> str:
    others = Counter(_NOT_AVERAGED[run.phase] for run in result.runs if run.phase != Phase.SUCCEEDED)
    reasons = ", ".join(f"{number} {word}" for word, number in others.items())
    return f"{len(result.succeeded)} of {len(result.runs)} ({reasons})" if others else str(len(result.runs))


def _cell(result: SettingResult, column: str) -> str:
    spread, seeds = result.spread(column), len(result.succeeded)
    is_target = column == _TO_TARGET and result.target is not None
    if spread.mean is None:
        return f"not reached (0 of {seeds})" if is_target and seeds else "-"
    decimals = max(0, _DIGITS - 1 - floor(log10(abs(spread.mean) or 1)))
    if column in {_TO_TARGET, _ROUNDS}:
        decimals = 1 if spread.std else 0
    text = " ± ".join(
        f"{value:.{decimals}f}" if decimals < 9 else f"{value:.3e}" for value in (spread.mean, spread.std) if value is not None
    )
    if is_target and (unconfirmed := _count_unconfirmed(result)):
        return f"{text} ({spread.n} of {seeds}, {unconfirmed} unconfirmed)"
    return f"{text} ({spread.n} of {seeds})" if is_target or spread.n < seeds else text


def _count_unconfirmed(result: SettingResult) -> int:
    return sum("target_unconfirmed" in run.summary for run in result.succeeded)


def _means_of_sites(run: TrialResult) -> list[str]:
    """Return the final metrics that are not pooled."""
    pooled, evaluators = run.summary.get("metrics_pooled", ()), run.trial.job.spec.workers.evaluators
    own = [name for name in run.summary["metrics"] or () if name not in run.summary.get("metrics_server", ())]
    return [name for name in own if metric_source(name, pooled, evaluators).endswith("mean of sites")]


def _is_sampled(run: TrialResult) -> bool:
    """Return whether the run's best model was selected on changing samples of workers or simulated clients."""
    if "coverage" in run.summary.get("best", ()):
        return True
    simulation = run.trial.job.spec.simulation
    is_central = (run.main_metric or TEST_PREFIX).startswith(TEST_PREFIX)
    return simulation is not None and simulation.sample_size < simulation.clients and not is_central and len(run.curve) > 1
