"""Secure aggregation groups: at most 32 workers that are aggregated together, so that a worker's
cost does not grow with the job.

A worker derives its group from its index and the number of workers, so the coordinator cannot
choose who is grouped with whom. Indexes are assigned round-robin, which spreads a site's adjacent
slots across all groups.

With client sampling, a round's sampling order is split into samples, and each sample into groups.
Each worker thus still belongs to one group per round, and dropouts are replaced by a whole
additional group rather than one by one. The coordinator announces the seed of that order, so a
malicious coordinator can influence these groups.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from itertools import accumulate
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
    size = min(per_round or workers, workers)
    order = list(
        range(workers) if size == workers else shuffled_indexes(seed, round_number, workers)
    )
    groups = []
    for start in range(0, workers, size):
        sample = sorted(order[start : start + size])
        count = -(-len(sample) // MAX_GROUP_SIZE)
        groups += [sample[first::count] for first in range(count)]
    return groups


class SumMembers(NamedTuple):
    """The members that a site requires in every sum, of updates and of metrics alike."""

    everyone: bool
    """Whether a sum must include every site. Otherwise a quorum is enough."""
    problem: str = ""
    """Why the job cannot meet that, if it cannot."""

    def describe(self, smallest: int, organizations: int) -> str:
        """Return the line of the approval, given the fewest organizations that the job allows in a
        sum.
        """
        if self.everyone or smallest >= organizations:
            return f"all {organizations} organizations" + (
                f", although the job allows {smallest}" if smallest < organizations else ""
            )
        return (
            f"{smallest} of {organizations} organizations. If a site misses a round, the "
            "difference between two sums approximates its update; to prevent that, all partners "
            "need members: all in their policies"
        )


def decide_members(
    setting: str | None, sites: Mapping[int, str], workers: int, per_round: int | None
) -> SumMembers:
    """Decide the members of a site's sums from its ``members`` setting.

    The policy, the approval and the worker all use this.

    ``sites`` maps worker indexes to their sites, and is empty without a roster. Sums over changing
    samples are linear equations, which the coordinator can solve for each update, so ``all`` rules
    out sampling.
    """
    if not (setting == "all" if setting else 0 < len(set(sites.values())) <= FEW_SITES):
        return SumMembers(everyone=False)
    sites = sites or {index: str(index) for index in range(workers)}
    if per_round is not None and per_round < workers:
        reason = (
            f"each round adds up only {per_round} of {workers} workers (quorum.workersPerRound)"
        )
    elif any(
        {sites[index] for index in group if index in sites} != set(sites.values())
        for group in split_groups(workers)
    ):
        reason = (
            f"the workers are added up in groups of at most {MAX_GROUP_SIZE}, and not every site "
            "is in each group"
        )
    else:
        return SumMembers(everyone=True)
    rule = (
        "this site joins only sums of all sites (members: all, the default with up to "
        f"{FEW_SITES} sites)"
    )
    return SumMembers(everyone=True, problem=f"{reason}, but {rule}")


def unmasking_threshold(workers: int, organisations: Iterable[str], colluding: int) -> int:
    """Return how many members are needed to unmask a sum, so that a group cannot unmask two
    different sums in one round.

    Parameters
    ----------
    workers : int
        Number of declared workers in the group.
    organisations : iterable of str
        The organization of each member.
    colluding : int
        Number of organizations that may collude with the coordinator. The largest ones are assumed
        to.
    """
    members = sum(count for _, count in Counter(organisations).most_common(colluding))
    return (workers + members) // 2 + 1


@dataclass(frozen=True, slots=True)
class WorkerGroup:
    """The declared workers of one group, and how many of them secure aggregation requires."""

    number: int
    organisations: dict[int, str]
    """The organization of each worker, by index."""
    threshold: int
    minimum_cohort: int

    def hides(self, indexes: Collection[int]) -> bool:
        """Return whether the given workers in this group come from enough organizations to hide
        each other's updates.
        """
        return (
            len({name for index, name in self.organisations.items() if index in indexes})
            >= self.minimum_cohort
        )

    def members(
        self, indexes: Collection[int], demands: Mapping[int, tuple[int, ...]] | None = None
    ) -> list[int]:
        """Return the members of the largest valid sum among the given workers of this group, or an
        empty list if there is none.

        ``demands`` maps a worker to the exact set of members that it insists on, if it has one.
        """
        inside = {
            index: (demands or {}).get(index) or ()
            for index in self.organisations
            if index in indexes
        }
        demanded = sorted(
            {
                wanted
                for wanted in inside.values()
                if wanted and all(inside.get(index) in {(), wanted} for index in wanted)
            }
        )
        candidates = [
            [index for index, wanted in inside.items() if not wanted],
            *map(list, demanded),
        ]
        return max(
            (
                one
                for one in candidates
                if len(set(one)) == len(one) >= self.threshold and self.hides(one)
            ),
            key=len,
            default=[],
        )

    def fewest_organizations(self, updates: int) -> int:
        """Return the smallest number of organizations that could have contributed to a sum of this
        many updates.
        """
        slots = accumulate(count for _, count in Counter(self.organisations.values()).most_common())
        return max(
            1 + sum(total < max(updates, self.threshold) for total in slots), self.minimum_cohort
        )


def make_groups(
    groups: Iterable[Iterable[int]],
    organisations: Sequence[str],
    colluding: int,
    minimum_cohort: int,
) -> list[WorkerGroup]:
    """Return the groups with these indexes. ``organisations`` holds each worker's organization."""
    names = ({index: organisations[index] for index in group} for group in groups)
    return [
        WorkerGroup(
            number,
            group,
            unmasking_threshold(len(group), group.values(), colluding),
            minimum_cohort,
        )
        for number, group in enumerate(names)
    ]
