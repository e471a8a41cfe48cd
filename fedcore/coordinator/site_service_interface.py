"""The interface of the service that answers the calls of ``fedcore site run``.

Reports, results and late delivery belong to the extension for studies. Whoever starts a
coordinator passes the service in.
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

    @property
    def contested(self) -> Counter[str]:
        """For each site, the registrations that were refused because its slot was in use."""

    @property
    def has_delivered(self) -> bool:
        """Whether a site has confirmed the results or the final model to this process."""

    async def serve(self, challenger: Challenger, request: web.Request) -> web.StreamResponse:
        """Answer a site's call, given the coordinator's key."""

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
        """Return the service of a job, given the archive of its project.

        Raise `ExtensionError` if the studies are not installed.
        """
