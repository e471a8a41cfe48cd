"""The interface of the service that answers the calls of ``fedcore site run``.

Reports, results and late delivery belong to federations, which training does not import. Whoever
starts a coordinator passes the service in.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections import Counter
    from pathlib import Path

    from aiohttp import web

    from fedcore.coordinator.runtime import Runtime
    from fedcore.protocol.auth.keys import Challenger


class SiteService(Protocol):
    """Serves the sites of one job."""

    contested: Counter[str]
    """For each site, how many registrations were refused because another process has its slot."""
    has_delivered: bool
    """Whether a site has confirmed the results or the final model to this process."""

    def routes(self, challenger: Challenger) -> list[web.RouteDef]:
        """Return the routes for the sites, given the coordinator's key."""

    async def wait_for_sites(self, seconds: float, *, include_away: bool = False) -> None:
        """After the end, wait until the sites have confirmed the results."""

    def recheck(self) -> None:
        """Make `wait_for_sites` notice a change of the job's sites."""


class MakeSiteService(Protocol):
    """Creates the `SiteService` of a job."""

    def __call__(
        self,
        runtime: Runtime,
        run_dir: Path,
        project: Path | None,
        *,
        promises_results: bool,
    ) -> SiteService:
        """Return the service of a job, given the archive of its project."""
