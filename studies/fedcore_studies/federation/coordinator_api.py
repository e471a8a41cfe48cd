"""Answer a site at a job's coordinator: its reports, the project, the results and the model.

See `fedcore_studies.federation.offers`.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any

from fedcore._util.process.log import log_event
from fedcore._util.text import one_line
from fedcore.engine import inputs_and_effects as msg
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.events import (
    ModelDelivered,
    ResultsDelivered,
    ResultsPromised,
    SiteReady,
)
from fedcore.protocol.messages import FaultCode
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import worker_name
from fedcore.runs.event_reader import find_undelivered, find_without_results
from fedcore_studies.federation.final_model import FinalModel
from fedcore_studies.federation.offers import IN_QUEUE
from fedcore_studies.federation.site_endpoint import SiteCaller, SiteEndpoint

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.coordinator.runtime import Runtime
    from fedcore.spec import Site
    from fedcore_studies.federation.offers import SiteReport

_REASONS = {
    "waiting": "it is waiting for approval",
    "declined": "it has declined the job",
    "paused": "it has paused the job",
}
_WITHDRAWN = {"declined", "paused"}
_SETTLED = {"done", "declined", "refused"}
_AWAY_SECONDS = 15.0
"""Three missed polls."""


class SiteApi(SiteEndpoint):
    """Serves the sites of one job.

    Parameters
    ----------
    runtime : Runtime
        Runs the engine.
    run_dir : Path
        Where its results are.
    project : Path, optional
        The archive of ``spec.project``.
    promises_results : bool
        Whether sites that poll are owed the results. False if a hub serves them instead.
    """

    def __init__(
        self,
        runtime: Runtime,
        run_dir: Path,
        project: Path | None = None,
        *,
        promises_results: bool = True,
    ) -> None:
        self._runtime = runtime
        self._run_dir = run_dir
        self._project = project
        self._promises_results = promises_results
        self._reports: dict[str, SiteReport] = {}
        self._heard: dict[str, float] = {}
        self._fetched: set[str] = set()
        self._polled = asyncio.Event()
        self._packing = asyncio.Lock()
        self._results = b""
        self.contested: Counter[str] = Counter()
        """For each site, the number of registrations with its key that were refused because another
        process holds the slot."""
        self.has_delivered = False
        """Whether a site has confirmed the results or the final model to this process."""

    def keys_of(self, site: str) -> list[str]:
        """Return a site's key, if the job names it and has not suspended it."""
        return [
            member.public_key
            for member in self._admitted
            if member.name == site and member.public_key
        ]

    def report(self, caller: SiteCaller, report: SiteReport) -> int:
        """Record a site's report, and return its count in `contested`."""
        site = self._site_of(caller)
        self._take_report(site, report)
        return self.contested[site.name]

    def project(self, caller: SiteCaller) -> bytes:  # noqa: ARG002 - all its sites get the same
        """Return the archive of the job's code, if it is offered to the sites."""
        project = self._runtime.engine.spec.project
        if self._project is None or project is None or not project.for_sites:
            raise RpcFaultError(FaultCode.BAD_REQUEST, "this job offers no code to its sites")
        return self._project.read_bytes()

    async def results(self, caller: SiteCaller) -> bytes:
        """Return the results to a site that has taken part."""
        from fedcore_studies.federation.site_results import pack_results  # slow to import

        site = self._site_of(caller)
        if not await self._runtime.confirm_end():
            raise RpcFaultError(FaultCode.BUSY, "the job has not ended")
        has_registered = not site.slots.isdisjoint(self._runtime.engine.members.attempts)
        if site.name not in self._owed_results and not has_registered:
            raise RpcFaultError(FaultCode.UNAUTHORIZED, "this site has not taken part in the job")
        async with self._packing:
            if not self._results:
                self._results = await asyncio.to_thread(pack_results, self._run_dir)
        self._fetched.add(site.name)
        return self._results

    async def model(self, caller: SiteCaller, index: int, part: int) -> dict[str, Any]:
        """Return a signed part of the final model to a site that was away at the end."""
        site = self._site_of(caller)
        if not await self._runtime.confirm_end():
            raise RpcFaultError(FaultCode.BUSY, "the job has not ended")
        if not self._is_owed_model(site.name):
            raise RpcFaultError(FaultCode.UNAUTHORIZED, "this site is not owed the final model")
        try:
            return self._final_model.sign_part(
                caller.challenger,
                caller.token,
                self._runtime.engine.spec,
                site,
                index=index,
                part=part,
            )
        except ValueError as error:
            raise OSError(str(error)) from None

    async def wait_for_sites(self, seconds: float, *, include_away: bool = False) -> None:
        """After the end, wait until the sites have confirmed the results.

        Those that were away count only with ``include_away``.
        """
        if seconds <= 0 or not self._admitted:
            return
        away = set() if include_away else self._find_away()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while self._find_unconfirmed() - away:
                    self._polled.clear()
                    await self._polled.wait()

    def _find_unconfirmed(self) -> set[str]:
        """Return the admitted sites that have yet to confirm the results or the final model."""
        admitted = {site.name for site in self._admitted}
        return admitted & (self._owed_results | self._undelivered)

    def _find_away(self) -> set[str]:
        if self._runtime.engine.phase is Phase.SUCCEEDED:
            return set(self._undelivered)
        since = self._runtime.now() - _AWAY_SECONDS
        return {name for name in self._owed_results if self._heard.get(name, since) <= since}

    def recheck(self) -> None:
        """Make `wait_for_sites` notice a change of the job's sites."""
        self._polled.set()

    @property
    def _admitted(self) -> list[Site]:
        return [site for site in self._runtime.engine.spec.workers.sites if not site.suspended]

    @cached_property
    def _owed_results(self) -> set[str]:
        """The sites that have yet to confirm the results. Read it only after the end."""
        return find_without_results(self._run_dir)

    @cached_property
    def _undelivered(self) -> set[str]:
        """The sites that have yet to confirm the final model. Read it only after the end."""
        return find_undelivered(self._run_dir)

    @cached_property
    def _final_model(self) -> FinalModel:
        return FinalModel(self._run_dir)

    def _is_owed_model(self, site: str) -> bool:
        return self._runtime.engine.phase is Phase.SUCCEEDED and site in self._undelivered

    def _site_of(self, caller: SiteCaller) -> Site:
        return next(site for site in self._admitted if site.name == caller.name)

    def _entry(self, by_job: dict[str, Any]) -> str:
        """Return this job's entry in a field of a report."""
        return one_line(by_job.get(self._runtime.uid, ""))

    def _state(self, site: str) -> str:
        return self._entry(self._reports[site].states) if site in self._reports else ""

    def _is_served(self, site: str) -> bool:
        if self._runtime.engine.phase is Phase.FAILED and site in self._fetched:
            # The site expects a model until its hub reports the failure, and a gateway does that
            # only after our exit.
            return True
        return self._state(site) in _SETTLED and not self._is_owed_model(site)

    def _take_report(self, site: Site, report: SiteReport) -> None:
        """Record a site's report: as its standing during the job, and as a receipt afterwards."""
        runtime = self._runtime
        before = self._reports.get(site.name)
        self._reports[site.name] = report
        self._heard[site.name] = runtime.now()
        state = self._state(site.name)
        workers = [worker_name(index) for index in sorted(site.slots)]
        if runtime.engine.phase not in {Phase.SUCCEEDED, Phase.FAILED}:
            # A site's first report entitles it to the results.
            if before is None and self._promises_results:
                runtime.carry_out([ResultsPromised(site=site.name, workers=workers)])
            if report != before:
                self._record_statement(site.name, report)
            return

        # By reporting `done`, a site confirms that it has received what it was owed.
        if state == "done" and self._is_owed_model(site.name):
            self._undelivered.discard(site.name)
            self._record_delivery(ModelDelivered(site=site.name, workers=workers))
        if site.name in self._owed_results and self._is_served(site.name):
            self._owed_results.discard(site.name)
            self._record_delivery(ResultsDelivered(site=site.name))

    def _record_statement(self, site: str, report: SiteReport) -> None:
        """Tell the engine whether a site takes part, or why not."""
        state = self._state(site)
        reason = self._entry(report.refused) or _REASONS.get(state, "")
        log_event("site", name=site, version=report.version, refuses=reason or None)
        # A hub keeps the notes itself, because all users of its machine can read our progress.
        note = self._entry(report.notes) if self._promises_results else ""
        self._runtime.handle(
            msg.ReportSite(
                site, reason, note, has_withdrawn=state in _WITHDRAWN, is_queued=reason == IN_QUEUE
            )
        )
        if state == "ready":
            ready = SiteReady(
                site=site, fedcore=one_line(report.version), data=self._entry(report.data)
            )
            self._runtime.carry_out([ready])

    def _record_delivery(self, event: ModelDelivered | ResultsDelivered) -> None:
        self.has_delivered = True
        self._runtime.carry_out([event])
        self._polled.set()
