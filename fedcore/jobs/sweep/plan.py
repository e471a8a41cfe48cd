"""Check all runs of a sweep before the first one starts, and give each a directory.

The name of that directory has a digest of the job, the seed, the project's files and the data, so a
run is reused as long as these stay the same. Installed packages are not part of it.
"""

from __future__ import annotations

import hashlib
import json
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from fedcore._util.files.fingerprint import hash_file
from fedcore.jobs.errors import JobError
from fedcore.jobs.local.runs import RUNS
from fedcore.jobs.sweep.project_version import ProjectVersion
from fedcore.jobs.sweep.settings import SETTINGS_FILE, check_run_count
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.run_files import SUMMARY
from fedcore.runs.formats.migration import read_run_file
from fedcore.runs.summary import RunSummary
from fedcore.spec.field_types import MAX_SEED
from fedcore.spec.loading import InvalidJobError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from fedcore.jobs.sweep.settings import Setting
    from fedcore.spec import FederatedJob

Assignments: TypeAlias = tuple[tuple[str, str], ...]
_DIGEST_CHARS = 10
_MAX_NAME_CHARS = 60


@dataclass(frozen=True, slots=True)
class SweepRequest:
    """What the user has asked for."""

    file: Path
    """The job file. Its folder is the project."""
    settings: Sequence[Setting]
    seeds: Sequence[int] = ()
    """If empty, each setting runs once, with the seed of its job."""
    shared: Assignments = ()
    """Changes for all runs. Those of a setting take precedence."""
    folder: Path | None = None
    settings_file: Path | None = None


@dataclass(frozen=True, slots=True)
class SweepRun:
    """One setting with one seed."""

    setting: str
    seed: int
    job: FederatedJob
    """The setting's job, which may have another seed."""
    assignments: Assignments
    digest: str
    directory: Path

    def result(self) -> RunSummary | None:
        """Return the summary if the run has succeeded or failed, and otherwise None."""
        try:
            summary = RunSummary.from_json(json.loads(read_run_file(self.directory, SUMMARY)))
        except (OSError, ValueError):
            return None
        is_final = summary.has_ended and summary.reason != EndReason.INTERRUPTED
        return summary if is_final else None


class Runner(Protocol):
    """Executes the runs of a sweep, locally or on a cluster."""

    def check(self, assignments: Assignments) -> FederatedJob:
        """Return the job with these changes, or raise `InvalidJobError` or `JobError`."""

    def describe_data(self, version: ProjectVersion, /) -> object:
        """Return JSON values that change if the runs would get other data."""

    def run(
        self, runs: Iterator[SweepRun], version: ProjectVersion, /
    ) -> Iterator[tuple[SweepRun, RunSummary]]:
        """Start or continue the runs, and yield each when it has ended."""


class SweepPlan:
    """The runs of a sweep, and its folder. Raises `JobError` if any setting is invalid."""

    def __init__(self, request: SweepRequest, runner: Runner) -> None:
        _check_seeds(request)
        self._request = request
        self._project = request.file.resolve().parent
        jobs = [_check_setting(request, setting, runner) for setting in request.settings]
        _check_start_models(jobs)
        self.folder = request.folder or RUNS / f"sweep-{jobs[0].name}"
        self._job_hash = hash_file(request.file)
        # The resolved spec stands for these files.
        definitions = [request.file, request.settings_file, self._project / SETTINGS_FILE]
        self.version = ProjectVersion(self._project, self.folder, filter(None, definitions))
        inputs = [self.version.digest, runner.describe_data(self.version)]

        self.runs: list[SweepRun] = []
        for setting, job in zip(request.settings, jobs, strict=True):
            # The number of cores does not change the result of a simulation.
            ignored = {"seed": True, "workers": {"replicas"} if job.spec.simulation else set()}
            spec = job.spec.model_dump(mode="json", exclude=ignored)  # type: ignore[arg-type]
            start_file = self._project / (job.spec.task.start_path or "")
            start_hash = hash_file(start_file) if start_file.is_file() else None
            for seed in request.seeds or [job.spec.seed]:
                identities = [[setting.name, one, seed, start_hash, inputs] for one in _spell(spec)]
                runs = [self._make_run(setting, job, seed, _digest(one)) for one in identities]
                self.runs.append(next((run for run in runs if run.directory.exists()), runs[0]))

    def _make_run(self, setting: Setting, job: FederatedJob, seed: int, digest: str) -> SweepRun:
        label = re.sub(r"[^\w.]+", "-", setting.name)[:_MAX_NAME_CHARS].strip("-.")
        name = f"{label or 'run'}-seed-{seed}-{digest}"
        assignments = [*self._request.shared, *setting.assignments, ("spec.seed", str(seed))]
        # A location in a bucket holds only one run.
        url = job.spec.coordinator.checkpoint.url
        if url is not None:
            assignments.append(("spec.coordinator.checkpoint.url", f"{url.rstrip('/')}/{digest}"))
        return SweepRun(setting.name, seed, job, tuple(assignments), digest, self.folder / name)

    def check_unchanged(self) -> None:
        """Raise `JobError` if the job or its code was edited, which would mix results."""
        hashes = self.version.hashes
        code = {name: digest for name, digest in hashes.items() if name.endswith(".py")}
        code[self._request.file.resolve().name] = self._job_hash
        for name, digest in code.items():
            file = self._project / name
            if not file.exists() or hash_file(file) != digest:
                raise JobError(f"{name} has changed during the sweep; start it again")


def _spell(spec: dict[str, Any]) -> list[dict[str, Any]]:
    """Return a dumped spec as each format has hashed it, the newest first."""
    spellings = [spec]
    # The fields that formats 4 and 2 have added. A job that sets one gets a spelling twice.
    for added in ({"state_volume"}, {"resources", "env"}):
        workers = {
            name: value
            for name, value in spellings[-1]["workers"].items()
            if name not in added or value is not None
        }
        spellings.append(spec | {"workers": workers})
    return spellings


def _digest(identity: object) -> str:
    return hashlib.sha256(json.dumps(identity, sort_keys=True).encode()).hexdigest()[:_DIGEST_CHARS]


def _check_seeds(request: SweepRequest) -> None:
    check_run_count(len(request.settings) * max(len(request.seeds), 1))
    if max(request.seeds, default=0) > MAX_SEED:
        raise JobError(f"a seed must not be above {MAX_SEED}")
    for setting in request.settings:
        if request.seeds and "spec.seed" in dict(request.shared + setting.assignments):
            raise JobError(
                "spec.seed would be ignored, because seeds are given; remove one of them"
            )


def _check_start_models(jobs: Sequence[FederatedJob]) -> None:
    """Raise `JobError` if runs that are compared or reused could start from different models."""
    for job in jobs:
        task = job.spec.task
        if task.copies_start_model and task.initial_weights_sha256 is None:
            raise JobError(
                f"{task.initial_weights} may change between the runs of a sweep; set "
                "spec.task.initialWeightsSha256 to the SHA-256 of the model"
            )


def _check_setting(request: SweepRequest, setting: Setting, runner: Runner) -> FederatedJob:
    try:
        return runner.check(request.shared + setting.assignments)
    except (InvalidJobError, JobError) as error:
        if not error.problems:
            raise
        problems = [problem.describe(override_prefix="") for problem in error.problems]
        heading = f'the setting "{setting.name}" is invalid, so nothing was started:'
        raise JobError("\n  ".join([heading, *problems])) from None
