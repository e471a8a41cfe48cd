"""What the study report knows about each job.

All of it comes from the run directory, which is not changed.
"""

from __future__ import annotations

import csv
import io
from collections import Counter
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple, Protocol

from fedcore._util.files.fingerprint import hash_file
from fedcore.protocol.events import CodeChanged, SpecChanged, WorkerRegistered
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import BEST_MODEL, EVENTS, JOB, MODEL
from fedcore.reporting.strategy_files import result_files
from fedcore.reporting.write_report import read_history
from fedcore.runs.event_reader import read_events
from fedcore.runs.state import RunState
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.spec.loading import load_job

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from fedcore.protocol.events import SiteEvaluated
    from fedcore.reporting.run_history import RunHistory
    from fedcore.runs.summary import RunSummary
    from fedcore.spec import Spec


class DescribedModel(Protocol):
    """What `fedcore.analyses.prediction.TableModel` says about itself."""

    summary: str
    columns: dict[str, str]
    outputs: dict[str, str]
    notes: list[str]


class ModelSource(NamedTuple):
    """The job whose model another job has started from or evaluated."""

    job: StudyJob
    is_best: bool


@dataclass(frozen=True)
class StudyJob:
    """A job of a study."""

    name: str
    spec: Spec
    summary: RunSummary
    history: RunHistory
    dates: str
    samples: Mapping[str, int]
    """Registered samples of each site or worker whose data is in the result."""
    files: Mapping[str, Path]
    """The result files by name."""
    checksums: Mapping[str, str]
    """SHA-256 of the model files by name."""
    was_changed: bool
    model: DescribedModel | None
    source: ModelSource | None = None

    @property
    def has_succeeded(self) -> bool:
        """Whether its results count."""
        return self.summary.phase == Phase.SUCCEEDED

    @property
    def result(self) -> str:
        """Its phase, or that it has not started."""
        return self.summary.phase if self.summary.run_id else "Not started"

    @property
    def kind(self) -> str:
        """The name of its built-in analysis, ``evaluation`` or ``training``."""
        if self.spec.only_evaluates:
            return "evaluation"
        own = self.spec.task.worker_entrypoint, self.spec.strategy and self.spec.strategy.entrypoint
        return next(
            (name for name, one in BUILT_IN_ANALYSES.items() if own == (one.task, one.strategy)),
            "training",
        )

    @property
    def tests(self) -> dict[str, SiteEvaluated]:
        """The final model's result at each site or worker that only evaluates."""
        final = self.summary.rounds_completed
        return {
            one.site: one
            for one in self.history.sites
            if one.evaluator and one.site and one.version == final
        }

    @property
    def fit(self) -> dict[str, str]:
        """The facts of a regression; empty for other jobs."""
        return (
            {row["quantity"]: row["value"] for row in self.rows("fit.csv")}
            if self.kind == "regression"
            else {}
        )

    def rows(self, file: str) -> list[dict[str, str]]:
        """Return the rows of a result file, or none if it does not exist."""
        return (
            list(csv.DictReader(io.StringIO(self.files[file].read_text("utf-8-sig"))))
            if file in self.files
            else []
        )


def read_job(run_dir: Path, summary: RunSummary, model: DescribedModel | None) -> StudyJob:
    """Read a run.

    Raise `InvalidJobError` without a valid job file, and OSError if another file cannot be read.
    """
    job, state = load_job(run_dir / JOB), RunState.of(read_events(run_dir / EVENTS))
    names = (state.size and state.size.sites) or {}
    samples, was_changed = {}, False
    for event in read_events(run_dir / EVENTS, WorkerRegistered, SpecChanged, CodeChanged):
        if not isinstance(event, WorkerRegistered):
            was_changed = True
        elif event.worker in state.contributors:
            samples[names.get(event.worker, event.worker)] = event.samples
    days = dict.fromkeys(
        f"{event.time:%Y-%m-%d}" for event in (state.started, state.finished or state.last) if event
    )
    return StudyJob(
        name=job.name,
        spec=job.spec,
        summary=summary,
        history=read_history(run_dir),
        dates=" to ".join(days),
        samples=samples if job.spec.simulation is None else {},
        files={path.name: path for path in result_files(run_dir)},
        checksums={
            name: hash_file(run_dir / name)
            for name in (MODEL, BEST_MODEL)
            if (run_dir / name).is_file()
        },
        was_changed=was_changed,
        model=model,
    )


def link_jobs(jobs: Sequence[StudyJob]) -> list[StudyJob]:
    """Add numbers to jobs that share a name, and find each job's source by the checksum of its
    initial weights.
    """
    names = Counter(job.name for job in jobs)
    jobs = [
        replace(job, name=f"{job.name} ({number})") if names[job.name] > 1 else job
        for number, job in enumerate(jobs, 1)
    ]
    sources: dict[str | None, ModelSource] = {}
    for job in jobs:
        for file, checksum in (
            job.checksums.items() if job.has_succeeded and job.kind != "evaluation" else ()
        ):
            sources.setdefault(checksum, ModelSource(job, is_best=file == BEST_MODEL))
    return [replace(job, source=sources.get(job.spec.task.initial_weights_sha256)) for job in jobs]
