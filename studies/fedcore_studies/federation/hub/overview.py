"""Describe a hub's jobs and studies. The commands and the hub's page show the same text."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.text import first_names
from fedcore.runs.event_reader import read_end
from fedcore_studies.federation.hub.readiness import Readiness
from fedcore_studies.federation.standing import (
    Standing,
    StudyOverview,
    describe_standing,
    list_participants,
)

if TYPE_CHECKING:
    from fedcore.spec import Spec
    from fedcore_studies.federation.hub.directory import Federation, ServerState
    from fedcore_studies.federation.hub.jobs import HubJob, HubJobStatus
    from fedcore_studies.federation.hub.studies import HubStudy

_NAMED = 8
_HUB_IS_OFF = "The hub is not running; start it with `fedcore hub serve`"


class SiteLine(NamedTuple):
    """One site of a job."""

    name: str
    standing: str
    note: str
    is_ready: bool
    is_out: bool
    has_final_refusal: bool


@dataclass(frozen=True, slots=True)
class JobWait:
    """What keeps a job from running. Both texts are empty if nothing does."""

    headline: str = ""
    explanation: str = ""


@dataclass(frozen=True, slots=True)
class JobOverview:
    """The state of a job in words."""

    id: str
    spec: Spec
    status: HubJobStatus
    wait: JobWait
    sites: list[SiteLine]
    is_over: bool
    """Whether the job has its result. The status says so only once all files are written."""

    @property
    def waiting(self) -> str:
        """A sentence on what keeps the job from running, if anything does."""
        if self.wait.explanation:
            return f"{self.wait.headline}: {self.wait.explanation}"
        return self.wait.headline

    @property
    def notes(self) -> list[str]:
        """The sites' notes, each with its sender."""
        return [f"{site.name} says: {site.note}" for site in self.sites if site.note]

    @property
    def lines(self) -> list[str]:
        """A line for each site and each note, and `waiting`."""
        return [
            *(f"{site.name} {site.standing}" for site in self.sites),
            *self.notes,
            *filter(None, [self.waiting]),
        ]


def read_overview(job: HubJob, federation: Federation, server: ServerState | None) -> JobOverview:
    """Describe a job.

    ``server`` is None if the hub is not running. Raise ValueError if the job's request is damaged.
    """
    request = job.read_request()
    status = job.current_status()
    connected = () if server is None else server.connected
    readiness = Readiness.of(request.parse().spec, status, federation.keys, connected)
    sites = [_describe_site(name, readiness, status) for name in readiness.sites]
    is_concluding = status.phase == "Running" and read_end(job.path) is not None
    if status.has_ended:
        wait = JobWait()
    elif server is None:
        wait = JobWait(_HUB_IS_OFF)
    elif is_concluding:
        wait = JobWait("The hub is writing the results")
    elif request.stopped:
        wait = JobWait("The job is being stopped")
    else:
        wait = _describe_wait(readiness, status)
    return JobOverview(
        job.id, readiness.spec, status, wait, sites, status.has_ended or is_concluding
    )


def read_study_overview(
    study: HubStudy, federation: Federation, server: ServerState | None
) -> StudyOverview:
    """Describe a study's request, with the arguments and errors of `read_overview`."""
    request = study.read_request()
    answers = study.read_status(request.uid).answers
    connected = () if server is None else server.connected
    sites = list_participants(request.terms, answers, federation.keys, connected)
    return StudyOverview(request.uid, request.terms, sites, _HUB_IS_OFF if server is None else "")


def _describe_site(name: str, readiness: Readiness, status: HubJobStatus) -> SiteLine:
    standing = readiness.sites[name]
    answer = status.answers.get(name)
    has_final_refusal = name in status.final_refusals
    if not status.has_ended or standing is Standing.NOT_A_MEMBER:
        text = describe_standing(standing, answer, "job")
    elif has_final_refusal:
        text = describe_standing(Standing.REFUSED, answer, "job")
    else:
        text = _describe_delivery(name, status)
    return SiteLine(
        name=f"{name} (validation)" if name in readiness.validators else name,
        standing=text,
        note="" if answer is None else answer.note,
        is_ready=standing is Standing.READY,
        is_out=name in readiness.out,
        has_final_refusal=has_final_refusal,
    )


def _describe_delivery(name: str, status: HubJobStatus) -> str:
    if name not in status.participants:
        return "did not take part"
    if name in status.undelivered:
        return "gets the model and the results when it returns"
    return "has the results" if status.is_done(name) else "has yet to fetch the results"


def _describe_wait(readiness: Readiness, status: HubJobStatus) -> JobWait:
    if readiness.obstacle:
        advice = (
            "It will wait in case that changes; you can also stop it, and change the job or its "
            "sites"
        )
        if not readiness.can_do_without(status.final_refusals):
            advice = "It will end within a minute"
        headline = f"The job cannot run without {first_names(readiness.out, _NAMED)}"
        return JobWait(headline, f"{readiness.obstacle}. {advice}")
    if not readiness.can_run(status):
        return JobWait(f"Waiting for {first_names(readiness.pending, _NAMED)}")
    if status.phase == "Running":
        return JobWait()
    return JobWait("Approved; waiting for its turn")
