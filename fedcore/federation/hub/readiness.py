"""Decide whether a job can run, and say what it is waiting for.

There is no I/O and no clock here.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from fedcore._util.text import count
from fedcore.federation.standing import OUT, Standing, find_standing
from fedcore.protocol.groups import FEW_SITES
from fedcore.spec.main_metric import TEST_PREFIX
from fedcore.spec.quorum import required

if TYPE_CHECKING:
    from collections.abc import Collection

    from fedcore.federation.hub.jobs import HubJobStatus
    from fedcore.spec import Spec


@dataclass(frozen=True, slots=True)
class Readiness:
    """Where all sites stand on a job that has not ended."""

    spec: Spec
    sites: dict[str, Standing]

    @classmethod
    def of(
        cls, spec: Spec, status: HubJobStatus, members: Collection[str], connected: Collection[str]
    ) -> Self:
        """Return the readiness of a job, given the sites of the federation and those that are
        connected.
        """
        standings = {}
        for site in spec.workers.sites:
            standings[site.name] = find_standing(
                status.answers.get(site.name),
                is_member=site.name in members,
                is_connected=site.name in connected,
            )
        return cls(spec, standings)

    def having(self, *standings: Standing) -> list[str]:
        """Return the sites with one of these standings."""
        return [name for name, standing in self.sites.items() if standing in standings]

    @property
    def out(self) -> list[str]:
        """The sites that do not take part, unless something changes."""
        return self.having(*OUT)

    @property
    def pending(self) -> list[str]:
        """The sites that are neither ready nor out."""
        return [
            name for name, standing in self.sites.items() if standing not in {Standing.READY, *OUT}
        ]

    @property
    def validators(self) -> set[str]:
        """The validation sites."""
        return {
            site.name
            for site in self.spec.workers.sites
            if min(site.slots) >= self.spec.workers.trainers
        }

    @property
    def obstacle(self) -> str:
        """Why the job cannot run without the sites that are out; empty if it can."""
        return self._find_shortage(self.sites.keys() - self.out)

    @property
    def skipped(self) -> set[str]:
        """The validation sites that the coordinator must not wait for."""
        return set() if self.obstacle else self.validators.intersection(self.out)

    @property
    def can_start(self) -> bool:
        """Whether every site has answered, and enough of them are ready."""
        return not self.pending and not self.obstacle

    @property
    def can_continue(self) -> bool:
        """Whether the sites that are ready can complete a round."""
        return self.are_enough(self.having(Standing.READY))

    def can_run(self, status: HubJobStatus) -> bool:
        """Return whether the job can start or, if it has had a turn, continue."""
        has_started = status.phase == "Running" or status.yields
        return self.can_continue if has_started else self.can_start

    def can_do_without(self, sites: Collection[str]) -> bool:
        """Return whether the job could run if all but these sites were ready."""
        return not self._find_shortage(self.sites.keys() - sites)

    def are_enough(self, present: Collection[str]) -> bool:
        """Return whether these sites can complete a round."""
        needed_validators = self.validators - self.skipped
        return not self._find_shortage(present) and needed_validators.issubset(present)

    def _find_shortage(self, present: Collection[str]) -> str:
        """Return why the job cannot run with only these sites, or an empty string."""
        spec = self.spec
        trainers = self.sites.keys() - self.validators
        slots = {
            index
            for site in spec.workers.sites
            if site.name in present
            for index in site.slots
            if index < spec.workers.trainers
        }
        needs_all_trainers = spec.masking is not None and len(trainers) <= FEW_SITES
        if needs_all_trainers and not trainers.issubset(present):
            return f"with up to {FEW_SITES} sites, secure aggregation needs all of them"
        needed = required(spec.quorum, spec.workers.trainers)
        if len(slots) < needed:
            return f"a round needs {needed} of {count(spec.workers.trainers, 'worker')}"
        # Without sampling, every round sums the same groups, and each needs enough members.
        has_fixed_groups = spec.masking is not None and spec.masking.per_round is None
        if has_fixed_groups and not all(group.members(slots) for group in spec.groups(1)):
            return "too few organizations are left for secure aggregation"
        if spec.only_evaluates and not present:
            return "no site is left to evaluate the model"
        lacks_validators = bool(self.validators) and self.validators.isdisjoint(present)
        if lacks_validators and (spec.evaluation.metric or "").startswith(TEST_PREFIX):
            return f"{spec.evaluation.metric} needs a validation site"
        return ""
