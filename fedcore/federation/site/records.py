"""What a site keeps about its jobs.

``fedcore site run`` writes a `JobRecord` for each, and people add their `Decisions`.

Both are in the folder `PRIVATE` of the state directory, which no worker needs to see. Times are
seconds since 1970.
"""

from __future__ import annotations

import hashlib
import json
import os
from contextlib import contextmanager
from typing import TYPE_CHECKING, Literal, TypeAlias, TypeVar

from pydantic import BaseModel, ConfigDict, TypeAdapter, ValidationError
from pydantic.alias_generators import to_camel

from fedcore._util.files.fingerprint import fingerprint
from fedcore._util.files.lock import lock_file
from fedcore._util.files.sync import sync_directory, write_atomically
from fedcore.federation.offers import Offer  # noqa: TC001 - as above
from fedcore.federation.site.policy import HubAddress  # noqa: TC001 - as above
from fedcore.federation.site.policy_datasets import SiteDataset  # noqa: TC001 - as above
from fedcore.protocol.disclosure import Level  # noqa: TC001 - pydantic reads the annotations

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

PRIVATE = "private"
_LOCK_SECONDS = 30.0
_T = TypeVar("_T")

JobState: TypeAlias = Literal["waiting", "approved", "paused", "declined", "refused", "ended"]
Step: TypeAlias = Literal["archive", "review", "approval", "trial"]
CodeSource: TypeAlias = Literal["built-in", "hub", "installed"]
Action: TypeAlias = Literal["approved", "reviewed", "declined", "withdrew", "told"]


class _Record(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True)


class Finding(_Record):
    """A problem and its remedy, in words for a steward. The text may quote the data."""

    problem: str
    remedy: str = ""


class TrialOutcome(_Record):
    """The outcome of trying a job on the site's data. Only ``cause`` may leave the site."""

    state: Literal["running", "passed", "failed"]
    errors: tuple[Finding, ...] = ()
    warnings: tuple[Finding, ...] = ()
    samples: int | None = None
    """Number of records that the job would use, if it is known."""
    metrics: tuple[str, ...] = ()
    """Names of the metrics that the task has reported."""
    cause: str = ""
    """The rule on which a built-in analysis has failed, in fixed words for the organizer."""
    subject: str = ""
    """Checksum of what was tried. If that changes, so may the outcome."""
    at: float = 0.0
    """When it began."""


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
    """Something that a person has done about a job."""

    action: Action
    by: str
    at: float
    note: str = ""
    partner_keys: dict[str, str] = {}
    """For an approval: the public key that it accepts for each partner, by the partner's name."""


class JobRecord(_Record):
    """A job that is or was offered to the site.

    All text in ``offer`` is untrusted, and other fields may quote it.
    """

    id: str
    hub: HubAddress
    offer: Offer
    """It no longer changes once the job has ended."""
    state: JobState = "waiting"
    why: str = ""
    """The reason for the state, or how the job has ended."""
    end_reason: str = ""
    """The reason or the phase with which the organizer's job has ended, if the site knows it."""
    code_differs: bool = False
    """Whether it was last refused because its code differs from that of the other sites."""
    needs: tuple[Step, ...] = ()
    """What a waiting job still needs."""
    use: DataUse | None = None
    """None if the policy does not allow the job to use any dataset."""
    sharing: Sharing = Sharing()
    """What the policy has fixed."""
    warnings: tuple[Finding, ...] = ()
    """What the steward should know before deciding, for example that the job repeats another one
    with other partners."""
    new_partners: bool = False
    """Whether a partner's key is not the one that a steward has accepted last, so that the
    fingerprint has to be compared."""
    terms: tuple[tuple[str, str], ...] = ()
    """The technical terms as (label, text)."""
    source: CodeSource = "installed"
    code_sha256: str = ""
    folder: str = ""
    """Where installed code was found."""
    files: dict[str, str] = {}
    """SHA-256 of each file of the code, unless it is built in."""
    left_out: dict[str, str] = {}
    """Why a file of installed code is not covered by an approval."""
    trial: TrialOutcome | None = None
    trial_refused_at: float = 0.0
    """Time of the last request for a trial that could not be met."""
    error: str = ""
    """The latest error of a trial or a worker, which a steward may pass on to the organizer. It may
    quote the data."""
    held: str = ""
    """Why a job that was running needs a new approval."""
    held_at: float = 0.0
    rollbacks: dict[int, str] = {}
    """The rollback that each worker has refused, by index. It restarts only after a new approval,
    which then covers that rollback."""
    failed_requests: dict[int, str] = {}
    """Likewise, the number of failed requests after which each worker has stopped."""
    offered_at: float = 0.0
    approved_at: float | None = None
    """When the site first agreed to it, also automatically."""
    started_at: float | None = None
    """When its first worker was started. If None, nothing has left the site."""
    ended_at: float | None = None
    runs: tuple[Offer, ...] = ()
    """The terms under which its workers have run, oldest first. Reports and receipts describe
    these, whatever the hub offers later."""
    continued: bool = False
    """Whether it was reopened after its end, and no worker has started since. Its folder still has
    the earlier results."""
    contributions: tuple[PooledData, ...] = ()
    """What the site has agreed to. A hub cannot erase that by changing the offer."""
    audited_entry: Entry | None = None
    """The last entry of `Decisions.history` that is in the audit log."""

    @property
    def contribution(self) -> PooledData | None:
        """What the present offer would combine. A validation site is not among the partners."""
        if self.use is None:
            return None
        partners = tuple(sorted(set(self.offer.partners)))
        suspended = tuple(sorted(set(partners) & set(self.offer.suspended)))
        return PooledData(
            dataset=self.use.name, columns=self.use.columns, partners=partners, suspended=suspended
        )

    def note_consent(self, now: float) -> None:
        """Remember that the site agrees to the present offer."""
        self.approved_at, own = self.approved_at or now, self.contribution
        if (
            own is not None
            and not self.offer.evaluate_only
            and not any(own.is_like(one) for one in self.contributions)
        ):
            self.contributions += (own.model_copy(update={"at": now}),)

    @property
    def version(self) -> str:
        """Checksum of what a person decides on. A decision on an earlier version is refused."""
        use = self.use and self.use.model_dump(mode="json")
        shown = [
            self.offer.spec_sha256,
            self.code_sha256,
            self.held_at,
            use,
            [one.problem for one in self.warnings],
        ]
        return hashlib.sha256(json.dumps(shown).encode()).hexdigest()[:32]

    @property
    def qualified_name(self) -> str:
        """The job's name, after its namespace if it has one."""
        return f"{self.offer.namespace}/{self.offer.name}".removeprefix("/")


