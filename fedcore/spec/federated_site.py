"""The FederatedSite: an organization that may participate in the jobs of a namespace."""

# ruff: noqa: TC001 - pydantic reads the annotations

from __future__ import annotations

from datetime import UTC, date, datetime, time, timedelta
from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import ConfigDict, Field

from fedcore._util.files.strict_model import Model
from fedcore.spec.field_types import PublicKey
from fedcore.spec.models import NAME_RULE
from fedcore.spec.rules import rules
from fedcore.spec.status import MESSAGE_CHARS, Count, ObjectName, StatusModel, Word
from fedcore.spec.times import Time

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.spec.sections.workers import Site

SITE_KIND = "FederatedSite"
MAX_NOTES = 50


class SiteSpec(Model):
    """The organization's identity, and whether it may participate."""

    public_key: PublicKey
    """Public key of the site, from its reply to the invitation."""
    suspended: bool = False
    """Exclude the site from all jobs. Its workers are removed immediately."""
    # A `date` is no JSON type, so it is parsed from text.
    not_after: date | None = Field(None, strict=False)
    """Last day (UTC) on which the site may participate, for example 2027-06-30. If unset,
    participation does not expire."""

    @property
    def ends(self) -> datetime | None:
        """When the site's participation expires."""
        if self.not_after is None:
            return None
        return datetime.combine(self.not_after, time(), UTC) + timedelta(days=1)

    def is_active(self, now: datetime) -> bool:
        """Return whether the site is neither suspended nor expired."""
        has_expired = self.ends is not None and self.ends <= now
        return not self.suspended and not has_expired


class RefusedJob(StatusModel):
    """A job that the site refuses."""

    job: ObjectName
    """Name of the job."""
    reason: Annotated[str, Field(max_length=MESSAGE_CHARS)]
    """The reason given by the site, or why the gateway does not offer it the job."""
    state: Literal["waiting", "refused", "final"] = "waiting"
    """``waiting`` if the site has yet to decide, or has paused; ``refused`` if it has said no;
    ``final`` if only a change of the job can help. A job that needs the site then fails."""


class SiteNote(StatusModel):
    """What a site tells the organizer about a job."""

    job: ObjectName
    """Name of the job."""
    note: Annotated[str, Field(max_length=2000)]
    """Which metrics the site will not share, and what its steward has written."""


class StudyAnswer(StatusModel):
    """A site's answer to a FederatedStudy."""

    study: ObjectName
    """Name of the study."""
    request: Word
    """UID and generation of the FederatedStudy that the site has seen, joined by a hyphen."""
    state: Literal["waiting", "ready", "paused", "declined", "refused", "done"]
    """``ready`` if the site has approved the study, and its table fits the codebook."""
    reason: Annotated[str, Field(max_length=MESSAGE_CHARS)] = ""
    """Why the site is not ready, or why the gateway does not offer it the study."""
    note: Annotated[str, Field(max_length=2000)] = ""
    """What its steward has written."""


class SiteStatus(StatusModel):
    """The site's last report to the hub."""

    last_seen: Time | None = None
    """When the site last polled for jobs, to the minute."""
    version: Word = ""
    """Version of FedCore at the site."""
    jobs: tuple[ObjectName, ...] = Field((), max_length=1000)
    """Unfinished jobs that include the site, except those that it refuses."""
    refused: tuple[RefusedJob, ...] = Field((), max_length=1000)
    """Jobs that the site refuses."""
    notes: tuple[SiteNote, ...] = Field((), max_length=MAX_NOTES)
    """The site's notes on its jobs."""
    studies: dict[str, Word] = Field({}, max_length=1000)
    """The version of the frozen data of each study in this namespace; empty after a refresh."""
    answers: tuple[StudyAnswer, ...] = Field((), max_length=1000)
    """The site's answers to the FederatedStudies of this namespace."""
    jobs_left: dict[str, Count] = Field({}, max_length=1000)
    """How many further jobs the site allows for each approved study that has a FederatedStudy or
    an unfinished job."""


class FederatedSite(Model):
    """An organization that may participate in this namespace's jobs with its own workers."""

    model_config = ConfigDict(json_schema_extra=rules(NAME_RULE))

    spec: SiteSpec
    """The organization's identity, and whether it may participate."""
    status: SiteStatus | None = None
    """The site's last report to the hub."""


def admitted(site: Site, registered: Mapping[str, SiteSpec], now: datetime) -> Site:
    """Return a job's site with the key and the suspension that its FederatedSite gives it.

    ``registered`` holds the FederatedSites of the job's namespace, by name. A key in the job counts
    for nothing, because fewer people may edit FederatedSites than jobs.
    """
    registration = registered.get(site.name)
    if registration is None:
        return site.model_copy(update={"suspended": True})
    suspended = site.suspended or not registration.is_active(now)
    return site.model_copy(update={"public_key": registration.public_key, "suspended": suspended})
