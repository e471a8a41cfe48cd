"""The FederatedSite: an organization that may participate in a namespace's jobs, and its last
report to the hub.
"""

# ruff: noqa: TC001 - pydantic reads the annotations

from __future__ import annotations

from datetime import UTC, date, datetime, time, timedelta
from typing import TYPE_CHECKING, Annotated

from pydantic import ConfigDict, Field

from fedcore._util.files.strict_model import Model
from fedcore.spec.field_types import PublicKey
from fedcore.spec.models import NAME_RULE
from fedcore.spec.rules import rules
from fedcore.spec.status import MESSAGE_CHARS, ObjectName, StatusModel, Word
from fedcore.spec.times import Time

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.spec.sections.workers import Site

SITE_KIND = "FederatedSite"
MAX_NOTES = 50


class SiteSpec(Model):
    """The organization's identity, and whether it may participate."""

    public_key: PublicKey
    """Public key of the site, as printed by ``fedcore site init``."""
    suspended: bool = False
    """Exclude the site from all jobs. Its workers are removed immediately."""
    # A `date` is no JSON type, so it is parsed from text.
    not_after: date | None = Field(None, strict=False)
    """Last day (UTC) on which the site may participate, for example 2027-06-30. If unset,
    participation does not expire."""

    @property
    def ends(self) -> datetime | None:
        """When the site's participation expires."""
        return (
            None
            if self.not_after is None
            else datetime.combine(self.not_after, time(), UTC) + timedelta(days=1)
        )


class RefusedJob(StatusModel):
    """A job that the site refuses."""

    job: ObjectName
    """Name of the job."""
    reason: Annotated[str, Field(max_length=MESSAGE_CHARS)]
    """The reason given by the site."""


class SiteNote(StatusModel):
    """What a site tells the organizer about a job."""

    job: ObjectName
    """Name of the job."""
    note: Annotated[str, Field(max_length=2000)]
    """Which metrics the site will not share, and what its steward has written."""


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


class FederatedSite(Model):
    """An organization that may participate in this namespace's jobs with its own workers."""

    model_config = ConfigDict(json_schema_extra=rules(NAME_RULE))

    spec: SiteSpec
    """The organization's identity, and whether it may participate."""
    status: SiteStatus | None = None
    """The site's last report to the hub."""


def admitted(site: Site, known: Mapping[str, SiteSpec], now: datetime) -> Site:
    """Return a job's site as its coordinator must see it: with its key, and suspended unless its
    FederatedSite admits it.

    ``known`` holds the FederatedSites of the job's namespace, by name. They override a key in the
    job, because fewer people may change them.
    """
    found = known.get(site.name)
    if found is None:
        return site if site.public_key else site.model_copy(update={"suspended": True})
    is_out = site.suspended or found.suspended or (found.ends is not None and found.ends <= now)
    return site.model_copy(update={"public_key": found.public_key, "suspended": is_out})
