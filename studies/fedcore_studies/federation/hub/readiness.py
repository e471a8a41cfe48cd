"""Decide whether a job can run, and say what it is waiting for.

There is no I/O and no clock here.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from fedcore.spec.needed_sites import find_shortage
from fedcore_studies.federation.standing import OUT, Standing, find_standing

if TYPE_CHECKING:
    from collections.abc import Collection

    from fedcore.spec import Spec
    from fedcore_studies.federation.hub.jobs import HubJobStatus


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
        return find_shortage(self.spec, self.sites.keys() - self.out)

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
        return not find_shortage(self.spec, self.sites.keys() - sites)

    def are_enough(self, present: Collection[str]) -> bool:
        """Return whether these sites can complete a round."""
        needed_validators = self.validators - self.skipped
        return not find_shortage(self.spec, present) and needed_validators.issubset(present)
