"""Carry out a call as a job, unless an earlier job has answered it or is about to."""

from __future__ import annotations

import json
import shutil
import time
from typing import TYPE_CHECKING, Any

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.files.sync import write_atomically
from fedcore.jobs.errors import JobError
from fedcore.jobs.interface import RunRequest
from fedcore.jobs.local.backend import LocalBackend
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.protocol.causes import REDACTED_PERMANENT_DECLINE
from fedcore.protocol.events import UpdateDeclined
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.protocol.run_files import JOB, worker_name
from fedcore.reporting.write_report import read_summary
from fedcore.spec import API_VERSION, KIND
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.spec.loading import dump_yaml
from fedcore.spec.needed_sites import OTHER_SITES_SECONDS
from fedcore_studies.federation.site.agent.job_verdict import REFUSALS_PER_PAUSE
from fedcore_studies.federation.site.records import checksum

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    from fedcore.jobs.interface import Backend, Blocker, JobHandle
    from fedcore.jobs.places import Place
    from fedcore.spec import StudySpec

_LABEL = "study-call"
_QUIET_SECONDS = 20.0
"""Every job waits briefly for the sites' trials, which is not worth a message."""
_PAUSE_WARNING = (
    f"A site pauses the study each time its data has stopped {REFUSALS_PER_PAUSE} jobs. To find "
    "such refusals beforehand, use Study(..., rehearse=True) on similar tables."
)
"""Sites do not say how many are left, because they also count stops whose cause they conceal."""
_DECISIVE: dict[str, Any] = {
    "codebook": True,
    "terms": {"name", "dataset", "pooled_thresholds"},
}
"""What can change a result. Other amendments, such as a later end, keep the stored ones."""


class _QuietMessenger(TerminalMessenger):
    def say(self, text: str) -> None:
        pass


class StudyCall:
    """A job of a study. ``spec`` lacks the study, and ``inputs`` are its files by name.

    Equal calls share a folder in ``store``, which has their project and names their latest job.
    """

    def __init__(
        self,
        place: Place,
        store: Path,
        study: StudySpec,
        *,
        spec: dict[str, Any],
        sites: Sequence[str],
        inputs: Mapping[str, Path],
    ) -> None:
        self._place = place
        self._study = study
        self._spec = spec
        self._sites = tuple(sites)
        self._inputs = inputs
        decisive = study.model_dump_json(include=_DECISIVE)
        contents = {name: hash_file(path) for name, path in inputs.items()}
        question = json.dumps([spec, sites, contents], sort_keys=True)
        protocol = BUILT_IN_ANALYSES[spec["task"]["analysis"]].protocol
        self._key = checksum(repr(place), str(protocol), decisive, question)[:32]
        folder = store / self._key
        self._project = folder / "project"
        self._job_file = folder / "job.txt"
        self._result_link = folder / "result"

    def complete(self, name: str) -> Path:
        """Return the run directory of a job that has succeeded, or raise `JobError`."""
        with self._place.connect(_QuietMessenger()) as backend:
            if self._result_link.exists() and self._has_current_data(backend, self._result_link):
                return self._result_link.resolve()
            job = self._find_earlier_job(backend) or self._submit(backend, name)
            _wait(job, self._sites)
            run_dir = job.files().resolve()
        self._result_link.unlink(missing_ok=True)
        self._result_link.symlink_to(run_dir)
        return run_dir

    def _has_current_data(self, backend: Backend, run_dir: Path) -> bool:
        """Return False if a site has said that it now has other data than a job has read."""
        if self._study.terms is None:
            return True
        current = backend.data_versions(self._study.terms.name)
        used = read_summary(run_dir).site_versions
        reporting = current.keys() & self._sites
        return all(site in used and used[site]["data"] == current[site] for site in reporting)

    def _find_earlier_job(self, backend: Backend) -> JobHandle | None:
        """Return the job of a call that was interrupted, if it is still of use."""
        try:
            job = backend.find(self._job_file.read_text())
        except (FileNotFoundError, JobError):  # there was none, or it has been deleted
            return None
        # On a cluster, another job may have taken the name of a deleted one.
        definition = job.definition()
        if (definition.metadata.labels or {}).get(_LABEL) != self._key:
            return None
        summary = job.summary()
        if summary.phase == Phase.SUCCEEDED:
            return job if self._has_current_data(backend, job.files()) else None
        if summary.has_ended:
            return None
        # The sites must not be left with a request for outdated terms.
        if definition.spec.study != self._study:
            job.stop()
            return None
        return job

    def _submit(self, backend: Backend, name: str) -> JobHandle:
        shutil.rmtree(self._project, ignore_errors=True)
        self._project.mkdir(parents=True)
        study = self._study.model_dump(mode="json", by_alias=True, exclude_none=True)
        content = {
            "apiVersion": API_VERSION,
            "kind": KIND,
            "metadata": {"name": name, "labels": {_LABEL: self._key}},
            "spec": self._spec | {"study": study},
        }
        write_atomically(self._project / JOB, dump_yaml(content))

        if isinstance(backend, LocalBackend):
            # Links leave no further copies of the records.
            for relative, source in self._inputs.items():
                link = self._project / relative
                link.parent.mkdir(parents=True, exist_ok=True)
                link.symlink_to(source)
            environment = {"FEDCORE_DATA": str(self._project)}
            job = backend.submit(RunRequest(self._project), ["--no-report"], environment)
        else:
            for relative, source in self._inputs.items():
                shutil.copyfile(source, self._project / relative)
            job = backend.submit(RunRequest(self._project, sites=self._sites, may_rename=True))
        write_atomically(self._job_file, job.name)
        return job


