"""The backend for a hub's jobs. It communicates with the hub through the hub's directory."""

from __future__ import annotations

import copy
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

from fedcore._util.files.fingerprint import fingerprint
from fedcore.jobs.directory_job import DirectoryJob
from fedcore.jobs.errors import JobError, as_job_error
from fedcore.jobs.interface import Blocker
from fedcore.jobs.local.runs import find_hub_job
from fedcore.jobs.preparation import raise_problems, refusing_project
from fedcore.protocol.auth.keys import show_fingerprint
from fedcore.protocol.run_files import HUB_REQUEST, JOB
from fedcore.reporting.views.explanations import Remark
from fedcore.reporting.write_report import read_summary
from fedcore.runs.caveats import describe_note
from fedcore.runs.continuation import RunMismatchError, check_same_run
from fedcore.runs.event_tail import EventTail
from fedcore.spec.loading import Draft, apply, check_draft
from fedcore_studies.federation.hub.directory import HubDirectory
from fedcore_studies.federation.hub.jobs import HubJob, list_jobs
from fedcore_studies.federation.hub.overview import read_overview, read_study_overview
from fedcore_studies.federation.hub.studies import HubStudy, amend_request, list_studies
from fedcore_studies.jobs.hub.add_job import add_job, find_unsupported
from fedcore_studies.jobs.interface import SiteState
from fedcore_studies.jobs.preparation import describe_new_review, find_site_objections

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from fedcore.jobs.interface import JobHandle, Messenger, RunRequest
    from fedcore.protocol.events import Event
    from fedcore.runs.summary import RunSummary
    from fedcore.spec import FederatedJob, StudySpec
    from fedcore_studies.federation.hub.jobs import HubJobRequest
    from fedcore_studies.federation.hub.overview import JobOverview
    from fedcore_studies.federation.invitation import Invitation
    from fedcore_studies.federation.standing import StudyOverview

_GLANCES = 10
_GLANCE_SECONDS = 0.025


class HubBackend:
    """The jobs and sites of a hub. See `fedcore.jobs.interface.Backend`."""

    def __init__(self, path: Path, messenger: Messenger) -> None:
        self._hub = HubDirectory(path)
        self._messenger = messenger

    @as_job_error()
    def submit(self, request: RunRequest) -> JobHandle:
        """Queue a job, which starts once its sites have approved it."""
        job = add_job(self._hub, request, self._messenger)
        self._messenger.say(f"submitted {job.id}")
        return HubJobHandle(job.path, self._messenger)

    def jobs(self) -> list[JobHandle]:
        """Return all jobs, the newest last."""
        return [HubJobHandle(job.path, self._messenger) for job in list_jobs(self._hub.jobs)]

    def data_versions(self, study: str) -> dict[str, str]:
        """Return what the sites have reported since the hub's start."""
        server = self._hub.read_server()
        reports = {} if server is None else server.data
        return {site: versions[study] for site, versions in reports.items() if study in versions}

    def find(self, name: str) -> JobHandle:
        """Return a job, given its directory, its ID, its name, or ``latest``."""
        if Path(name, HUB_REQUEST).exists():
            return HubJobHandle(Path(name), self._messenger)
        run_dir = find_hub_job(self._hub.path, name)
        if run_dir is None:
            raise JobError(f"{self._hub.path}/ has no job {name}; see `fedcore list --on hub`")
        return HubJobHandle(run_dir, self._messenger)

    @as_job_error()
    def members(self) -> list[str]:
        """Return the names of the sites that have joined."""
        return list(self._hub.read().keys)

    @as_job_error()
    def request_study(self, study: StudySpec) -> str:
        """Offer a study to its sites, and return the UID of the request."""
        assert study.terms is not None
        return HubStudy(self._hub, study.terms.name).request(study)

    @as_job_error()
    def read_study(self, name: str) -> StudyOverview:
        """Return the sites' last answers to a study's request, even if the hub is not running."""
        hub = self._hub
        return read_study_overview(HubStudy(hub, name), hub.read(), hub.read_server())

    def _describe_studies(self) -> dict[str, list[str]]:
        """Return, for each site, a sentence on each of its studies that has not expired."""
        sentences: dict[str, list[str]] = {}
        for folder in list_studies(self._hub):
            try:
                study = self.read_study(folder.name)
            except JobError as error:
                self._messenger.say(f"warning: {error}")
                continue
            if time.time() >= study.terms.ends_at:
                continue
            for site in study.sites:
                sentences.setdefault(site.name, []).append(f"study {folder.name}: {site.sentence}")
        return sentences

    @as_job_error()
    def sites(self) -> list[SiteState]:
        """Return all sites. While the hub runs, say which are connected."""
        server = self._hub.read_server()
        studies = self._describe_studies()
        sites = []
        for name, site in self._hub.read().sites.items():
            state: str = site.state
            if state == "invited":
                state = "no reply yet"
            elif state == "joined" and server is not None:
                state = "connected" if name in server.connected else "not connected"
            key = show_fingerprint(site.key) if site.key else ""
            version = server and server.versions.get(name)
            note = f"version {version}" if version else ""
            sites.append(SiteState(name, state, key, note, tuple(studies.get(name, ()))))
        return sites

    @as_job_error()
    def invite(self, names: Sequence[str], file: Path) -> Invitation:
        """Write the invitation with which these sites join."""
        return self._hub.invite(names, file)

    @as_job_error()
    def admit(self, replies: Sequence[Path], *, replace: bool) -> None:
        """Admit the sites that have replied."""
        self._hub.admit(replies, replace=replace)

    @as_job_error()
    def revoke(self, name: str) -> None:
        """Lock a site out of the hub and its jobs."""
        self._hub.remove(name)


