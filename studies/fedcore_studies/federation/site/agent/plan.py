"""What a site should be doing. Whatever is running and not in the plan has to be stopped."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from fedcore_studies.federation.site.gate.audit import audit_time

if TYPE_CHECKING:
    from fedcore.spec.sections.codebook import Codebook
    from fedcore_studies.federation.offers import Offer, SiteReport
    from fedcore_studies.federation.site.frozen_data import FrozenCopy
    from fedcore_studies.federation.site.gate.audit import AuditEvent
    from fedcore_studies.federation.site.gate.hub_watcher import WantedFile
    from fedcore_studies.federation.site.inspection import WantedInspection
    from fedcore_studies.federation.site.records import (
        JobRecord,
        OfferRecord,
        SiteRecord,
        StudyRequestRecord,
    )
    from fedcore_studies.federation.site.verdicts import DataUse
    from fedcore_studies.federation.site.worker_policy import WorkerPolicy


class DataRequest(NamedTuple):
    """Find the people that a job uses, in a frozen copy of its table."""

    job: JobRecord
    subject: str
    after: int
    use: DataUse
    frozen: FrozenCopy | None
    """The copy to use, or None to make a new one."""


class TableCheck(NamedTuple):
    """Check a dataset against the codebook of a study, without copying it."""

    request: StudyRequestRecord
    subject: str
    use: DataUse
    codebook: Codebook | None


class JobProcesses(NamedTuple):
    """The workers of a job, or its trial."""

    job: JobRecord
    policy: WorkerPolicy
    subject: str
    """If this changes, the processes have to be replaced."""
    may_start: bool = True
    """If False, those that are running continue, but no other is started."""


class FullQuota(NamedTuple):
    """A limit because of which the site ignores some offers of a hub."""

    hub_url: str
    kind: Literal["open", "namespace", "hub"]
    """The offers without an approval, or the day's changes of a namespace or of the whole hub."""
    limit: int

    def __str__(self) -> str:
        counted = {
            "open": "offers to which it has not agreed",
            "namespace": "new or changed offers of one namespace in a day",
            "hub": "new or changed offers of one hub in a day",
        }
        return f"the site takes at most {self.limit} {counted[self.kind]}"


@dataclass(slots=True)
class SitePlan:
    """The result of a pass. Jobs are named by ID, and hubs by key."""

    state: SiteRecord
    """It has to be on disk, with its lines in the audit log, before the rest is carried out."""
    now: float
    sequence: int = 0
    """Number of the store's latest write before this pass."""
    audit_lines: list[dict[str, Any]] = field(default_factory=list)
    archived: list[JobRecord] = field(default_factory=list)
    """Jobs that leave the state, but stay in the store."""
    inspections: dict[str, WantedInspection] = field(default_factory=dict)
    """By key, the inspections that the state does not have."""
    table_checks: dict[str, TableCheck] = field(default_factory=dict)
    offers: dict[str, Offer] = field(default_factory=dict)
    """The jobs that are on offer, including those that have ended."""
    data_requests: list[DataRequest] = field(default_factory=list)
    """Only the first is carried out, since the others may then be able to share its copy."""
    copies: list[FrozenCopy] = field(default_factory=list)
    """The frozen copies that are still needed."""
    trials: dict[str, JobProcesses] = field(default_factory=dict)
    workers: dict[str, JobProcesses] = field(default_factory=dict)
    ended: list[str] = field(default_factory=list)
    """Jobs that have just ended, and need a report and a receipt."""
    reports: dict[str, SiteReport] = field(default_factory=dict)
    downloads: dict[str, list[WantedFile]] = field(default_factory=dict)
    notices: list[str] = field(default_factory=list)
    """New questions for the steward. They quote neither the data nor a hub's free text."""
    full_quotas: set[FullQuota] = field(default_factory=set)

    def log(self, event: AuditEvent, record: OfferRecord | None, **fields: Any) -> None:
        """Add a line for the audit log."""
        line = {"event": event, "at": audit_time(self.now)}
        if record is not None:
            line |= {"job": record.offer.name, "id": record.id, "hub": record.hub.url}
        self.audit_lines.append(line | fields)
