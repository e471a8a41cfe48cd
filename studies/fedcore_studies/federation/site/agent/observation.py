"""Everything that the agent's decisions depend on, apart from its own state and the time."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from fedcore_studies.federation.site.decisions import DecisionLog

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from fedcore.supervision.supervisor import Exited
    from fedcore_studies.federation.hub_signatures import ReceivedOffer
    from fedcore_studies.federation.site.agent.plan import DataRequest
    from fedcore_studies.federation.site.inspection import Inspection
    from fedcore_studies.federation.site.pauses import PauseReason
    from fedcore_studies.federation.site.policy import SitePolicy
    from fedcore_studies.federation.site.records import JobData, JobRecord, TrialOutcome


class DataPrepared(NamedTuple):
    """A `DataRequest` has been carried out."""

    job_id: str
    request: DataRequest
    data: JobData
    has_drifted: bool = False
    """Whether the copy that should have been used was gone, and its source has changed since."""


class TrialEnded(NamedTuple):
    """The trial of a job, or the `TableCheck` of a study's request, has passed or failed."""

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


class PreparationFailed(NamedTuple):
    """The site's own storage has made a `DataRequest` or a trial fail.

    That says nothing about the data, so the runner tries again, and the agent sees only a pause.
    """

    job_id: str
    reason: PauseReason


SiteEvent: TypeAlias = DataPrepared | TrialEnded | SiteWorkerEnded | ReportWritten


@dataclass(frozen=True, slots=True)
class SiteObservation:
    """A site's files, hubs and processes at one moment. Jobs are named by ID, and hubs by key."""

    public_keys: Mapping[str, str]
    """The site's own key at each hub."""
    policy: SitePolicy | None
    """None if it cannot be used."""
    events: Sequence[SiteEvent] = ()
    """What has happened since the last pass."""

    offers: Mapping[str, Sequence[ReceivedOffer]] = field(default_factory=dict)
    """The latest offers of each hub that has answered since the site was started."""
    inspections: Mapping[str, Inspection] = field(default_factory=dict)
    """The outcomes of `SitePlan.inspections` so far."""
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
    job_problems: Mapping[str, PauseReason] = field(default_factory=dict)
    """Why a job's workers, or its preparation, will be tried again."""
    unfinished: Collection[str] = ()
    """Jobs whose folder may lack a report or a receipt."""
    sandbox_problem: str = ""
    """Why code from a hub cannot be confined, with the remedy."""
    launcher_problem: str = ""
    """Why it cannot be started on another machine, with the remedy."""
    queued: Mapping[str, str] = field(default_factory=dict)
    """Why a job's worker or trial is waiting for an allocation, in the scheduler's words."""

    # From the store and the audit log.
    sequence: int = 0
    """Number of the store's latest write."""
    decisions: DecisionLog = field(default_factory=DecisionLog)
    archived: Mapping[str, JobRecord] = field(default_factory=dict)
    """The archived jobs that are offered again."""
    logged_approvals: Collection[str] = ()
    """After records were lost, the IDs of all that the audit log shows as approved."""
    storage_problem: PauseReason | None = None
    """Set while the store or the audit log cannot be written. Nothing new may start then."""

    def stamp_mapping(self, study_id: str, dataset: str) -> str:
        """Return the stamp of the mapping that applies to a study."""
        return self.mappings.get(study_id) or self.mappings.get(dataset, "")
