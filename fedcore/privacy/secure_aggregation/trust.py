"""What a worker demands of a secure sum, regardless of what the coordinator says."""

from __future__ import annotations

from collections.abc import Mapping  # noqa: TC003 - pydantic reads the annotations
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import PublicCause
from fedcore.protocol.cohort import NOBODY, ORGANIZER, KeyOffer
from fedcore.protocol.groups import decide_members

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.messages import Welcome


@dataclass(frozen=True, slots=True)
class Trust:
    """What a worker requires, regardless of what the coordinator says.

    Attributes
    ----------
    workers : int
        Number of declared workers.
    minimum_cohort : int
        Minimum number of organizations in a sum.
    colluding : int
        Number of organizations that may collude with the coordinator.
    roster : mapping or None
        Public key of the organization at each index. Without it, a coordinator can invent members.
    draw : (int or None, int)
        Number of workers that a round samples, if not all, and the job's seed.
    all_members : bool
        Whether each sum, of updates or of a metric, must include the whole group.
    coarse : bool
        Whether histograms of scores must have coarse bins.
    """

    workers: int
    minimum_cohort: int = 3
    colluding: int = 1
    roster: Mapping[int, str] | None = None
    draw: tuple[int | None, int] = (None, 0)
    all_members: bool = False
    coarse: bool = False

    @property
    def min_organizations(self) -> int:
        """Minimum number of organizations in a sum: at least two besides those that collude."""
        return max(self.minimum_cohort, self.colluding + 2)

    def organizations(self, members: Iterable[KeyOffer]) -> list[str]:
        """Return the organization of each member."""
        roster = self.roster or {}
        organizations = []
        for member in members:
            # The organizer's slots count as one organization, whichever keys they sign with.
            is_organizer = roster.get(member.index) == ORGANIZER
            organizations.append(ORGANIZER if is_organizer else member.signer)
        return organizations


def decide_trust(
    options: WorkerOptions, welcome: Welcome, roster: dict[int, str] | None, *, coarse: bool
) -> Trust:
    """Return what this worker demands of a sum: the stricter of its own and the job's terms."""
    terms = welcome.masking
    assert terms is not None
    if roster is None:
        workers = welcome.replicas
        sites = {}
    else:
        workers = len(roster)
        # A slot that has a placeholder instead of a key is not a site's.
        sites = {index: key for index, key in roster.items() if key not in {ORGANIZER, NOBODY}}
    required = decide_members(options.members, sites, workers, terms.per_round)
    if required.problem:
        raise WorkerExitError.invalid(required.problem, PublicCause.POLICY)
    # The default of --colluding does not apply to a worker without demands of its own, which trusts
    # the coordinator.
    colluding = options.colluding if options.has_demands else 0
    return Trust(
        workers=workers,
        minimum_cohort=max(options.minimum_cohort, terms.minimum_cohort),
        colluding=max(colluding, terms.colluding),
        roster=roster,
        draw=(terms.per_round, welcome.seed),
        all_members=required.everyone,
        coarse=coarse,
    )


def log_trust(trust: Trust, *, has_roster: bool) -> None:
    """Log whom secure aggregation protects this worker's updates from."""
    if has_roster:
        adversary = "the coordinator"
    else:
        adversary = (
            "a coordinator that is honest but curious and invents no workers, because there is no "
            "roster"
        )
    members = "all" if trust.all_members else "quorum"
    log_event(
        "updates_masked",
        protects_against=adversary,
        minimum_cohort=trust.minimum_cohort,
        colluding=trust.colluding,
        members=members,
    )
