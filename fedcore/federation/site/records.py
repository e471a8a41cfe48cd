"""What a site keeps about its studies and their jobs.

``fedcore site run`` writes the `SiteRecord`, and people add their `Decisions`.

Both are in the folder `PRIVATE` of the state directory, which no worker needs to see. Times are
seconds since 1970.
"""

# ruff: noqa: TC001 - pydantic reads the annotations

from __future__ import annotations

import hashlib
import os
from collections import defaultdict
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypeVar

from pydantic import BaseModel, ConfigDict, TypeAdapter, ValidationError
from pydantic.alias_generators import to_camel
from pydantic_core import to_json

from fedcore._util.files.fingerprint import fingerprint
from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.files.lock import lock_file
from fedcore._util.files.sync import sync_directory, write_atomically
from fedcore.federation.offers import Offer
from fedcore.federation.site.admission import CodeSource, find_source
from fedcore.federation.site.frozen_data import FrozenCopy, PeopleSet
from fedcore.federation.site.policy import HubAddress
from fedcore.federation.site.policy_datasets import SiteDataset
from fedcore.federation.study_terms import TermDifference
from fedcore.protocol.disclosure import Level

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

PRIVATE = "private"
MAX_MESSAGE_CHARS = 1500
"""Maximum length of what a steward tells the organizer, and of an error."""
_LOCK_SECONDS = 30.0
_T = TypeVar("_T")

JobState: TypeAlias = Literal["waiting", "approved", "paused", "declined", "refused", "ended"]
Step: TypeAlias = Literal["archive", "review", "study", "approval", "trial", "repair"]
"""``study`` is the approval of a study's terms, and ``approval`` that of a single job."""
Action: TypeAlias = Literal[
    "approved",
    "reviewed",
    "declined",
    "withdrew",
    "paused",
    "resumed",
    "refreshed",
    "mapped",
    "told",
]


class _Record(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True)


class Finding(_Record):
    """A problem and its remedy, in words for a steward. The text may quote the data."""

    problem: str
    remedy: str = ""


def list_misfits(error: BaseException | None) -> tuple[Finding, ...]:
    """Return the findings of a `MismatchError`, and none for any other error."""
    misfits = getattr(error, "mismatches", ())  # importing that class needs polars
    findings = tuple(Finding(problem=f"{name}: {problem}.") for name, _, problem in misfits)
    if findings:
        findings[-1].remedy = "Map your table to the codebook, or correct the export."
    return findings


class TrialOutcome(_Record):
    """The outcome of trying a job on the site's data. Only ``cause`` may leave the site."""

    state: Literal["running", "passed", "failed"]
    errors: tuple[Finding, ...] = ()
    warnings: tuple[Finding, ...] = ()
    samples: int | None = None
    """Number of records that the job would use, if it is known."""
    account: list[tuple[str, int]] = []
    """What a built-in analysis makes of the table's rows, in exact numbers."""
    is_sandbox_failure: bool = False
    """Whether the sandbox or one of its limits has stopped the code."""
    metrics: tuple[str, ...] = ()
    """Names of the metrics that the task has reported."""
    cause: str = ""
    """If a rule of the dataset refuses the job: why, in fixed wording for the organizer."""
    subject: str = ""
    """Checksum of what was tried. If that changes, so may the outcome."""
    at: float = 0.0
    """The `Decisions.trial_requested_at` that it answers."""


class DataUse(_Record):
    """How a job would use a dataset."""

    name: str
    dataset: SiteDataset
    level: Level
    columns: tuple[str, ...] | None = None
    """The columns that a built-in analysis reads. None for other code, which can read all, and
    whose level its author declares."""
    warning: str = ""
    """What leaves the site regardless of its thresholds."""
    leaves: str = ""
    """What a built-in analysis sends."""
    smallest_sum: str = ""
    """With secure aggregation, the fewest organizations in a sum that the site would join, in
    words."""


class Sharing(_Record):
    """What leaves the site besides updates.

    In a `JobRecord`, None marks what the policy leaves to the steward.
    """

    metrics: tuple[str, ...] | None = None
    comparison: bool | None = None

    def over(self, chosen: Sharing) -> Sharing:
        """Return these settings, with ``chosen`` filling in those that are open."""
        return chosen.model_copy(update=self.model_dump(exclude_none=True))


class PooledData(_Record):
    """Data that a site has agreed to combine with that of certain partners."""

    dataset: str
    columns: tuple[str, ...] | None
    partners: tuple[str, ...]
    suspended: tuple[str, ...] = ()
    """The partners that are left out, according to the hub."""
    at: float = 0.0

    def is_like(self, other: PooledData) -> bool:
        """Return whether only the times differ."""
        return self.model_copy(update={"at": other.at}) == other


