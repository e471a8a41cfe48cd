"""Serve a job: listen on the two ports, run the job until it ends, and wait for the last calls."""

from __future__ import annotations

import asyncio
import errno
import os
import signal
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from aiohttp import web

from fedcore._util.process.addresses import host_port
from fedcore._util.process.log import log_event
from fedcore.aggregation.tensors.kernels import kernels
from fedcore.coordinator.api import Api
from fedcore.coordinator.errors import StartupError, UnwritableError
from fedcore.coordinator.failure_logs import FailureLogKeeper
from fedcore.coordinator.input_files import read_token_key, read_trackers
from fedcore.coordinator.job_file import JobFile, JobInput, changes
from fedcore.coordinator.late_delivery import announce_wait, has_only_to_deliver
from fedcore.coordinator.metrics.exposition import MetricsPage
from fedcore.coordinator.repeated_errors import RepeatedErrors
from fedcore.coordinator.result import report_interruption
from fedcore.coordinator.server.limits import Limits
from fedcore.coordinator.server.transfers import TransferEndpoint
from fedcore.coordinator.server.xmlrpc import RpcEndpoint
from fedcore.coordinator.sites_on_demand import SitesOnDemand
from fedcore.coordinator.start_or_resume import RunOpener, make_storage
from fedcore.coordinator.status_endpoint import StatusEndpoint
from fedcore.http_server.server import HttpServer
from fedcore.protocol.auth.keys import Challenger
from fedcore.protocol.events import ErrorRepeated, Listening
from fedcore.runs.locks import name_process
from fedcore.runs.trackers import END_SECONDS, INTERRUPTED_SECONDS

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterator

    from fedcore.coordinator.config import CoordinatorOptions
    from fedcore.coordinator.runtime import Runtime
    from fedcore.coordinator.server.tls import ServerCertificate
    from fedcore.coordinator.site_service_interface import MakeSiteService
    from fedcore.coordinator.start_or_resume import OpenedRun
    from fedcore.coordinator.storage.checkpoints import StoredVersion
    from fedcore.coordinator.storage.run_storage import RunStorage
    from fedcore.runs.trackers import Trackers


_CHECK_SECONDS = 1.0
"""How often to check the job file and the certificate for changes."""


