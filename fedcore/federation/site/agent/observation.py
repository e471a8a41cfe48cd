"""Everything that the agent's decisions depend on, apart from its own state and the time."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from fedcore.federation.site.records import Decisions

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from fedcore.federation.offers import Offer
    from fedcore.federation.site.agent.plan import DataRequest
    from fedcore.federation.site.pauses import PauseReason
    from fedcore.federation.site.policy import SitePolicy
    from fedcore.federation.site.records import JobData, TrialOutcome
    from fedcore.supervision.supervisor import Exited


class DataPrepared(NamedTuple):
    """A `DataRequest` has been carried out."""

    job_id: str
    request: DataRequest
    data: JobData
    has_drifted: bool = False
    """Whether the copy that should have been used was gone, and its source has changed since."""


class TrialEnded(NamedTuple):
    """A trial has passed or failed."""

    job_id: str
    outcome: TrialOutcome


class SiteWorkerEnded(NamedTuple):
    """A worker has exited."""

    job_id: str
    slot: int
    exited: Exited
    restarts: int = 0
    """`Offer.restarts` when it was started."""
    failure: PauseReason | None = None
    """Set if it has failed, and would be restarted."""
    attempts: int = 0
    """How often it has spent privacy budget on its latest round."""


class ReportWritten(NamedTuple):
    """The report of a job that has ended is in its folder."""

    job_id: str
    failure: str
    """Why its last request failed, if it did."""


SiteEvent: TypeAlias = DataPrepared | TrialEnded | SiteWorkerEnded | ReportWritten


@dataclass(frozen=True, slots=True)
class SiteObservation:
    """A site's files, hubs and processes at one moment. Jobs are named by ID, and hubs by key."""

    public_keys: Mapping[str, str]
    """The site's own key at each hub."""
    policy: SitePolicy | None
    """None if it cannot be used."""
    decisions: Mapping[str, Decisions] | None
    """By study or job. None if they cannot be read."""
    events: Sequence[SiteEvent] = ()
    """What has happened since the last pass."""

    offers: Mapping[str, Sequence[Offer]] = field(default_factory=dict)
    """The latest offers of each hub that has answered since the site was started."""
    hub_problems: Mapping[str, str] = field(default_factory=dict)
    """Why a hub's last poll has failed."""
    unreached: Collection[str] = ()
    """Jobs whose coordinator has had no report yet, and so would not keep the results for us."""

    archives: Mapping[str, dict[str, str]] = field(default_factory=dict)
    """By digest, the files in each archive that the site has."""
    bad_archives: Mapping[tuple[str, str], str] = field(default_factory=dict)
    """By job and digest, why an archive cannot be used."""
    mappings: Mapping[str, str] = field(default_factory=dict)
    """A stamp of each mapping file, by the ID of its study, or else by the name of its dataset."""
    with_model: Collection[str] = ()
    with_results: Collection[str] = ()
    """Jobs whose results are here, or will never be."""

    running: Collection[str] = ()
    steady: Collection[str] = ()
    """Jobs all of whose workers have been running for a while."""
    worker_problems: Mapping[str, PauseReason] = field(default_factory=dict)
    storage_problem: PauseReason | None = None
    """Set while the state or the audit log cannot be written. Nothing new may start then."""
    sandbox_problem: str = ""
    """Why code from a hub cannot be confined, with the remedy."""

    def decisions_on(self, subject: str) -> Decisions:
        """Return what has been decided about a study or a job."""
        return (self.decisions or {}).get(subject, _UNDECIDED)


_UNDECIDED = Decisions()