class Entry(_Record):
    """Something that a person has done about a study or a job."""

    action: Action
    by: str
    at: float
    note: str = ""
    partner_keys: dict[str, str] = {}
    """For an approval: the public key that it accepts for each partner, by the partner's name."""


class Approval(_Record):
    """A steward's consent to the terms of the study in ``offer``, or to exactly that job."""

    by: str
    at: float
    offer: Offer
    use: DataUse
    sharing: Sharing = Sharing()
    ask_each: bool = False
    """Whether each job of the study needs its own approval."""
    accepted_people: str = ""
    """The ID of a `PeopleSet` that may be used, although it nearly equals an earlier one."""
    warnings: tuple[Finding, ...] = ()
    """Those that the steward has seen."""


class Review(_Record):
    """A technical reviewer's approval of the archive, entrypoint and arguments in ``offer``."""

    by: str
    at: float
    offer: Offer
    is_confined: bool
    """Whether the reviewer was told that the code would run in a sandbox."""


class Decisions(_Record):
    """What people at the site have decided about one study or job."""

    approval: Approval | None = None
    """The latest one. It does not count while ``declined`` is set."""
    declined: bool = False
    note: str = ""
    """What the organizer is told."""
    history: list[Entry] = []
    trial_requested_at: float = 0.0
    reviews: list[Review] = []
    """For a study. Declining it or withdrawing from it discards them."""
    paused: bool = False
    """For a study."""

    def last_time(self, *actions: Action) -> float:
        """Return when one of these actions was last taken, or 0."""
        return max((entry.at for entry in self.history if entry.action in actions), default=0.0)


class JobData(_Record):
    """The rows that a job reads."""

    subject: str
    """Checksum of the job's terms and its dataset's rules. If those change, so may the rows."""
    at: float
    frozen: FrozenCopy | None = None
    """None if the dataset is not a table."""
    people: PeopleSet | None = None
    problem: str = ""
    """Why the table could not be copied, or its people not identified."""
    misfits: tuple[Finding, ...] = ()
    cause: str = ""
    """The first misfit, in fixed wording for the organizer."""


class RecordedEnd(_Record):
    """How a job has ended."""

    message: str
    reason: str = ""
    """The organizer's reason or phase. Empty if the hub has merely stopped offering the job."""
    restarts: int = 0
    """`Offer.restarts` at the end. A higher value in an offer means that the job is continued."""
    is_confirmed: bool = False
    """Whether the hub has reported the end too."""