class Coordinator:
    """One job's coordinator.

    Parameters
    ----------
    options : CoordinatorOptions
    make_sites : MakeSiteService
        Creates the service that answers the calls of sites.
    certificate : ServerCertificate, optional
        Without it, workers are served in plain text.

    Attributes
    ----------
    trackers : Trackers
        The experiment trackers that the run reports to.
    ports : dict
        The ports that were bound, by the name of their option.
    """

    def __init__(
        self,
        options: CoordinatorOptions,
        make_sites: MakeSiteService,
        certificate: ServerCertificate | None = None,
    ) -> None:
        """Read the job file, the token key and the trackers that the options name."""
        self._options = options
        self._make_sites = make_sites
        self._certificate = certificate
        self._job_file = JobFile(options.job)
        self._token_key = read_token_key(options.token_key)
        self.trackers = read_trackers(options.tracker)
        self.ports: dict[str, int] = {}
        self._errors = RepeatedErrors(self._report_error)
        # These are set, in this order, as `run` gets further.
        self._storage: RunStorage
        self._stopped: asyncio.Future[None]
        self._runtime: Runtime
        self._sites: SitesOnDemand
        self._server: HttpServer

    async def run(self) -> int | None:
        """Serve the job, and return its exit code; None if it was interrupted before its end."""
        job_input = self._job_file.current
        url = job_input.job.spec.coordinator.checkpoint.url
        # A job with a UID has a supervisor, which asks for the progress even while the bucket
        # cannot be reached. `wait_for_bucket` answers it in the meantime.
        if job_input.uid and url is not None:
            from fedcore.coordinator.storage.bucket_wait import wait_for_bucket  # needs an extra

            await wait_for_bucket(url, self._options, job_input)
        self._storage = make_storage(self._options, job_input)
        try:
            self._storage.open()
            return await self._run_from_storage()
        finally:
            self._storage.close()

    async def _run_from_storage(self) -> int | None:
        """Deliver the run's results, repeat its end, or train, depending on how far it is."""
        opener = RunOpener(self._options, self._job_file.current, self._storage)
        if has_only_to_deliver(self._job_file.current.job, self._options):
            self.trackers = read_trackers(())  # the job's trackers have heard of the end already
            await self._open_and_serve(opener.open_for_delivery)
            return 0
        exit_code = opener.repeat_end_if_over()
        if exit_code is not None:
            self._storage.commit_end()
            await self._storage.wait_for_results()
            return exit_code
        if self._job_file.current.job.spec.task.copies_start_model:
            has_model = await self._fetch_start_model(opener)
            if not has_model:
                return None
        return await self._open_and_serve(opener.open)

    async def _fetch_start_model(self, opener: RunOpener) -> bool:
        """Copy the model that the run starts from. Return False if a signal arrives first."""
        from fedcore.coordinator.start_model.fetch import fetch_start_model  # few jobs need it

        tls = None if self._certificate is None else self._certificate.context
        stopped = self._watch_signals()
        fetching = asyncio.create_task(
            fetch_start_model(self._options, self._job_file.current, tls)
        )
        await asyncio.wait((fetching, stopped), return_when=asyncio.FIRST_COMPLETED)
        if stopped.done():
            fetching.cancel()
            return False
        with self._writing_run_directory():
            opener.copied = fetching.result()
        return True

    async def _open_and_serve(self, open_run: Callable[[Trackers], OpenedRun]) -> int | None:
        """Open the run and serve it. Return the exit code, or None if the job has not ended."""
        self._stopped = self._watch_signals()
        with self._writing_run_directory():
            name_process(self._options.run_dir)  # writes the PID into the lock file
            opened = open_run(self.trackers)
        self._runtime = opened.runtime
        try:
            has_ended = await self._serve(opened)
            if has_ended:
                return self._runtime.done.result()
            if self._stopped.done():
                log_event(
                    "terminated",
                    version=self._runtime.engine.version,
                    message="the run can be resumed from the last closed round",
                )
                termination_file = self._options.termination_file
                if termination_file is not None and self._runtime.engine.end is None:
                    report_interruption(termination_file, self._runtime.summary())
            return None
        finally:
            # Stop any retries of the storage first, because the runtime waits for its last write.
            self._storage.interrupt()
            self._runtime.stop()

    @contextmanager
    def _writing_run_directory(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise UnwritableError(f"{self._options.run_dir} cannot be written: {error}") from error

    async def _serve(self, opened: OpenedRun) -> bool:
        """Listen while the job runs, and return whether it has ended."""
        status = StatusEndpoint(self._runtime)
        server = self._make_worker_server()
        self._server = server
        monitor = self._make_monitoring_server(status)
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(self._errors.handle_loop_error)
        try:
            await _start_listening(server, "--port")
            await _start_listening(monitor, "--metrics-port")
            self.ports = {"port": server.port, "metrics_port": monitor.port}
            with self._writing_run_directory():
                self._announce(opened.resumed, server, monitor)

            self._runtime.start(opened.resumed, opened.initial)
            # The engine was built from the job alone. Pass it the supervisor's instructions as
            # changes from a job file that has none.
            job_input = self._job_file.current
            self._apply_changes(JobInput(job_input.job), job_input)
            watcher = asyncio.create_task(self._watch_files(server))
            liveness_ticker = asyncio.create_task(status.tick())

            has_ended = await self._wait_for_end()
            tracker_seconds = END_SECONDS if has_ended else INTERRUPTED_SECONDS
            await asyncio.to_thread(self.trackers.close, tracker_seconds)
            if has_ended:
                await self._serve_outcome()
            watcher.cancel()
            liveness_ticker.cancel()
        finally:
            await server.close()
            await monitor.close()
            loop.set_exception_handler(None)
        return has_ended

    def _report_error(self, event: ErrorRepeated) -> None:
        # The end of a job must remain its last event.
        if self._runtime.engine.end is None:
            self._runtime.carry_out([event])

    # -- listening ---------------------------------------------------------------------------------

    def _make_worker_server(self) -> HttpServer:
        """Return the server for the calls and transfers of workers, and for those of sites."""
        options = self._options
        create_sites = partial(
            self._make_sites,
            self._runtime,
            options.run_dir,
            options.project_archive,
            promises_results=options.results_seconds > 0,
        )
        self._sites = SitesOnDemand(self._runtime, create_sites)
        logs = FailureLogKeeper(self._runtime.engine, options.run_dir, self._storage)
        api = Api(self._runtime, self._token_key, self._sites, self._job_file.current.code, logs)
        limits = Limits()
        routes = RpcEndpoint(api, limits).routes() + TransferEndpoint(api, limits).routes()
        if self._token_key:
            routes += self._sites.routes(Challenger(self._token_key))
        tls = None if self._certificate is None else self._certificate.context
        return HttpServer(
            options.host,
            options.port,
            routes,
            limits=limits,
            tls=tls,
            on_refusal=api.refused,
            on_failure=self._errors.count,
        )

    def _make_monitoring_server(self, status: StatusEndpoint) -> HttpServer:
        metrics = MetricsPage(
            self._runtime,
            self._job_file.current.job.name,
            tls=self._certificate is not None,
            trackers=self.trackers,
        )
        routes = [web.get("/metrics", metrics.page)]
        routes += status.routes()
        return HttpServer(
            self._options.metrics_host,
            self._options.metrics_port,
            routes,
            on_failure=self._errors.count,
        )

    def _announce(
        self, resumed: StoredVersion | None, server: HttpServer, monitor: HttpServer
    ) -> None:
        summation = "numpy" if kernels is None else "compiled"
        log_event("sums", float32=summation)
        version = None if resumed is None else resumed.version
        listening = Listening(url=server.url, metrics=monitor.url, version=version)
        self._runtime.event_log.append(listening)

    # -- while the job runs ------------------------------------------------------------------------

    def _watch_signals(self) -> asyncio.Future[None]:
        """Return a future that resolves at SIGTERM or SIGINT, or when the parent process ends."""
        loop = asyncio.get_running_loop()
        stopped: asyncio.Future[None] = loop.create_future()

        def stop() -> None:
            if not stopped.done():
                stopped.set_result(None)

        def read_lifeline(descriptor: int) -> None:
            is_closed = not os.read(descriptor, 64)
            if is_closed:
                loop.remove_reader(descriptor)
                stop()

        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, stop)
        # The lifeline is a pipe from the parent process, which closes when the parent ends.
        lifeline = self._options.lifeline_fd
        if lifeline is not None:
            loop.add_reader(lifeline, read_lifeline, lifeline)
        return stopped

    async def _watch_files(self, server: HttpServer) -> None:
        while True:
            await asyncio.sleep(_CHECK_SECONDS)
            if self._certificate is not None and self._certificate.renewed():
                server.tls = self._certificate.context
            self._check_job_file()

    def _check_job_file(self) -> None:
        before = self._job_file.current
        if self._job_file.reload():
            self._apply_changes(before, self._job_file.current)

    def _apply_changes(self, before: JobInput, after: JobInput) -> None:
        self._runtime.generation = after.generation
        for change in changes(before, after):
            self._runtime.handle(change)
        self._sites.recheck()
        revoked = _admitted_keys(before) - _admitted_keys(after)
        self._server.revoke(lambda client: client in revoked)

    async def _wait_for_end(self) -> bool:
        """Return True when the job has ended and its results are stored.

        Return False if a signal arrives before that, or if the run can no longer be stored.
        """

        async def end_and_store() -> None:
            await asyncio.shield(self._runtime.done)
            await self._storage.wait_for_results()

        storage_failed = asyncio.create_task(self._storage.watch())
        ended = asyncio.create_task(end_and_store())
        outcomes = (ended, self._stopped, storage_failed)
        await asyncio.wait(outcomes, return_when=asyncio.FIRST_COMPLETED)
        has_ended = ended.done()
        ended.cancel()
        storage_failed.cancel()
        return has_ended

    # -- after the end -----------------------------------------------------------------------------

    async def _serve_outcome(self) -> None:
        """Keep serving until sites and Prometheus have the outcome, or until a signal."""
        await self._wait_for_sites(self._options.results_seconds)
        await self._wait_for_last_scrape()
        if self._stopped.done():
            return
        if has_only_to_deliver(self._job_file.current.job, self._options):
            announce_wait(self._options)
            await self._wait_for_sites(self._options.delivery_seconds, include_away=True)

    async def _wait_for_sites(self, seconds: float, *, include_away: bool = False) -> None:
        """Wait for the sites to fetch the results, and then update the final files.

        These files list the sites that have not, so a crash in between loses nothing.
        """
        await self._until_stopped(self._sites.wait_for_sites(seconds, include_away=include_away))
        end = self._runtime.engine.end
        if self._sites.has_delivered and end is not None:
            self._runtime.write_result(end)
            await self._storage.wait_for_results()

    async def _wait_for_last_scrape(self) -> None:
        """Wait until the final values have been scraped, at most for ``metrics.lingerSeconds``."""
        seconds = self._runtime.linger_seconds
        if not seconds or self._stopped.done():
            return
        log_event("lingering", seconds=seconds)
        await self._until_stopped(self._runtime.scrapes.wait(seconds))

    async def _until_stopped(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine, and cancel it if a signal arrives."""
        task = asyncio.create_task(work)
        await asyncio.wait((task, self._stopped), return_when=asyncio.FIRST_COMPLETED)
        task.cancel()


async def _start_listening(server: HttpServer, flag: str) -> None:
    """Start a server, or raise a `StartupError` that names the option of its port."""
    try:
        await server.start()
    except OSError as error:
        problem = error.strerror
        if error.errno == errno.EADDRINUSE:
            problem = "in use; choose another one, or 0 for any free port"
        raise StartupError(f"{flag}: {host_port(server.host, server.port)} is {problem}") from None


def _admitted_keys(job_input: JobInput) -> set[str | None]:
    return {site.public_key for site in job_input.job.spec.workers.sites if not site.suspended}
