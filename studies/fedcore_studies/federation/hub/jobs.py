"""A hub's job on disk: a run directory with two more files.

Commands write the request, and only the server writes the status.

Whether a job has ended is decided by its event log, so a lost or outdated status cannot make it run
again.
"""

from __future__ import annotations

import os
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any, Literal

from pydantic import Field, ValidationError

from fedcore._util.files.strict_model import Model
from fedcore._util.files.sync import write_atomically
from fedcore._util.process.log import log_event, log_failure
from fedcore.protocol.events import ModelDelivered
from fedcore.protocol.run_files import (
    EVENTS,
    HUB_ARCHIVE,
    HUB_REQUEST,
    REPORT,
    SUMMARY,
    worker_name,
)
from fedcore.reporting.write_report import can_draw, read_summary
from fedcore.runs.continuation import reopen_run
from fedcore.runs.csv_files import rebuild_tables
from fedcore.runs.directory import write_json
from fedcore.runs.event_log import EventLog
from fedcore.runs.event_reader import find_undelivered, read_end, read_events
from fedcore.runs.event_tail import EventTail
from fedcore.runs.formats.migration import migrate_run
from fedcore.runs.locks import RunDirectoryLockedError, lock_run_dir
from fedcore.runs.model_files import publish_best_version, publish_newest_version
from fedcore.runs.state import RunState
from fedcore.runs.summary import end_event
from fedcore.spec.loading import InvalidJobError, parse_job
from fedcore_studies.federation.hub.directory import HubDirectory
from fedcore_studies.federation.hub.file_format import HubFile, read_hub_file
from fedcore_studies.federation.offers import OfferedProject  # noqa: TC001 - pydantic reads the annotations
from fedcore_studies.federation.standing import SiteAnswer  # noqa: TC001 - likewise

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from fedcore.runs.summary import End
    from fedcore.spec import FederatedJob, Site


class HubJobRequest(HubFile, Model):
    """What the organizer has asked for."""

    uid: str
    submitted: float
    """Seconds since 1970."""
    job: dict[str, Any]
    """The job as submitted. The sites' keys come from the hub's directory."""
    project: OfferedProject | None = None
    stopped: bool = False
    continuations: int = 0
    """How often the job was resumed after its end."""

    def parse(self) -> FederatedJob:
        """Return the job. Raise ValueError if it is invalid."""
        try:
            return parse_job(self.job, "job")
        except InvalidJobError as error:
            raise ValueError(str(error)) from None


class HubJobStatus(HubFile):
    """What the hub knows about a job."""

    phase: Literal["Queued", "Running", "Succeeded", "Failed"] = "Queued"
    """A job counts as ended once all its files but the report are written."""
    continuations: int = 0
    """The `HubJobRequest.continuations` that this status belongs to."""
    lost_ends: int = 0
    """How often a coordinator has failed without recording an end, in all continuations."""
    answers: dict[str, SiteAnswer] = Field(default_factory=dict)
    yields: int = 0
    """How often the job was stuck, and has made way for another."""
    since: float = 0.0
    """When it last made way, was resumed or ended, in seconds since 1970."""
    participants: list[str] = Field(default_factory=list)
    """After the end: the sites that get the results."""
    undelivered: list[str] = Field(default_factory=list)
    """After the end: the sites that still lack the final model."""

    @property
    def has_ended(self) -> bool:
        """Whether the job has succeeded or failed."""
        return self.phase in {"Succeeded", "Failed"}

    @property
    def restarts(self) -> int:
        """How often the sites have been called back after an end."""
        return self.continuations + self.lost_ends

    @property
    def final_refusals(self) -> dict[str, str]:
        """The reason of each site whose refusal will not change."""
        return {site: answer.reason for site, answer in self.answers.items() if answer.is_final}

    def is_done(self, site: str) -> bool:
        """Return whether a site has said that it needs nothing more."""
        return site in self.answers and self.answers[site].state == "done"


