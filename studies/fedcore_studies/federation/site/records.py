"""The facts that ``fedcore site run`` keeps about a site's studies and their jobs.

A field that ends in ``_at`` is in seconds since 1970, and only for display. Events are ordered by
the sequence of the store's writes (`fedcore_studies.federation.site.store`): a field that ends in
``after`` is the number of the last write before the event, so a decision with a higher number came
later.
"""

# ruff: noqa: RUF012, TC001 - pydantic copies the defaults, and reads the annotations

from __future__ import annotations

import hashlib
from typing import Literal

from pydantic import Field
from pydantic_core import to_json

from fedcore._util.text import printable
from fedcore_studies.federation.offers import MAX_REASON_CHARS, Offer, StudyRequest, UnreadableOffer
from fedcore_studies.federation.site.admission import CodeSource, find_source
from fedcore_studies.federation.site.causes import (
    AWAITS_APPROVAL,
    AWAITS_APPROVAL_OR_TRIAL,
    CauseKind,
    JobState,
    Step,
    VerdictCause,
)
from fedcore_studies.federation.site.decisions import Approval, Decisions
from fedcore_studies.federation.site.frozen_data import FrozenCopy, PeopleSet
from fedcore_studies.federation.site.inspection import Inspection
from fedcore_studies.federation.site.policy import HubAddress
from fedcore_studies.federation.site.policy_datasets import SiteDataset
from fedcore_studies.federation.site.verdicts import DataUse, Finding, StoredModel, Verdict

PRIVATE = "private"
"""The folder in the state directory that no worker needs to see."""
MAX_MESSAGE_CHARS = 1500
"""Maximum length of what a steward tells the organizer, and of an error."""


class TrialOutcome(StoredModel):
    """A trial's outcome on the site's data. Only ``cause`` and ``lacks_packages`` may leave."""

    state: Literal["running", "passed", "failed"]
    errors: tuple[Finding, ...] = ()
    warnings: tuple[Finding, ...] = ()
    samples: int | None = None
    """Number of records that a job would use, or of people in a study, if it is known."""
    account: list[tuple[str, int]] = []
    """What a built-in analysis makes of the table's rows, in exact numbers."""
    is_sandbox_failure: bool = False
    """Whether the sandbox or one of its limits has stopped the code."""
    lacks_packages: bool = False
    """Whether a declared requirement is missing, so that no code has seen the data."""
    metrics: tuple[str, ...] = ()
    """Names of the metrics that the task has reported."""
    cause: str = ""
    """If a rule of the dataset refuses the job: why, in fixed wording for the organizer."""
    subject: str = ""
    """Checksum of what was tried. If that changes, so may the outcome."""


class PooledData(StoredModel):
    """Data that a site has agreed to combine with that of certain partners."""

    dataset: str
    columns: tuple[str, ...] | None
    partners: tuple[str, ...]
    suspended: tuple[str, ...] = ()
    """The partners that are left out, according to the hub."""
    after: int = 0

    def is_like(self, other: PooledData) -> bool:
        """Return whether they differ only in when they were agreed."""
        return self.model_copy(update={"after": other.after}) == other


class JobData(StoredModel):
    """The rows that a job reads."""

    subject: str
    """Checksum of the job's terms and its dataset's rules. If those change, so may the rows."""
    after: int
    frozen: FrozenCopy | None = None
    """None if the dataset is not a table."""
    people: PeopleSet | None = None
    problem: str = ""
    """Why the table could not be copied, or its people not identified."""
    mismatches: tuple[Finding, ...] = ()
    cause: str = ""
    """The first mismatch, in fixed wording for the organizer."""


class RecordedEnd(StoredModel):
    """How a job has ended."""

    message: str
    reason: str = ""
    """The organizer's reason or phase. Empty if the hub has merely stopped offering the job."""
    restarts: int = 0
    """`Offer.restarts` at the end. A higher value in an offer means that the job is continued."""
    is_confirmed: bool = False
    """Whether the hub has reported the end too."""


class Hold(StoredModel):
    """Why the site has stopped a study or a job by itself. A steward's later decision lifts it."""

    cause: VerdictCause
    after: int


