"""Secure aggregation groups: the workers whose updates are added up together.

A group has at most 32 workers, so that a worker's cost does not grow with the job.

A worker derives its group from its index and the number of workers, so the coordinator cannot
choose who is grouped with whom. Indexes are assigned round-robin, which spreads a site's adjacent
slots across all groups.

With client sampling, a round's sampling order is split into samples, and each sample into groups.
Each worker thus still belongs to one group per round, and dropouts are replaced by a whole
additional group rather than one by one. The coordinator announces the seed of that order, so a
malicious coordinator can influence these groups.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from fedcore.protocol.seeds import shuffled_indexes

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence


MAX_GROUP_SIZE = 32
FEW_SITES = 4
"""With up to this many sites, a sum must by default include all members. With so few, the
difference between a sum with a site and one without it is close to that site's update.
"""


def split_groups(
    workers: int, per_round: int | None = None, seed: int = 0, round_number: int = 0
) -> list[list[int]]:
    """Return each group's indexes, in the order in which a round selects them.

    Within a sample, group sizes differ by at most one.
    """
    sample_size = min(per_round or workers, workers)
    if sample_size == workers:
        order = list(range(workers))
    else:
        order = list(shuffled_indexes(seed, round_number, workers))

    groups = []
    for start in range(0, workers, sample_size):
        # Take the next sample, and assign its workers round-robin to as few groups as possible.
        sample = sorted(order[start : start + sample_size])
        group_count = math.ceil(len(sample) / MAX_GROUP_SIZE)
        groups += [sample[first::group_count] for first in range(group_count)]
    return groups


class SumMembers(NamedTuple):
    """The members that a site requires in every sum, of updates and of metrics alike."""

    everyone: bool
    """Whether a sum must include every site. Otherwise a quorum is enough."""
    problem: str = ""
    """Why the job cannot meet that, if it cannot."""

    def describe(self, smallest: int, organizations: int) -> str:
        """Return the line of the approval that says who is in a sum.

        The job has ``organizations`` in all, and allows sums of only ``smallest`` of them.
        """
        if smallest >= organizations:
            return f"all {organizations} organizations"
        if self.everyone:
            return f"all {organizations} organizations, although the job allows {smallest}"
        return (
            f"{smallest} of {organizations} organizations. "
            "If a site misses a round, the difference between two sums approximates its update; "
            "to prevent that, all partners need members: all in their policies"
        )


def decide_members(
    setting: str | None, sites: Mapping[int, str], workers: int, per_round: int | None
) -> SumMembers:
    """Decide whether a site joins only sums of all sites, and whether this job allows that.

    The site's policy, its approval and its worker all use this function. ``setting`` is the site's
    ``members`` setting, or None for the default. ``sites`` maps worker indexes to their sites, and
    is empty if the job does not list its sites.
    """
    if setting:
        needs_everyone = setting == "all"
    else:
        # By default, all sites are required if the job is known to have only a few.
        needs_everyone = 0 < len(set(sites.values())) <= FEW_SITES
    if not needs_everyone:
        return SumMembers(everyone=False)

    obstacle = _obstacle_to_full_sums(sites, workers, per_round)
    if obstacle is None:
        return SumMembers(everyone=True)
    problem = (
        f"{obstacle}, but this site joins only sums of all sites "
        f"(members: all, the default with up to {FEW_SITES} sites)"
    )
    return SumMembers(everyone=True, problem=problem)


def _obstacle_to_full_sums(
    sites: Mapping[int, str], workers: int, per_round: int | None
) -> str | None:
    """Return why the job's sums cannot all include every site, or None if they can."""
    # Sums over changing samples are linear equations, which the coordinator can solve for each
    # update.
    if per_round is not None and per_round < workers:
        return f"each round adds up only {per_round} of {workers} workers (quorum.workersPerRound)"

    # If the job does not list its sites, assume that each worker is a separate site.
    if not sites:
        sites = {index: str(index) for index in range(workers)}
    for group in split_groups(workers):
        sites_in_group = {sites[index] for index in group if index in sites}
        if sites_in_group != set(sites.values()):
            return (
                f"the workers are added up in groups of at most {MAX_GROUP_SIZE}, "
                "and not every site is in each group"
            )
    return None


