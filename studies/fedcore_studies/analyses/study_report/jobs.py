"""What the study report knows about each job. All of it comes from the run directory."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.text import join_names
from fedcore.protocol.events import CodeChanged, SpecChanged, WorkerRegistered
from fedcore.protocol.interval_types import ConfidenceInterval
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.protocol.run_files import BEST_MODEL, EVENTS, MODEL, RESULTS, worker_name
from fedcore.protocol.site_labels import site_of_label
from fedcore.reporting.write_report import read_history, read_summary
from fedcore.runs.event_reader import read_events
from fedcore.runs.state import RunState
from fedcore.runs.stored_job import load_stored_job
from fedcore_studies.analyses.base.result import FIT_FILE, AnalysisResult, ResultTable
from fedcore_studies.analyses.study_report.results import read_result

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from fedcore.protocol.events import SiteEvaluated
    from fedcore.protocol.interval_types import Uncertainty
    from fedcore.reporting.run_history import RunHistory
    from fedcore.runs.summary import RunSummary
    from fedcore.spec import Spec

_MAX_TABLE_MODEL_BYTES = 2**28
"""A larger model is not loaded just to find out that it does not describe itself."""


class UnansweredCall(NamedTuple):
    """An analysis that was asked for, but refused or not finished."""

    name: str
    question: str
    reason: str


def describe_question(parameters: Mapping[str, str]) -> str:
    """Return what tells an analysis from others of its kind, given its task parameters."""
    prefixes = {"formula": "", "variables": "", "target": "", "by": "by ", "subset": "where "}
    parts = [prefix + parameters[name] for name, prefix in prefixes.items() if parameters.get(name)]
    return ", ".join(parts)


@dataclass
class StudyJob:
    """A job of a study."""

    name: str
    run_dir: Path
    spec: Spec
    summary: RunSummary
    history: RunHistory
    date: str
    samples: dict[str, int]
    """Registered samples of each site or worker whose data is in the result."""
    checksums: dict[str, str]
    """SHA-256 of the model files by name."""
    was_changed: bool
    result: AnalysisResult | None = None
    model: Any = None
    """Its `fedcore_studies.analyses.prediction.TableModel`, if it has one."""
    source: StudyJob | None = None
    """The job whose model it has started from or evaluated."""

    @property
    def has_succeeded(self) -> bool:
        """Whether its results count."""
        return self.summary.phase == Phase.SUCCEEDED

    @property
    def sites(self) -> list[str]:
        """The names of its sites, or of those for which a local study's workers stand in."""
        if self.spec.workers.sites or not self.spec.task.analysis:
            return [site.name for site in self.spec.workers.sites]
        return self.spec.task.parameters.get("sites", "").split()

    @property
    def question(self) -> str:
        """Its formula or variables, or the model that it validates."""
        if self.spec.validates and self.source is not None:
            return f"the model of {self.source.name}"
        return describe_question(self.spec.task.parameters) if self.spec.task.analysis else ""

    @property
    def outcome(self) -> str:
        """What has become of it, in a word or two."""
        if self.summary.reason == EndReason.INTERRUPTED:
            return "Stopped"
        return self.summary.phase if self.summary.run_id else "Not started"

    @property
    def tests(self) -> dict[str, SiteEvaluated]:
        """The final model's result at each site or worker that only evaluates."""
        final = self.summary.rounds_completed
        # The workers of a local study stand in for sites.
        sites = self.spec.task.parameters.get("sites", "") if self.spec.task.analysis else ""
        names = {worker_name(index): site for index, site in enumerate(sites.split())}
        return {
            names.get(test.site, test.site): test
            for test in self.history.sites
            if test.evaluator and test.site and test.version == final
        }

    @property
    def intervals(self) -> list[tuple[str, Uncertainty]]:
        """The uncertainty of each of the final metrics."""
        pairs = list(self.summary.metrics_intervals.items())
        if self.spec.only_evaluates:
            pairs = [
                pair for test in self.tests.values() for pair in (test.intervals or {}).items()
            ]
        return pairs

    @property
    def has_intervals(self) -> bool:
        """Whether any of them has a confidence interval."""
        if self.result and self.spec.validates:
            return any(self.result.tables["performance"].column("std_error"))
        return any(isinstance(interval, ConfidenceInterval) for _, interval in self.intervals)

    @property
    def has_metrics_by_site(self) -> bool:
        """Whether several sites have shared their own metrics."""
        if self.result and self.spec.validates:
            return self.spec.clients > 1
        return len({event.site for event in self.history.sites if event.metrics}) > 1

    @property
    def updates(self) -> list[object]:
        """The history's entry for each update that was requested."""
        return [entry for rounds in self.history.entries.values() for entry in rounds.values()]

    def describe_test_data(self) -> str:
        """Say whether the evaluators are external, which needs the model's whole training."""
        trained = self.source if self.spec.validates else self
        if trained is not None:
            trainers = trained.find_sites(trained.samples)
            testers = self.find_sites(self.tests or self.samples)
            shared = sorted((trainers & testers) - {""})
            if shared:
                return (
                    f"This is not an external validation, because {join_names(shared)} also took "
                    "part in training."
                )
            if trainers and "" not in trainers | testers and not trained.spec.task.initial_weights:
                names = join_names(sorted(testers))
                return f"This is an external validation: {names} took no part in training."
        return "The runs do not show whether this data is independent of the training data."

    def find_sites(self, workers: Iterable[str]) -> set[str]:
        """Return the sites of these workers, with an empty string for the organizer's own."""
        sites = {site.name for site in self.spec.workers.sites}
        return {site if site in sites else "" for site in map(site_of_label, workers)}

    def validation(self) -> AnalysisResult:
        """Return `tests` in the form of an analysis's result."""
        head = ["site", "rows", "metric", "value", "ci_low", "ci_high"]
        table = ResultTable(title="Performance, with 95% intervals", head=head, rows=[])
        for site, test in self.tests.items():
            for metric, value in test.metrics.items():
                interval = (test.intervals or {}).get(metric)
                limits: list[float | None] = [None, None]
                if isinstance(interval, ConfidenceInterval):
                    limits = [interval.low, interval.high]
                table.rows.append([site, test.samples, metric, value, *limits])
        methods = "The model was applied without refitting."
        return AnalysisResult(title="Validation", methods=methods, tables={"performance": table})