class OfferRecord(StoredModel):
    """A study's request or a job. The text in ``offer`` is untrusted, and others may quote it."""

    id: str
    hub: HubAddress
    offer: Offer | StudyRequest
    offered_at: float = 0.0
    inspection: Inspection | None = None
    """The latest one that has passed."""
    trial: TrialOutcome | None = None
    error: str = ""
    """The latest error of a trial or a worker, which a steward may pass on to the organizer. It may
    quote the data."""
    note: str = ""
    """`Verdict.withheld` and the steward's message, as they were last sent."""
    verdict: Verdict = Field(
        default_factory=lambda: Verdict(causes=(VerdictCause(CauseKind.NOT_INSPECTED),))
    )

    @property
    def study_id(self) -> str:
        """The ID of its study. A job without terms is its own study."""
        terms = self.offer.study.terms
        if terms is None:
            return self.id
        return f"{terms.name}.{checksum(self.hub.key, self.offer.namespace)[:16]}"

    @property
    def qualified_name(self) -> str:
        """Its name, after its namespace if it has one."""
        return f"{self.offer.namespace}/{self.offer.name}".removeprefix("/")

    @property
    def causes(self) -> tuple[VerdictCause, ...]:
        """What keeps it from going ahead."""
        return self.verdict.causes

    @property
    def state(self) -> JobState:
        """Its state."""
        return self.causes[0].state if self.causes else "approved"

    @property
    def needs(self) -> tuple[Step, ...]:
        """What has to happen before it can go ahead."""
        steps: list[Step] = [cause.need for cause in self.causes if cause.need]
        # Without terms, approving the study and approving the job are the same.
        if self.offer.study.terms is None:
            steps = ["approval" if step == "study" else step for step in steps]
        return tuple(dict.fromkeys(steps))

    @property
    def why(self) -> str:
        """The reasons for its state, in words for the site."""
        sentences = [cause.for_site for cause in self.causes]
        return printable("; ".join(sentences))[:MAX_MESSAGE_CHARS]

    @property
    def told(self) -> str:
        """The reason that the organizer is given."""
        if not self.causes:
            return ""
        cause = self.causes[0]
        # Naming the approval of a single job would show that a longer wait is due to the data.
        if self.offer.study.terms is None and cause.state == "waiting" and not cause.may_be_named:
            has_hub_code = isinstance(self, JobRecord) and self.source == "hub"
            return AWAITS_APPROVAL_OR_TRIAL if has_hub_code else AWAITS_APPROVAL
        return printable(cause.for_hub)[:MAX_REASON_CHARS]

    @property
    def decides_study(self) -> bool:
        """Whether approving it approves its whole study, which may consist of one job."""
        is_own_study = self.offer.study.terms is None
        return is_own_study or "study" in self.needs or self.verdict.is_study_declined

    @property
    def asked_metrics(self) -> tuple[str, ...]:
        """The metrics that an approval of its study would share."""
        if isinstance(self.offer, Offer) and self.offer.study.terms is None:
            return self.offer.metrics
        return self.offer.study.metrics

    @property
    def version(self) -> str:
        """Checksum of what a person decides on. A decision on an earlier version is refused."""
        verdict = self.verdict
        scope = [self.study_id, "study" in self.needs, verdict.is_study_declined]
        shown = [verdict.use, verdict.warnings, verdict.new_partners, verdict.is_confined]
        undone = [verdict.last_decline, verdict.held_after]
        return checksum(self.offer.spec_sha256, scope, shown, undone)


class StudyRequestRecord(OfferRecord):
    """A study's request, for as long as it is offered. Its trial checks the table."""

    offer: StudyRequest

    @property
    def decides_study(self) -> bool:
        """Always true."""
        return True


class JobRecord(OfferRecord):
    """A job that is or was offered to the site."""

    offer: Offer
    """It no longer changes once the job has ended."""
    offered_after: int = 0

    # What it has used of its study's allowance.
    charges: tuple[str, ...] = ()
    """The `Offer.spec_sha256` of all terms to which the site has agreed. Each counts as a job."""
    refusals: tuple[str, ...] = ()
    """A checksum for each time that the data has stopped it, which tells the hub something."""
    approval: Approval | None = None
    """The approval of its study under which the site has last agreed to it."""

    # Its preparation.
    mapping_stamp: str = ""
    """Changes with the file that maps the table to its study's codebook."""
    data: JobData | None = None
    tried_data: str = ""
    """For a built-in analysis, a checksum of the terms and the rows that have passed a trial."""

    # What has gone wrong.
    holds: tuple[Hold, ...] = ()
    rollbacks: dict[int, str] = {}
    """The rollback that each worker has refused, by index. It restarts only after a new approval,
    which then covers that rollback."""
    failed_requests: dict[int, str] = {}
    """Likewise, the number of failed requests after which each worker has stopped."""

    # Its history.
    started_at: float | None = None
    """When its first worker was started. If None, nothing has left the site."""
    runs: tuple[Offer, ...] = ()
    """The distinct terms under which its workers have run, the latest last. Reports and receipts
    describe these, whatever the hub offers later."""
    used_data: tuple[tuple[str, str], ...] = ()
    """Each dataset that its workers were given, with the version of its copy if there was one."""
    end: RecordedEnd | None = None
    """Set as soon as the end is known. The state follows when the last worker has exited."""
    ended_at: float | None = None
    ended_after: int = 0
    has_asked_for_model: bool = False
    """Whether it was reopened to fetch its final model, which is tried once."""

    @property
    def source(self) -> CodeSource:
        """Where its code comes from."""
        return find_source(self.offer.entrypoint)

    @property
    def is_charged(self) -> bool:
        """Whether it counts against its study's allowance with its present terms."""
        return self.offer.spec_sha256 in self.charges

    @property
    def has_ended(self) -> bool:
        """Whether its end is known, and its workers have exited."""
        return self.ended_at is not None

    @property
    def causes(self) -> tuple[VerdictCause, ...]:
        """What keeps it from running. After its end, the last verdict no longer applies."""
        return () if self.has_ended else self.verdict.causes

    @property
    def state(self) -> JobState:
        """Its state."""
        return "ended" if self.has_ended else super().state

    @property
    def why(self) -> str:
        """The reasons for its state, or how it has ended."""
        return self.end.message if self.end and self.has_ended else super().why

    @property
    def version(self) -> str:
        """Checksum of what a person decides on, including its holds and a risk to its people."""
        return checksum(super().version, self.holds, self.people_at_risk)

    @property
    def people_at_risk(self) -> PeopleSet | None:
        """Its people, if they nearly equal those of an earlier result."""
        return self.data.people if self.data and self.verdict.risk else None