def unmasking_threshold(workers: int, organisations: Iterable[str], colluding: int) -> int:
    """Return how many members are needed to unmask a sum.

    Any two sets of that size share an honest member, who helps to unmask only one sum in a round.

    Parameters
    ----------
    workers : int
        Number of declared workers in the group.
    organisations : iterable of str
        The organization of each member.
    colluding : int
        Number of organizations that may collude with the coordinator. In the worst case, they are
        those with the most members.
    """
    colluding_members = sum(slots for _, slots in Counter(organisations).most_common(colluding))
    # Two sets of t members overlap in at least 2t - workers members. Return the smallest t for
    # which that overlap is larger than the number of colluding members.
    return (workers + colluding_members) // 2 + 1


@dataclass(frozen=True, slots=True)
class WorkerGroup:
    """The declared workers of one group, and how many of them secure aggregation requires."""

    number: int
    organisations: dict[int, str]
    """The organization of each worker, by index."""
    threshold: int
    minimum_cohort: int

    def hides(self, indexes: Collection[int]) -> bool:
        """Return whether these workers are of enough organizations to hide each other's updates.

        Workers of other groups do not count.
        """
        names = {name for index, name in self.organisations.items() if index in indexes}
        return len(names) >= self.minimum_cohort

    def members(
        self, indexes: Collection[int], demands: Mapping[int, tuple[int, ...]] | None = None
    ) -> list[int]:
        """Return the members of the largest valid sum among these workers, or [] if there is none.

        Workers of other groups do not count. ``demands`` maps a worker to the exact set of members
        that it insists on, if it has one.
        """
        demands = demands or {}
        present = [index for index in self.organisations if index in indexes]
        # The empty tuple stands for a worker without a demand.
        demand_of = {index: demands.get(index) or () for index in present}

        # One possible sum consists of the workers that demand nothing.
        candidates = [[index for index in present if not demand_of[index]]]
        # A demanded sum is possible if each of its members is present, and demands either nothing
        # or this same sum. For an absent member, `get` returns None, which is neither.
        for demand in sorted(set(demand_of.values()) - {()}):
            all_agree = all(demand_of.get(index) in {(), demand} for index in demand)
            if all_agree:
                candidates.append(list(demand))
        return max(filter(self._is_valid_sum, candidates), key=len, default=[])

    def _is_valid_sum(self, members: list[int]) -> bool:
        # A demand comes from a worker, which could repeat an index to reach the threshold.
        are_distinct = len(set(members)) == len(members)
        return are_distinct and len(members) >= self.threshold and self.hides(members)

    def fewest_organizations(self, updates: int) -> int:
        """Return the fewest organizations that can be behind a valid sum of this many updates."""
        # Take the largest organizations first, and one more as long as updates are missing.
        missing = max(updates, self.threshold)
        organizations = 1
        for _, slots in Counter(self.organisations.values()).most_common():
            missing -= slots
            if missing > 0:
                organizations += 1
        return max(organizations, self.minimum_cohort)


def make_groups(
    groups: Iterable[Iterable[int]],
    organisations: Sequence[str],
    colluding: int,
    minimum_cohort: int,
) -> list[WorkerGroup]:
    """Return the groups with these indexes. ``organisations`` holds each worker's organization."""
    worker_groups = []
    for number, indexes in enumerate(groups):
        names = {index: organisations[index] for index in indexes}
        threshold = unmasking_threshold(len(names), names.values(), colluding)
        worker_groups.append(WorkerGroup(number, names, threshold, minimum_cohort))
    return worker_groups