class JobRecord(_Record):
    """A job that is or was offered to the site.

    All text in ``offer`` is untrusted, and other fields may quote it.
    """

    id: str
    hub: HubAddress
    offer: Offer
    """It no longer changes once the job has ended."""
    offered_at: float = 0.0

    # The verdict, which is recomputed in each pass.
    state: JobState = "waiting"
    why: str = ""
    """The reason for the state, or how the job has ended."""
    told: str = ""
    """That reason in the words that the organizer may see."""
    withheld: str = ""
    """What the organizer has asked for and will not get."""
    note: str = ""
    """That, and the steward's message, as they were last sent."""
    is_study_declined: bool = False
    is_approvable: bool = False
    """Whether it is within the policy, and within the terms that it carries."""
    needs: tuple[Step, ...] = ()
    """What a waiting job still needs."""
    differences: tuple[TermDifference, ...] = ()
    """How a refused job exceeds its study's terms, or how a waiting one would amend them."""
    use: DataUse | None = None
    """None if the policy does not allow the job to use any dataset."""
    sharing: Sharing = Sharing()
    """What the policy has fixed."""
    warnings: tuple[Finding, ...] = ()
    """Lost records, and earlier studies of the same data with other partners."""
    risk: str = ""
    """Set if its people nearly equal those of an earlier result. A steward has to accept that."""
    new_partners: bool = False
    """Whether a partner's key is not the one that a steward has accepted last, so that the
    fingerprint has to be compared."""
    terms: tuple[tuple[str, str], ...] = ()
    """The technical terms as (label, text)."""
    files: dict[str, str] = {}
    """SHA-256 of each file of the code from the hub, once that has arrived."""
    is_confined: bool = False
    """Whether that code may run only in a sandbox."""

    # Its preparation.
    mapping_stamp: str = ""
    """Changes with the file that maps the table to its study's codebook."""
    data: JobData | None = None
    trial: TrialOutcome | None = None
    trial_refused_at: float = 0.0
    """Time of the last request for a trial that could not be met."""

    # What has gone wrong.
    error: str = ""
    """The latest error of a trial or a worker, which a steward may pass on to the organizer. It may
    quote the data."""
    held: tuple[str, ...] = ()
    """Why a job that was running needs a new approval."""
    held_at: float = 0.0
    rollbacks: dict[int, str] = {}
    """The rollback that each worker has refused, by index. It restarts only after a new approval,
    which then covers that rollback."""
    failed_requests: dict[int, str] = {}
    """Likewise, the number of failed requests after which each worker has stopped."""

    # Its history.
    approval: Approval | None = None
    """The approval of its study under which the site has last agreed to it."""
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
    has_asked_for_model: bool = False
    """Whether it was reopened to fetch its final model, which is tried once."""

    @property
    def study_id(self) -> str:
        """The ID of its study. A job without terms is its own study."""
        terms = self.offer.study.terms
        if terms is None:
            return self.id
        return f"{terms.name}.{checksum(self.hub.key, self.offer.namespace)[:16]}"

    @property
    def source(self) -> CodeSource:
        """Where its code comes from."""
        return find_source(self.offer.entrypoint)

    @property
    def booking(self) -> str:
        """Its key in `StudyRecord.bookings`. With other terms, it counts as another job."""
        return checksum(self.id, self.offer.spec_sha256)

    @property
    def version(self) -> str:
        """Checksum of what a person decides on. A decision on an earlier version is refused."""
        people = self.data.people if self.data and self.risk else None
        is_for_study = ["study" in self.needs, self.is_study_declined]
        shown = [self.use, self.warnings, self.held_at, self.new_partners, people, is_for_study]
        return checksum(self.study_id, self.offer.spec_sha256, self.is_confined, shown)

    @property
    def qualified_name(self) -> str:
        """The job's name, after its namespace if it has one."""
        return f"{self.offer.namespace}/{self.offer.name}".removeprefix("/")


class StudyRecord(_Record):
    """What a study has used of its approval. Nothing that a hub says can take this back."""

    id: str
    name: str
    hub: str
    """The hub's key."""
    namespace: str = ""
    bookings: dict[str, float] = {}
    """The epsilon of each job to which the site has agreed, or 0, by `JobRecord.booking`."""
    refusals: tuple[str, ...] = ()
    """The bookings that the data has stopped, which tells the organizer something about it."""
    held: str = ""
    """Why the site has paused it by itself. It goes on once a steward resumes or approves it."""
    held_at: float = 0.0
    has_started: bool = False
    """Whether any of its jobs has."""
    frozen: FrozenCopy | None = None
    """The copy of the table that new jobs read."""
    frozen_use: DataUse | None = None
    """What has been copied."""
    frozen_at: float = 0.0
    frozen_mapping_stamp: str = ""
    tried: tuple[str, ...] = ()
    """Checksums of the code and the analyses that have passed a trial."""
    contributions: tuple[PooledData, ...] = ()


class SiteRecord(_Record):
    """The state of a site's agent."""

    site: str
    revision: int = 0
    """How often it has been written."""
    records_lost_at: float = 0.0
    """When this record or the decisions were last found to be missing or out of date. Earlier
    approvals are void."""
    jobs: list[JobRecord] = []
    """Oldest first."""
    studies: dict[str, StudyRecord] = {}
    released: dict[str, PeopleSet] = {}
    """By ID, each cohort or subset that an approved job has used. They outlast their studies."""
    questions: tuple[str, ...] = ()
    """The open questions of which the steward has been notified."""
    hub_keys: tuple[str, ...] = ()
    """The hubs in the last policy that could be read."""
    removed_hubs: dict[str, float] = {}
    """By key, when a hub was found missing from the policy. Earlier approvals are void."""
    day: int = 0
    changes_today: dict[str, int] = {}
    """By key, how many offers a hub has made or changed on ``day``, which counts from 1970."""
    audited: dict[str, int] = {}
    """By ID of a study or job, the length of `Decisions.history` that has been logged."""
    unlogged: list[dict[str, Any]] = []
    """Lines that the audit log still lacks."""

    # For the console and the commands.
    hubs: dict[str, str] = {}
    """By the URL of each hub: why it cannot be reached, or an empty string."""
    datasets: dict[str, SiteDataset] = {}
    reviewers: tuple[str, ...] = ()
    """Who may approve code from a hub."""
    audit: str = ""
    """Path of the audit log."""

    def has_lost_records_of(self, study: Decisions) -> bool:
        """Return whether records were lost after a study's first approval."""
        approvals = [entry for entry in study.history if entry.action == "approved"]
        return any(entry.at <= self.records_lost_at for entry in approvals)