class HubJobHandle(DirectoryJob):
    """A job at a hub. See `fedcore.jobs.interface.JobHandle`."""

    place: Final = "hub"

    def __init__(self, run_dir: Path, messenger: Messenger) -> None:
        super().__init__(run_dir, messenger)
        self._job = HubJob(self._run_dir)
        self._hub = self._job.hub
        self._status_seen: object = None

    @property
    def name(self) -> str:
        """The job's ID."""
        return self._job.id

    @as_job_error()
    def definition(self) -> FederatedJob:
        """Return the job as the organizer has last asked for it."""
        return self._job.read_request().parse()

    def summary(self) -> RunSummary:
        """Return the job's phase and its results so far."""
        overview = self._overview()
        summary = read_summary(self._run_dir)
        summary.rounds_target = overview.spec.rounds
        if not overview.is_over:
            summary.phase = overview.status.phase
            summary.reason = overview.wait.headline or summary.phase
            summary.message = ""
        # The event log has no notes, and the stored summary lacks those from after the end.
        for site in overview.sites:
            if site.note and site.note not in summary.site_notes.values():
                summary.site_notes = summary.site_notes | {site.name: site.note}
        return summary

    def events(self, *, follow: bool) -> Iterator[Event | None]:
        """Yield the job's events. While following, also say what the sites answer."""
        tail = EventTail(self._run_dir, from_start=True)
        if not follow:
            yield from tail.read()
            return
        previous_lines: list[str] = []
        for _ in self._poll(follow=True):
            overview = self._overview()
            for line in overview.lines:
                if line not in previous_lines and not overview.is_over:
                    self._messenger.say(line)
            previous_lines = overview.lines
            # The log of a job that was just resumed may still have its earlier end.
            if overview.status.phase != "Queued":
                yield from tail.read()
            yield None

    def explain(self) -> list[Remark]:
        """Return the job's state, and that of each of its sites."""
        overview = self._overview()
        lines = [line for line in overview.lines if line not in overview.notes]
        # A note is quoted, or it could pass for our own words. After the end, the caveats have it.
        if not overview.is_over:
            lines += [describe_note(site.name, site.note) for site in overview.sites if site.note]
        return [*super().explain(), *map(Remark, lines)]

    def blockers(self) -> list[Blocker]:
        """Return the sites that are not ready, or else whatever the job waits for."""
        overview = self._overview()
        if overview.status.phase == "Succeeded":
            return []
        sites = [site for site in overview.sites if not site.is_ready]
        # After the end, only the refusals that have caused it still matter.
        if overview.is_over:
            sites = [site for site in sites if site.has_final_refusal]
        blockers = []
        for site in sites:
            sentence = f"{site.name} {site.standing}"
            if site.note:
                sentence += f". {describe_note(site.name, site.note)}"
            blockers.append(Blocker(sentence, site.is_out or site.has_final_refusal))
        if overview.is_over:
            return blockers
        if overview.waiting and (not blockers or self._hub.read_server() is None):
            return [Blocker(overview.waiting)]
        return blockers

    @as_job_error()
    def stop(self) -> None:
        """Ask the hub to end the job, and wait for that if the hub is running."""
        if not self._overview().is_over:
            self._job.stop()
        self._wait_for_hub()

    @as_job_error()
    def resume(
        self,
        *,
        project: Path | None = None,
        assignments: Sequence[tuple[str, str]] = (),
        upload_data: bool = False,  # noqa: ARG002 - nothing is uploaded
    ) -> None:
        """Queue the job again. The sites have to approve a change of its terms."""
        if project is not None:
            raise JobError(
                "the files of a job at a hub cannot change, because its sites have approved them; "
                "run the project as a new job"
            )
        # A hub that is not running cannot end a job that was stopped.
        if not self._job.read_request().stopped:
            self._check_has_ended()
        self._wait_for_hub()
        self._confirm_new_review(assignments)
        with self._hub.locked():
            request = self._job.read_request()
            changes = {
                "job": self._change_job(request, assignments),
                "stopped": False,
                "continuations": request.continuations + 1,
            }
            self._job.write_request(request.model_copy(update=changes))
        # Resuming an old job as it was must not undo a later amendment.
        study = self.definition().spec.study
        if study != request.parse().spec.study:
            amend_request(self._hub, study)

    def _confirm_new_review(self, assignments: Sequence[tuple[str, str]]) -> None:
        """Ask before a change that the sites' reviewers have to approve."""
        request = self._job.read_request()
        changed = request.model_copy(update={"job": self._change_job(request, assignments)})
        note = describe_new_review(request.parse().spec, changed.parse().spec)
        if note is None:
            return
        self._messenger.say(note)
        # No data leaves, so the command is consent enough if nobody can be asked.
        if self._messenger.confirm("Resume the job?") is False:
            raise JobError("the job was not changed")

    def _change_job(self, request: HubJobRequest, assignments: Sequence[tuple[str, str]]) -> object:
        """Return the content of the job with the assignments, if that can continue the run."""
        draft = Draft(JOB, copy.deepcopy(request.job))
        with refusing_project(self._run_dir / JOB):
            apply(draft, assignments)
            changed = check_draft(draft)
            spec = changed.spec
            # The job may go on without a site that has been revoked, but cannot get other sites.
            problems = dict(find_unsupported(spec, self._hub.read()))
            problems.pop("workers.sites", None)
            if spec.workers.sites != request.parse().spec.workers.sites:
                problems["workers.sites"] = "cannot change; run a new job"
            problems.update(find_site_objections(spec))
            raise_problems(draft, problems.items())
        try:
            check_same_run(changed, self._run_dir)
        except RunMismatchError as error:
            advice = f"{error.remedy}, or run a new job" if error.remedy else "run a new job"
            raise JobError(f"{error.describe_problem(self.name)}; {advice}") from None
        return draft.data

    @as_job_error()
    def _overview(self) -> JobOverview:
        return read_overview(self._job, self._hub.read(), self._hub.read_server())

    def _is_active(self) -> bool:
        self._status_seen = fingerprint(self._job.status_file)
        return not self._job.current_status().has_ended

    def _pause(self) -> None:
        """Sleep briefly, but no longer than the status stays as `_is_active` has seen it."""
        for _ in range(_GLANCES):
            if fingerprint(self._job.status_file) != self._status_seen:
                return
            time.sleep(_GLANCE_SECONDS)

    def _wait_for_hub(self) -> None:
        """Wait until the hub has written the job's last files, unless the hub is not running."""
        if self._hub.read_server() is not None:
            self._wait_until_inactive("see the hub's log")
