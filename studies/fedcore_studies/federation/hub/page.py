"""The hub's page: its sites, studies and jobs, with a link to each job's report.

It is read-only, and for this machine. Stewards' notes can quote patients, so its address has a
secret that other users of the machine do not know.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from aiohttp import web
from jinja2 import Environment, PackageLoader, StrictUndefined

from fedcore._util.process.options import is_loopback
from fedcore.http_server.connection import connection_of
from fedcore.protocol.run_files import REPORT
from fedcore_studies.federation.hub.overview import read_overview, read_study_overview
from fedcore_studies.federation.hub.studies import list_studies

if TYPE_CHECKING:
    from aiohttp.typedefs import Handler

    from fedcore_studies.federation.hub.directory import ServerState
    from fedcore_studies.federation.hub.jobs import HubJob
    from fedcore_studies.federation.hub.scheduler import HubRunner

_SHOWN_JOBS = 50
_LOOPBACK = {"127.0.0.1", "::1", "::ffff:127.0.0.1"}
"""Not all of 127.0.0.0/8: the proxies of a service mesh forward remote requests from 127.0.0.6."""
_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; style-src 'unsafe-inline'; img-src data:; base-uri 'none'; "
        "frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


class HubPage:
    """Serves the organizer's browser."""

    def __init__(self, runner: HubRunner) -> None:
        self._runner = runner
        environment = Environment(
            loader=PackageLoader("fedcore_studies.federation.hub"),
            autoescape=True,
            undefined=StrictUndefined,
            trim_blocks=True,
        )
        self._template = environment.get_template("page.html.j2")

    def routes(self) -> list[web.RouteDef]:
        """Return the routes, which `only_local` has to guard."""
        root = urlsplit(self._runner.page).path
        return [
            web.get(root, self._overview),
            web.get(root + "jobs/{job}/", self._report),
        ]

    async def _overview(self, _request: web.Request) -> web.Response:
        jobs = sorted(
            self._runner.jobs.values(),
            key=lambda job: (
                job.status.phase != "Running",
                job.status.has_ended,
                -job.request.submitted,
            ),
        )
        text = await asyncio.to_thread(
            self._render, [job.folder for job in jobs], self._runner.state
        )
        return web.Response(
            text=text, content_type="text/html", headers=_HEADERS | {"Refresh": "5"}
        )

    def _render(self, jobs: list[HubJob], server: ServerState) -> str:
        federation = self._runner.federation
        shown = []
        for job in jobs[:_SHOWN_JOBS]:
            with suppress(ValueError):  # the runner logs it
                shown.append((read_overview(job, federation, server), (job.path / REPORT).exists()))
        studies = []
        for study in list_studies(self._runner.directory):
            with suppress(ValueError):  # likewise
                studies.append(read_study_overview(study, federation, server))
        return self._template.render(
            studies=[study for study in studies if time.time() < study.terms.ends_at],
            federation=federation,
            connected=server.connected,
            jobs=shown,
            more=len(jobs) - len(shown),
        )

    async def _report(self, request: web.Request) -> web.StreamResponse:
        job = self._runner.jobs.get(request.match_info["job"])
        if job is None or not job.status.has_ended:
            raise web.HTTPNotFound
        if job.drawing is not None:
            await asyncio.wait([asyncio.wrap_future(job.drawing)])
        return web.FileResponse(job.folder.path / REPORT, headers=_HEADERS)


@web.middleware
async def only_local(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Refuse requests from other machines."""
    if not _is_local(request):
        raise web.HTTPForbidden(
            text=(
                "Open this page on the hub's machine, or through an SSH tunnel, at the address "
                "that the hub has printed.\n"
            )
        )
    connection_of(request).authenticate("organizer")
    return await handler(request)


def _is_local(request: web.Request) -> bool:
    """Return whether a request comes from this machine and from a local page.

    A website could point its own domain at this machine, and read the page through a visitor's
    browser (DNS rebinding). Checking the ``Host`` header prevents that.
    """
    try:
        name = urlsplit(f"//{request.headers.get('host', '')}").hostname or ""
    except ValueError:
        return False
    return is_loopback(name) and connection_of(request).address in _LOOPBACK