def checksum(*values: object) -> str:
    """Return a short checksum of records and JSON values."""
    return hashlib.sha256(to_json(values)).hexdigest()[:32]


_SITE = TypeAdapter(SiteRecord)
_DECISIONS = TypeAdapter(dict[str, Decisions])


class SiteStore:
    """The files in `PRIVATE`.

    Reading one that is damaged raises ValueError, so that it is never overwritten.
    """

    def __init__(self, state_dir: Path) -> None:
        self.folder = state_dir / PRIVATE
        self._jobs = self.folder / "jobs.json"
        self._decisions = self.folder / "decisions.json"
        self._revision = GuardedPath(state_dir) / "revision"
        """The latest `SiteRecord.revision`. It is outside the folder, so that restoring the whole
        folder is noticed too."""
        self.run_lock = self.folder / ".run.lock"
        """Held by ``fedcore site run``."""
        self._stale = self.folder / "jobs.stale"
        """Exists while the jobs cannot be updated. It is empty, so it can be created on a full
        disk."""

    def read_site(self) -> SiteRecord | None:
        """Return the jobs, or None if the site has never run."""
        return _read(self._jobs, _SITE)

    def recover_site(self, site: str, now: float) -> SiteRecord:
        """Return the state with which a site starts, noting whether a later one has been lost."""
        stored = self.read_site()
        record = stored or SiteRecord(site=site)
        # People can decide only on jobs that have been stored.
        is_missing = stored is None and bool(self.read_decisions())
        is_outdated = record.revision < self._read_revision()
        if is_missing or is_outdated:
            record.records_lost_at = now
        # A number is never used twice, or another backup could pass for the latest state.
        record.revision = max(record.revision, self._read_revision())
        return record

    def _read_revision(self) -> int:
        try:
            return int(self._revision.read_bytes())
        except (OSError, ValueError):
            return 0  # this says nothing about the jobs, and the next write replaces it

    def write_site(self, record: SiteRecord) -> None:
        """Increase the record's revision and replace the jobs durably, or raise OSError."""
        record.revision += 1
        try:
            write_atomically(self._jobs, record.model_dump_json(by_alias=True), 0o600)
            sync_directory(self.folder)
            # This comes last, so that a crash does not look like a loss.
            self._revision.write(str(record.revision).encode())
        except OSError:
            self._stale.touch()
            raise
        self._stale.unlink(missing_ok=True)

    def find_write_problem(self) -> str:
        """Return why the jobs may be out of date, or an empty string."""
        if not os.access(self.folder, os.W_OK):
            return f"{self.folder.parent} is read-only"
        return f"the disk of {self.folder.parent} is full" if self._stale.exists() else ""

    def read_decisions(self) -> dict[str, Decisions]:
        """Return the decisions by the ID of the study or job."""
        return _read(self._decisions, _DECISIONS) or {}

    def decisions_version(self) -> object:
        """Return a value that changes with the decisions, without reading them."""
        return fingerprint(self._decisions)

    @contextmanager
    def deciding(self) -> Iterator[defaultdict[str, Decisions]]:
        """Yield all decisions under a lock, and store the changes durably.

        Raise ValueError if that fails.
        """
        try:
            if (lock := lock_file(self.folder / ".decisions.lock", _LOCK_SECONDS)) is None:
                raise ValueError(f"another process has not released {self._decisions}")
            try:
                decisions = defaultdict(Decisions, self.read_decisions())
                yield decisions
                write_atomically(
                    self._decisions, _DECISIONS.dump_json(decisions, by_alias=True), 0o600
                )
                sync_directory(self.folder)
            finally:
                os.close(lock)
        except OSError as error:
            raise ValueError(
                f"cannot record the decision in {self.folder}: {error.strerror}"
            ) from None

    def archive(self, sha256: str) -> Path:
        """Return where the archive with this digest is kept."""
        return self.folder / f"{sha256}.tar.gz"


def _read(file: Path, adapter: TypeAdapter[_T]) -> _T | None:
    try:
        return adapter.validate_json(file.read_bytes(), strict=False)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ValueError(f"cannot read {file}: {error.strerror}") from None
    except ValidationError:
        raise ValueError(
            f"{file} is damaged; restore it from a backup, or move it away. Unless the backup is "
            "current, every study then needs a new approval"
        ) from None