def _wait(job: JobHandle, sites: Sequence[str]) -> None:
    """Say what a job waits for until it has succeeded. Otherwise raise `JobError`."""
    quiet_until = time.monotonic() + _QUIET_SECONDS
    said = set()
    declines = {}
    events = job.events(follow=True)
    for event in events:
        # For a site that gives no reason, the job's own message has advice.
        if isinstance(event, UpdateDeclined) and event.reason != REDACTED_PERMANENT_DECLINE:
            declines[event.worker] = event.reason
        if event is not None:
            continue
        blockers = job.blockers()
        if any(blocker.is_refusal for blocker in blockers):
            answers = _collect_answers(job, events, blockers)
            job.stop()
            TerminalMessenger().say(_PAUSE_WARNING)
            raise JobError("\n".join(blocker.sentence for blocker in answers))
        for blocker in blockers:
            if blocker not in said and time.monotonic() >= quiet_until:
                TerminalMessenger().say(blocker.sentence)
                said.add(blocker)

    summary = job.summary()
    if summary.reason == EndReason.INTERRUPTED:
        raise JobError(f"{job.name} was stopped")
    if summary.reason == EndReason.STRATEGY_FAILED and declines:
        raise JobError("\n".join(_describe_declines(declines, sites)))
    if summary.phase != Phase.SUCCEEDED:
        workers = ", ".join(f"{worker_name(index)} is {site}" for index, site in enumerate(sites))
        legend = f" ({workers})" if job.place == "local" else ""
        raise JobError(f"{summary.message}{legend}\n`{job.command('why')}` has details")


def _collect_answers(
    job: JobHandle, events: Iterator[object], blockers: list[Blocker]
) -> list[Blocker]:
    """After a first refusal, return all sites that refuse, and any that do not answer in time.

    Otherwise the organizer would spend a job on finding each of them.
    """
    deadline = time.monotonic() + OTHER_SITES_SECONDS
    for _ in events:
        latest = job.blockers()
        # The job has been stopped, or the sites have changed their answers.
        if not any(blocker.is_refusal for blocker in latest):
            break
        blockers = latest
        have_all_answered = all(blocker.is_refusal for blocker in blockers)
        if have_all_answered or time.monotonic() >= deadline:
            break
    return blockers


def _describe_declines(reasons: Mapping[str, str], sites: Sequence[str]) -> Iterator[str]:
    """Yield a line for each site that has declined a request, given the reasons by worker."""
    for index, site in enumerate(sites):
        reason = reasons.get(worker_name(index))
        if reason is not None:
            yield f"{site} has {reason}"