def read_job(run_dir: Path, summary: RunSummary | None = None) -> StudyJob:
    """Read a run. Raise `InvalidJobError` without a valid job file, or OSError or ValueError."""
    definition = load_stored_job(run_dir)
    state = RunState.of(read_events(run_dir / EVENTS))
    samples = {
        state.display_name(event.worker): event.samples
        for event in read_events(run_dir / EVENTS, WorkerRegistered)
        if event.worker in state.contributors
    }
    models = filter(Path.is_file, [run_dir / MODEL, run_dir / BEST_MODEL])
    job = StudyJob(
        name=definition.name,
        run_dir=run_dir,
        spec=definition.spec,
        summary=summary or read_summary(run_dir),
        history=read_history(run_dir),
        date=f"{state.last.time:%Y-%m-%d}" if state.last else "",
        samples=samples if definition.spec.simulation is None else {},
        checksums={path.name: hash_file(path) for path in models},
        was_changed=any(read_events(run_dir / EVENTS, SpecChanged, CodeChanged)),
    )
    if job.spec.task.analysis:
        with suppress(FileNotFoundError):
            job.result = read_result(run_dir)
    # Only models on tables describe themselves.
    with suppress(ImportError, FileNotFoundError, ValueError):
        from fedcore_studies.analyses.prediction import load_model

        if (run_dir / MODEL).stat().st_size <= _MAX_TABLE_MODEL_BYTES:
            job.model = load_model(run_dir / MODEL)
    return job


def link_jobs(jobs: Sequence[StudyJob]) -> None:
    """Add numbers to equal names, and find each job's source by its initial weights."""
    for job in jobs:
        if job.result is not None:
            job.name = job.result.parameters.get("title", job.name)
    totals = Counter(job.name for job in jobs)
    numbers: Counter[str] = Counter()
    sources: dict[str | None, StudyJob] = {}
    for job in jobs:
        numbers[job.name] += 1
        if totals[job.name] > 1:
            job.name += f" ({numbers[job.name]})"
        if job.has_succeeded and not job.spec.only_evaluates:
            for checksum in job.checksums.values():
                sources.setdefault(checksum, job)
            with suppress(FileNotFoundError):
                sources.setdefault((job.run_dir / RESULTS / FIT_FILE).read_text("utf-8"), job)
    for job in jobs:
        task = job.spec.task
        job.source = sources.get(task.initial_weights_sha256 or task.parameters.get("fit"))