class SiteRecord(_Record):
    """All jobs of a site, oldest first."""

    site: str
    hubs: dict[str, str] = {}
    """By the URL of each hub: why it cannot be reached, or an empty string."""
    reviewers: tuple[str, ...] = ()
    """Who may approve code from a hub."""
    audit: str = ""
    """Path of the audit log."""
    jobs: list[JobRecord] = []


class Approval(_Record):
    """A steward's consent to exactly these terms."""

    by: str
    at: float
    offer: Offer
    code_sha256: str
    dataset: str
    use: DataUse | None = None
    """As it was shown, for the receipt."""
    files: dict[str, str] = {}
    """To tell later which files have changed."""
    sharing: Sharing = Sharing()
    warnings: tuple[Finding, ...] = ()
    """Those that the steward has seen."""


class Review(_Record):
    """A technical reviewer's approval of an archive, its entrypoint and its parameters."""

    by: str
    at: float
    code_sha256: str
    entrypoint: str
    parameters: dict[str, str] = {}

    def covers(self, job: JobRecord) -> bool:
        """Return whether the job would run what was reviewed."""
        return (self.code_sha256, self.entrypoint, self.parameters) == (
            job.code_sha256,
            job.offer.entrypoint,
            job.offer.parameters,
        )


class Decisions(_Record):
    """What people at the site have decided about one job."""

    approval: Approval | None = None
    """The latest one. It does not count while the job is declined."""
    review: Review | None = None
    """Declining the job or withdrawing from it discards the review."""
    declined: bool = False
    note: str = ""
    """What the organizer is told."""
    trial_requested_at: float = 0.0
    history: list[Entry] = []


_SITE, _DECISIONS = TypeAdapter(SiteRecord), TypeAdapter(dict[str, Decisions])


class SiteStore:
    """The files in `PRIVATE`.

    Reading one that is damaged raises ValueError, so that it is never overwritten.
    """

    def __init__(self, state_dir: Path) -> None:
        self.folder = state_dir / PRIVATE
        self._jobs, self._decisions = self.folder / "jobs.json", self.folder / "decisions.json"
        self.run_lock = self.folder / ".run.lock"
        """Held by ``fedcore site run``."""
        self._stale = self.folder / "jobs.stale"
        """Exists while the jobs cannot be updated. It is empty, so it can be created on a full
        disk."""

    def read_site(self) -> SiteRecord | None:
        """Return the jobs, or None if the site has never run."""
        return _read(self._jobs, _SITE)

    def write_site(self, record: SiteRecord) -> None:
        """Replace the jobs durably, or raise OSError."""
        try:
            write_atomically(self._jobs, record.model_dump_json(by_alias=True), 0o600)
            sync_directory(self.folder)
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
        """Return the decisions by the ID of the job."""
        return _read(self._decisions, _DECISIONS) or {}

    def decisions_version(self) -> object:
        """Return a value that changes with the decisions, without reading them."""
        return fingerprint(self._decisions)

    @contextmanager
    def deciding(self, job_id: str) -> Iterator[Decisions]:
        """Yield a job's decisions under a lock, and store the changes durably.

        Raise ValueError if that fails.
        """
        try:
            if (lock := lock_file(self.folder / ".decisions.lock", _LOCK_SECONDS)) is None:
                raise ValueError(f"another process has not released {self._decisions}")
            try:
                decisions = self.read_decisions()
                yield decisions.setdefault(job_id, Decisions())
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
        raise ValueError(f"{file} is damaged; restore it from a backup, or move it away") from None