class HubJob:
    """The folder of one job.

    Its methods raise ValueError with a message for the organizer, and OSError if a write fails.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.id = path.resolve().name
        self.request_file = path / HUB_REQUEST
        self.status_file = path / "status.json"
        self.project = path / "project"
        self.archive = path / HUB_ARCHIVE
        self.site_results = path / "site-results.tar.gz"

    @property
    def hub(self) -> HubDirectory:
        """The hub that has this job."""
        return HubDirectory(self.path.resolve().parents[1])

    def read_request(self) -> HubJobRequest:
        """Return the request."""
        try:
            return read_hub_file(self.request_file, HubJobRequest)
        except (FileNotFoundError, ValidationError):
            raise ValueError(
                f"{self.request_file} is missing or damaged; restore it, or submit the job again"
            ) from None

    def write_request(self, request: HubJobRequest) -> None:
        """Replace the request."""
        write_atomically(self.request_file, request.model_dump_json(by_alias=True, indent=2))

    def read_status(self) -> HubJobStatus:
        """Return the status.

        If there is none, the hub rebuilds it from the event log and the sites' reports.
        """
        try:
            return read_hub_file(self.status_file, HubJobStatus)
        except (FileNotFoundError, ValidationError):
            return HubJobStatus()

    def current_status(self) -> HubJobStatus:
        """Return the status, or that of a new job if the hub has not yet noticed that it was
        resumed.
        """
        status = self.read_status()
        is_resumed = status.continuations != self.read_request().continuations
        return HubJobStatus() if is_resumed else status

    def write_status(self, status: HubJobStatus) -> None:
        """Replace the status."""
        write_atomically(self.status_file, status.model_dump_json(indent=2))

    def stop(self) -> None:
        """Ask the hub to end the job."""
        with self.hub.locked():
            self.write_request(self.read_request().model_copy(update={"stopped": True}))

    def reopen(self, continuations: int) -> None:
        """Remove the end of the run.

        Raise `RunDirectoryLockedError` while a coordinator is using it.
        """
        with self._locked():
            reopen_run(self.path, continuations)

    def conclude(self, name: str, end: End | None, notes: dict[str, str]) -> RunState:
        """Write the final files and the sites' results, and return the run's state.

        It is safe to repeat this after a crash.

        ``end`` applies unless the run has ended by itself. Raise `RunDirectoryLockedError` while a
        coordinator is using the run.
        """
        from fedcore_studies.federation.site_results import pack_results  # slow to import

        with self._locked():
            # Complete the event log.
            state = RunState.of(read_events(self.path / EVENTS))
            if state.finished is None:
                last = read_end(self.path)
                if last is None:
                    assert end is not None
                    last = end_event(end, state.last)
                EventTail(self.path).append_after(last.to_line())
                state.feed(last)

            # Derive the other files from it.
            summary = read_summary(self.path)
            summary.job = name
            if notes:
                summary.site_notes = notes
            (self.path / REPORT).unlink(missing_ok=True)  # it would be from before the end
            rebuild_tables(self.path)
            publish_newest_version(self.path)
            publish_best_version(self.path, summary)
            write_json(self.path / SUMMARY, summary.to_json())
            if state.started is not None:
                write_atomically(self.site_results, pack_results(self.path))
        return state

    def draw_report(self) -> None:
        """Write the report of a concluded job, if it has run and has none. Log any error."""
        if not self.site_results.exists() or (self.path / REPORT).exists() or not can_draw():
            return
        try:
            from fedcore_studies.analyses.study_report.page import (
                write_job_report,  # slow to import
            )

            write_job_report(self.path, read_summary(self.path))
        except Exception as error:  # noqa: BLE001 - `fedcore report` can try again
            log_failure("report_failed", error, job=self.id)

    def record_delivery(self, name: str, site: Site) -> None:
        """Add to the event log and the summary that a site has confirmed the final model.

        Errors are only logged.
        """
        try:
            with self._locked():
                # The job has been resumed meanwhile.
                if site.name not in find_undelivered(self.path):
                    return
                with closing(EventLog(self.path)) as event_log:
                    event_log.append(
                        ModelDelivered(
                            site=site.name,
                            workers=[worker_name(index) for index in sorted(site.slots)],
                        )
                    )
                write_json(self.path / SUMMARY, read_summary(self.path).to_json() | {"job": name})
        except (OSError, RunDirectoryLockedError) as error:
            log_event(
                "delivery_not_recorded", at="warning", job=self.id, site=site.name, error=str(error)
            )

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the run, and give it the newest format, so that it may be written."""
        lock = lock_run_dir(self.path)
        try:
            migrate_run(self.path)
            yield
        finally:
            os.close(lock)


def list_jobs(folder: Path) -> list[HubJob]:
    """Return the jobs in `HubDirectory.jobs`, oldest first."""
    return [job for job in map(HubJob, sorted(folder.glob("[0-9]*"))) if job.request_file.exists()]