class StudyRecord(StoredModel):
    """What a study has used of its approval. Nothing that a hub says can take this back."""

    id: str
    name: str
    hub: str
    """The hub's key."""
    namespace: str = ""

    # The totals of its jobs.
    charges: int = 0
    epsilon: float = 0.0
    refusals: int = 0
    has_started: bool = False
    has_archived_jobs: bool = False
    tried_code: tuple[str, ...] = ()
    """Checksums of the code that has passed a trial."""
    contributions: tuple[PooledData, ...] = ()

    # What has stopped it.
    hold: Hold | None = None
    expired_approval: int | None = None
    """Number of an approval that the site has seen expire, whatever its clock says now."""

    # Its table.
    table_check: TrialOutcome | None = None
    """The latest trial of its approved request."""
    table_check_decision: int = 0
    """Number of the latest decision that has asked for such a trial."""
    frozen: FrozenCopy | None = None
    """The copy of the table that new jobs read."""
    frozen_use: DataUse | None = None
    """What has been copied."""
    frozen_after: int = 0
    frozen_mapping_stamp: str = ""
    is_frozen_used: bool = False
    """Whether a worker has been given that copy."""

    def find_hold(self, decisions: Decisions) -> VerdictCause | None:
        """Return the cause of its hold, unless a steward has since resumed or approved it."""
        if self.hold is None or decisions.last("approved", "resumed") > self.hold.after:
            return None
        return self.hold.cause


class SiteRecord(StoredModel):
    """The state of a site's agent."""

    site: str
    jobs: list[JobRecord] = []
    """Oldest first. The agent archives those that have ended and are no longer offered."""
    requests: list[StudyRequestRecord] = []
    studies: dict[str, StudyRecord] = {}
    released: dict[str, PeopleSet] = {}
    """By ID, each cohort or subset that an approved job has used. They outlast their studies."""
    last_decision: int = 0
    """Number of the latest decision that the agent has taken into account."""
    last_loss: int = 0
    """Number of the latest write that has found records missing, or 0."""
    lost_studies: tuple[str, ...] = ()
    """The studies that were approved before the site lost records."""
    questions: tuple[str, ...] = ()
    """The open questions of which the steward has been notified."""
    hub_keys: tuple[str, ...] = ()
    """The hubs in the last policy that could be read."""
    hub_removed_after: dict[str, int] = {}
    """By key, when a hub was found missing from the policy. Earlier approvals are void."""
    day: int = 0
    changes_today: dict[str, dict[str, int]] = {}
    """By hub and namespace, the offers made or changed on ``day``, which counts from 1970."""

    # For the console and the commands.
    hubs: dict[str, str] = {}
    """By the URL of each hub: why it cannot be reached, or an empty string."""
    unreadable: tuple[UnreadableOffer, ...] = ()
    """Some of the offers that need another version of FedCore."""
    datasets: dict[str, SiteDataset] = {}
    reviewers: tuple[str, ...] = ()
    """Who may approve code from a hub."""
    audit: str = ""
    """Path of the audit log."""

    @property
    def offered(self) -> list[OfferRecord]:
        """The studies' requests, followed by the jobs."""
        return [*self.requests, *self.jobs]

    def find_void_until(self, hub_key: str) -> int:
        """Return the number up to which the approvals and reviews for a hub no longer count."""
        return max(self.hub_removed_after.get(hub_key, 0), self.last_loss)

    def find_audit_start(self, job: JobRecord) -> int:
        """Return the number of a write before which the audit log has nothing about a job."""
        # After a loss, a job that has already run may have been taken for a new one.
        return 0 if job.study_id in self.lost_studies else job.offered_after


def checksum(*values: object) -> str:
    """Return a short checksum of records and JSON values."""
    return hashlib.sha256(to_json(values)).hexdigest()[:32]
