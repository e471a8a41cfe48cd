"""The coordinator's process: builds its parts from the options, serves until the end, and returns
the exit code.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
import secrets
import signal
import sys
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from aiohttp import web

from fedcore._util.files.fingerprint import fingerprint, hash_file
from fedcore._util.files.sync import write_atomically
from fedcore._util.process.addresses import host_port
from fedcore._util.process.log import log_event, log_failure
from fedcore._util.process.options import is_loopback
from fedcore.aggregation.tensors.kernels import kernels
from fedcore.coordinator.aggregator import Aggregator
from fedcore.coordinator.api import Api
from fedcore.coordinator.assembly import build_engine
from fedcore.coordinator.errors import StartupError, UnwritableError
from fedcore.coordinator.job_file import JobInput, changes, read_job_input
from fedcore.coordinator.metrics.counters import Counters
from fedcore.coordinator.metrics.exposition import MetricsPage
from fedcore.coordinator.metrics.last_scrape import ScrapeTracker
from fedcore.coordinator.result import ResultWriter, repeat_end
from fedcore.coordinator.runtime import Runtime
from fedcore.coordinator.server.limits import Limits
from fedcore.coordinator.server.transfers import TransferEndpoint
from fedcore.coordinator.server.viewers import Viewers
from fedcore.coordinator.server.xmlrpc import RpcEndpoint
from fedcore.coordinator.startup import (
    open_curator,
    open_initial,
    read_certificate,
    read_token_key,
    read_trackers,
)
from fedcore.coordinator.storage.recovery import append_missing_events, recover
from fedcore.coordinator.storage.run_storage import RunStorage
from fedcore.coordinator.storage.spool import Spool
from fedcore.coordinator.strategy import StrategyAggregator, StrategyProcess
from fedcore.engine.checkpoint import EngineState
from fedcore.engine.messages import JobEnd
from fedcore.federation.coordinator_api import SiteApi
from fedcore.http_server.limits import raise_file_limit
from fedcore.http_server.server import HttpServer
from fedcore.protocol.auth.tokens import make_viewer_token, new_key, read_or_create_key
from fedcore.protocol.events import (
    CodeChanged,
    CoordinatorResumed,
    Listening,
    RolledBack,
    RunStarted,
    SpecChanged,
)
from fedcore.protocol.progress import BUCKET_UNAVAILABLE
from fedcore.protocol.reasons import PREFIX_IN_USE, EndReason
from fedcore.protocol.run_files import EVENTS, JOB, LEDGER, RESULTS, SPOOL, STATE
from fedcore.runs.directory import (
    RunCompleteError,
    RunDirectoryLockedError,
    RunMismatchError,
    check_same_job,
    check_same_run,
    count_continuations,
    find_undelivered,
    find_without_results,
    lock_run_dir,
    name_process,
    read_end,
    read_events,
    reopen_run,
)
from fedcore.runs.event_log import EventLog
from fedcore.runs.object_storage.errors import (
    BucketError,
    BucketUnavailableError,
    PrefixInUseError,
    SupersededError,
)
from fedcore.runs.state import RunState
from fedcore.runs.trackers import END_SECONDS, INTERRUPTED_SECONDS, RunInfo
from fedcore.spec.loading import InvalidJobError, dump_job

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from fedcore.coordinator.config import CoordinatorOptions
    from fedcore.coordinator.server.application import WebView
    from fedcore.coordinator.server.tls import ServerCertificate
    from fedcore.coordinator.storage.checkpoints import CheckpointStore, StoredVersion
    from fedcore.coordinator.storage.spool import Upload
    from fedcore.engine.engine import Engine
    from fedcore.protocol.events import Event

    MakeView = Callable[[Engine, str, Path, str], WebView]
    """Creates the live page from the engine, the job's name, the run directory, and the namespace
    ("" outside a cluster)."""


EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_TERMINATED = 143
_DELIVERY_SECONDS = 30 * 86_400.0
_CHECK_SECONDS = 1.0
"""How often to check the job file and the certificate for changes."""


def run(options: CoordinatorOptions, make_view: MakeView | None = None) -> int:
    """Coordinate one job until its end, and return the exit code.

    ``make_view`` returns the view for browsers, if one is wanted.
    """
    raise_file_limit()
    try:
        certificate = read_certificate(options.tls_cert, options.tls_key)
    except StartupError as error:
        return _refuse(options, str(error))
    try:
        options.run_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = lock_run_dir(options.run_dir)
    except RunDirectoryLockedError as error:
        return _refuse(
            options, f"{error} (RunDirectoryLocked); choose another --run-dir", "RunDirectoryLocked"
        )
    except OSError as error:
        return _refuse(
            options, f"{options.run_dir}: cannot be used as a run directory: {error.strerror}"
        )
    try:
        coordinator = Coordinator(options, certificate, make_view)
        return coordinator.exit(asyncio.run(coordinator.run()))
    except InvalidJobError as error:
        return _refuse(options, "\n".join(str(problem) for problem in error.problems))
    except StartupError as error:
        return _refuse(options, str(error))
    except UnwritableError as error:
        return _refuse(options, str(error), str(EndReason.CHECKPOINT_FAILED), EXIT_FAILED)
    except BucketUnavailableError as error:
        return _refuse(options, str(error), BUCKET_UNAVAILABLE, EXIT_FAILED)
    except PrefixInUseError as error:
        return _refuse(options, str(error), PREFIX_IN_USE)
    except SupersededError as error:
        # Another coordinator has taken over the run. Do not ask for a restart, which would take it
        # back.
        return _refuse(options, str(error), "Superseded")
    except BucketError as error:
        return _refuse(options, str(error))
    finally:
        os.close(lock)


def _refuse(
    options: CoordinatorOptions,
    message: str,
    reason: str = "InvalidJob",
    exit_code: int = EXIT_USAGE,
) -> int:
    print(f"error: {message}", file=sys.stderr)
    if options.termination_file is not None:
        with suppress(OSError):
            options.termination_file.write_text(
                json.dumps(
                    {"schema": 1, "final": False, "reason": reason, "message": message[:512]}
                )
            )
    return exit_code


class Coordinator:
    """One job's coordinator."""

    def __init__(
        self,
        options: CoordinatorOptions,
        certificate: ServerCertificate | None = None,
        make_view: MakeView | None = None,
    ) -> None:
        self._options = options
        self._make_view = make_view
        self._view: WebView | None = None
        self._certificate = certificate
        self._seen = fingerprint(options.job)
        self._input = read_job_input(options.job)
        self._token_key = read_token_key(options.token_key)
        self._viewer_token = make_viewer_token(self._token_key or new_key())
        self._trackers = read_trackers(options.tracker)
        self._runtime: Runtime | None = None
        self._sites: SiteApi | None = None
        self.storage = RunStorage(options.run_dir, options.termination_file)
        self._ticked = time.monotonic()
        self.ports: dict[str, int] = {}
        """The ports that were bound, by the name of their option."""

    async def run(self) -> int:
        """Serve the job until it ends or a signal arrives, and return the exit code."""
        if self._input.uid and (url := self._input.job.spec.coordinator.checkpoint.url) is not None:
            from fedcore.coordinator.storage.bucket_wait import wait_for_bucket  # needs an extra

            await wait_for_bucket(url, self._options, self._input)
        try:
            self.open_storage()
            return await self._run()
        finally:
            self.storage.close()

    def open_storage(self) -> None:
        """If the job keeps its run in a bucket, take it over and restore the run directory.

        Needs a running event loop.
        """
        if (url := self._input.job.spec.coordinator.checkpoint.url) is not None:
            from fedcore.coordinator.storage.bucket_storage import BucketStorage  # needs an extra

            self.storage = BucketStorage(url, self._options, self._input)
        self.storage.open()

    @property
    def _continuations(self) -> int:
        return self.storage.earlier_continuations + self._input.continuations

    async def _run(self) -> int:
        if self._has_only_to_deliver():
            await self._build_and_serve(self._build_ended)
            return 0
        if (exit_code := self._check_run_directory()) is not None:
            self.storage.commit_end()
            await self.storage.wait_for_results()
            return exit_code
        return await self._build_and_serve(self.build)

    @property
    def _delivery_seconds(self) -> float:
        given = self._options.delivery_seconds
        return (
            given
            if given is not None
            else _DELIVERY_SECONDS
            if self._options.termination_file is None
            else 0.0
        )

    def _has_only_to_deliver(self) -> bool:
        """Return whether the run is complete, and all that remains is to deliver the final model or
        the results to sites that lack them.
        """
        job, run_dir = self._input.job, self._options.run_dir
        admitted = {site.name for site in job.spec.workers.sites if not site.suspended}
        if not (
            self._delivery_seconds
            and admitted
            and admitted & (find_undelivered(run_dir) | find_without_results(run_dir))
        ):
            return False
        try:
            check_same_run(job, run_dir)
        except RunMismatchError as error:
            return isinstance(error, RunCompleteError)
        return False

    async def _build_and_serve(
        self, build: Callable[[], tuple[Runtime, StoredVersion | None, Upload | None]]
    ) -> int:
        """Build the runtime and serve the job. Return the exit code."""
        options = self._options
        stopped = self._watch_signals()
        try:
            name_process(options.run_dir)
            runtime, resumed, initial = build()
        except OSError as error:
            raise UnwritableError(f"{options.run_dir} cannot be written: {error}") from error
        self._runtime = runtime
        try:
            return await self._serve(runtime, resumed, initial, stopped)
        finally:
            self.storage.interrupt()
            runtime.stop()

    def _check_run_directory(self) -> int | None:
        """Return None if the job can run in its directory, or else an exit code.

        If the run has already ended, and the supervisor has not asked to continue it, report the
        same end again. So does a run that cannot continue, unless the job has other code, which
        would take the credit for its result.
        """
        job, run_dir, termination_file = (
            self._input.job,
            self._options.run_dir,
            self.storage.termination_file,
        )
        try:
            if termination_file is None or (end := read_end(run_dir)) is None:
                check_same_run(job, run_dir)
                return None
            check_same_job(job, run_dir)
        except RunMismatchError as error:
            raise StartupError(str(error)) from None
        if self._continuations <= count_continuations(run_dir):
            return repeat_end(end, run_dir, termination_file)
        try:
            check_same_run(job, run_dir)
        except RunMismatchError as error:
            if self._input.code != RunState.of(read_events(run_dir / EVENTS)).code:
                raise StartupError(
                    f"the job's code would not run, because {self.storage.describe(error)}"
                ) from None
            return repeat_end(
                end, run_dir, termination_file, f"cannot continue: {self.storage.describe(error)}"
            )
        return None

    def exit(self, exit_code: int) -> int:
        """Return the exit code.

        If a tracker hangs, end the process at once; everything else is on disk.
        """
        if self._trackers.stuck:
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(exit_code)
        return exit_code

    async def _serve(
        self,
        runtime: Runtime,
        resumed: StoredVersion | None,
        initial: Upload | None,
        stopped: asyncio.Future[None],
    ) -> int:
        server, metrics = await self._listen(runtime)
        self.ports = {"port": server.port, "metrics_port": metrics.port}
        try:
            try:
                self._announce(runtime, resumed, server, metrics)
            except OSError as error:
                raise UnwritableError(
                    f"{self._options.run_dir} cannot be written: {error}"
                ) from error
            runtime.start(resumed, initial)
            self._apply_changes(JobInput(self._input.job), self._input)
            watcher = asyncio.create_task(self._watch_files(server))
            ticker = asyncio.create_task(self._tick())
            keeper, end = (
                asyncio.create_task(self.storage.watch()),
                asyncio.create_task(self._wait_for_end(runtime)),
            )
            ends: set[asyncio.Future[Any]] = {end, stopped, keeper}
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            has_ended = end.done()
            end.cancel()
            keeper.cancel()
            await asyncio.to_thread(
                self._trackers.close, END_SECONDS if has_ended else INTERRUPTED_SECONDS
            )
            if has_ended:
                if self._view is not None:
                    await self._view.part()
                await self._wait_for_sites(runtime, stopped, self._options.results_seconds)
                await self._wait_for_last_scrape(runtime, stopped)
                if not stopped.done() and self._has_only_to_deliver():
                    self._announce_wait()
                    await self._wait_for_sites(
                        runtime, stopped, self._delivery_seconds, include_away=True
                    )
            watcher.cancel()
            ticker.cancel()
        finally:
            await server.close()
            await metrics.close()
        if has_ended:
            return runtime.done.result()
        if stopped.done():
            log_event(
                "terminated",
                version=runtime.engine.version,
                message="the run can be resumed from the last closed round",
            )
        return EXIT_TERMINATED

    async def _wait_for_end(self, runtime: Runtime) -> None:
        await asyncio.shield(runtime.done)
        await self.storage.wait_for_results()

    def _announce_wait(self) -> None:
        run_dir = self._options.run_dir
        awaited = sorted(find_undelivered(run_dir) | find_without_results(run_dir))
        hint = (
            "they get the final model and the results when they return; you can stop this "
            "process, and start it again later"
        )
        log_event(
            "waiting_for_sites",
            sites=", ".join(awaited),
            seconds=self._delivery_seconds,
            message=hint,
        )

    async def _wait_for_sites(
        self,
        runtime: Runtime,
        stopped: asyncio.Future[None],
        seconds: float,
        *,
        include_away: bool = False,
    ) -> None:
        """Wait for the sites to fetch the results.

        The final files list those that have not, so a crash in between loses nothing.
        """
        assert self._sites is not None
        waiting = asyncio.create_task(
            self._sites.wait_for_sites(seconds, include_away=include_away)
        )
        await asyncio.wait((waiting, stopped), return_when=asyncio.FIRST_COMPLETED)
        waiting.cancel()
        if self._sites.has_delivered and runtime.engine.end is not None:
            runtime.write_result(runtime.engine.end)
            await self.storage.wait_for_results()

    async def _wait_for_last_scrape(self, runtime: Runtime, stopped: asyncio.Future[None]) -> None:
        """Wait until the final values have been scraped, until a signal arrives, or for
        ``metrics.lingerSeconds``.
        """
        seconds = runtime.linger_seconds
        if not seconds or stopped.done():
            return
        log_event("lingering", seconds=seconds)
        scraped = asyncio.create_task(runtime.scrapes.wait(seconds))
        await asyncio.wait((scraped, stopped), return_when=asyncio.FIRST_COMPLETED)
        scraped.cancel()

    @property
    def _namespace(self) -> str:
        return self._options.namespace or self._input.job.metadata.namespace or "local"

    def _show(self, event: Event) -> None:
        """Pass an event to the view. An error in the view must not end the job."""
        assert self._view is not None
        try:
            self._view.event(event)
        except Exception as error:  # noqa: BLE001 - as above
            log_failure("live_page_failed", error)

    def build(self) -> tuple[Runtime, StoredVersion | None, Upload | None]:
        """Open the run directory; return the runtime and the arguments of `Runtime.start`.

        Needs a running event loop.
        """
        options, job = self._options, self._input.job
        versions = self.storage.checkpoints(job.spec.coordinator.checkpoint.keep)
        resumed = versions.newest()
        initial = self._open_initial() if resumed is None else None
        reopen_run(options.run_dir, self._continuations)
        event_log = EventLog(options.run_dir, options.events_fd)
        write_atomically(options.run_dir / JOB, dump_job(job))
        past = RunState.of(event_log.past())
        run_id = (
            (past.started and past.started.run_id)
            or (resumed and resumed.state.get("run_id"))
            or secrets.token_hex(8)
        )
        event_log.on_round = self._trackers.log_round
        spec = job.spec.model_dump(mode="json", by_alias=True, exclude_none=True)
        self._trackers.on_run_start(
            RunInfo(job.name, run_id, event_log.resume, spec, options.run_dir.absolute())
        )
        loop_now = asyncio.get_running_loop().time()
        sums = None if job.spec.masking is None else self.storage.held_sums()
        try:
            recovery = recover(past, versions.damage, resumed, sums, self._input.code)
            if recovery.starts_over:
                resumed, initial = None, self._open_initial()
        except StartupError:
            event_log.close()
            raise
        saved = None if resumed is None else EngineState.model_validate(resumed.state)
        if resumed is not None and saved is not None and sums is not None:
            saved = saved.model_copy(update={"sha256": hash_file(resumed.path)})
        curator = open_curator(
            job, options.run_dir / LEDGER, run_id, 0 if resumed is None else resumed.version
        )
        engine = build_engine(
            job.spec,
            run_id,
            loop_now,
            saved=saved,
            is_request_outdated=recovery.is_request_outdated,
            active_seconds=past.active_seconds,
            lost_seconds=past.lost_seconds,
            evaluations=recovery.evaluations,
            held=recovery.held,
            rollbacks=recovery.rollbacks,
            curator=curator,
        )
        counters = self._observe(engine, event_log)
        if past.started is None:
            settings = {
                "seed": job.spec.seed,
                "aggregation": job.spec.algorithm_name,
                "evaluators": job.spec.workers.evaluators or None,
                "code": self._input.code,
            }
            event_log.append(
                RunStarted.model_validate(
                    {"run_id": run_id, "job": job.name, **engine.size, **settings}
                )
            )
        else:
            if resumed is not None:
                append_missing_events(event_log, resumed)
            event_log.append(
                CoordinatorResumed(round=engine.current_round + 1, version=engine.version)
            )
            if past.code != self._input.code:
                event_log.append(
                    CodeChanged(
                        round=engine.current_round + 1, code=self._input.code, previous=past.code
                    )
                )
            if past.size is None or engine.size != past.size.model_dump(include=set(engine.size)):
                event_log.append(SpecChanged(**engine.size))
        for event in recovery.events:
            event_log.append(event)
        if recovery.events:
            event_log.sync()
            versions.set_aside()
        self.storage.commit_start()
        aggregator: Callable[..., Aggregator] = Aggregator
        if job.spec.strategy is not None:
            try:
                seed_secret = read_or_create_key(options.run_dir / STATE / ".strategy-seed")
            except ValueError as error:
                raise UnwritableError(f"cannot use {error}") from None
            process = StrategyProcess(
                job.spec.strategy.entrypoint, options.strategy_socket, options.strategy_fd
            )
            aggregator = partial(
                StrategyAggregator, process, options.run_dir / RESULTS, seed_secret
            )
        parts = {
            "held": sums,
            "begin_mean": None if curator is None else curator.begin_mean,
            "aggregator": aggregator,
        }
        return self._make_runtime(engine, versions, event_log, counters, **parts), resumed, initial

    def _build_ended(self) -> tuple[Runtime, None, None]:
        """Open the directory of a run that has succeeded, without changing its end."""
        job, run_dir = self._input.job, self._options.run_dir
        versions = self.storage.checkpoints(job.spec.coordinator.checkpoint.keep)
        final = versions.newest()
        end = read_end(run_dir)
        event_log = EventLog(run_dir, self._options.events_fd)
        recovery = recover(RunState.of(event_log.past()), versions.damage, final, None)
        lost = [event.problem for event in recovery.events if isinstance(event, RolledBack)]
        if lost or final is None or end is None:
            event_log.close()
            raise StartupError(
                f"the final model cannot be delivered: {'; '.join(lost) or 'it is missing'}; "
                "restore it from a backup"
            )
        run_id = final.state["run_id"]
        curator = open_curator(job, run_dir / LEDGER, run_id, final.version)
        engine = build_engine(
            job.spec,
            run_id,
            asyncio.get_running_loop().time(),
            saved=EngineState.model_validate(final.state),
            curator=curator,
        )
        engine.restore_end(JobEnd(end.phase, EndReason(end.reason), end.message, exit_code=0))
        self._trackers = read_trackers(())  # the job's trackers have heard of the end already
        self.storage.commit_start()
        return (
            self._make_runtime(engine, versions, event_log, self._observe(engine, event_log)),
            None,
            None,
        )

    def _open_initial(self) -> Upload | None:
        task, options = self._input.job.spec.task, self._options
        if not task.initial_weights:
            return None
        return open_initial(
            options.job.parent / task.initial_weights,
            options.run_dir / SPOOL,
            task.initial_weights_sha256,
        )

    def _observe(self, engine: Engine, event_log: EventLog) -> Counters:
        """Replay the run's past events to the counters and the view, and subscribe both to new
        events.
        """
        if self._make_view is not None:
            namespace = self._namespace if self._input.uid and not self._input.on_hub else ""
            self._view = self._make_view(
                engine, self._input.job.name, self._options.run_dir, namespace
            )
            for event in event_log.past():
                self._show(event)
        counters = Counters(event_log.past())

        def watch(event: Event) -> None:
            counters.take(event)
            self._show(event)

        event_log.watcher = counters.take if self._view is None else watch
        return counters

    def _make_runtime(
        self,
        engine: Engine,
        versions: CheckpointStore,
        event_log: EventLog,
        counters: Counters,
        **parts: Any,
    ) -> Runtime:
        options = self._options
        runtime = Runtime(
            engine,
            versions,
            event_log,
            Spool(options.run_dir / SPOOL),
            ResultWriter(options.run_dir, event_log, self.storage.termination_file, self._trackers),
            counters,
            ScrapeTracker(monitored=options.metrics_monitored),
            uid=self._input.uid,
            attempt=options.attempt,
            code=self._input.code,
            commit_end=self.storage.commit_end,
            **parts,
        )
        runtime.generation = self._input.generation
        return runtime

    async def _listen(self, runtime: Runtime) -> tuple[HttpServer, HttpServer]:
        options = self._options
        tls = None if self._certificate is None else self._certificate.context
        promises = options.results_seconds > 0
        self._sites = SiteApi(
            runtime,
            self._input.job.name,
            options.run_dir,
            options.project_archive,
            promises_results=promises,
        )
        api = Api(runtime, self._token_key, self._sites)
        limits = Limits()
        routes = [*RpcEndpoint(api, limits).routes(), *TransferEndpoint(api, limits).routes()]
        server = HttpServer(
            options.host, options.port, routes, limits=limits, tls=tls, on_refusal=api.refused
        )
        metrics = HttpServer(
            options.metrics_host, options.metrics_port, self._monitoring_routes(runtime)
        )
        for each, flag, port in (
            (server, "--port", options.port),
            (metrics, "--metrics-port", options.metrics_port),
        ):
            try:
                await each.start()
            except OSError as error:
                await server.close()
                await metrics.close()
                why = (
                    "in use; choose another one, or 0 for any free port"
                    if error.errno == errno.EADDRINUSE
                    else error.strerror
                )
                raise StartupError(f"{flag}: {host_port(each.host, port)} is {why}") from None
        return server, metrics

    def _monitoring_routes(self, runtime: Runtime) -> list[web.RouteDef]:
        exposition = MetricsPage(
            runtime,
            self._input.job.name,
            tls=self._certificate is not None,
            trackers=self._trackers,
        )
        routes = [
            web.get("/metrics", exposition.page),
            web.get("/progress", self._progress),
            web.get("/healthz", self._healthz),
            web.get("/readyz", self._readyz),
        ]
        if self._view is not None:
            viewers = Viewers(self._viewer_token)
            routes += [
                web.get(route.path, viewers.admit(route.handler)) for route in self._view.routes
            ]
        return routes

    def _announce(
        self,
        runtime: Runtime,
        resumed: StoredVersion | None,
        server: HttpServer,
        metrics: HttpServer,
    ) -> None:
        version = resumed.version if resumed else None
        log_event("sums", float32="numpy" if kernels is None else "compiled")
        runtime.event_log.append(Listening(url=server.url, metrics=metrics.url, version=version))
        if self._view is not None and not is_loopback(self._options.metrics_host):
            log_event(
                "live_page", address=f"http://HOST:{metrics.port}/?token={self._viewer_token}"
            )

    async def _tick(self) -> None:
        while True:
            self._ticked = time.monotonic()
            await asyncio.sleep(1.0)

    async def _watch_files(self, server: HttpServer) -> None:
        while True:
            await asyncio.sleep(_CHECK_SECONDS)
            if self._certificate is not None and self._certificate.renewed():
                server.tls = self._certificate.context
            self._check_job_file()

    def _check_job_file(self) -> None:
        now = fingerprint(self._options.job)
        if now == self._seen:
            return
        self._seen = now
        try:
            new = read_job_input(self._options.job)
        except (InvalidJobError, OSError, ValueError) as error:
            log_event("job_file_ignored", error=str(error))
            return
        before, self._input = self._input, new
        self._apply_changes(before, new)

    def _apply_changes(self, before: JobInput, after: JobInput) -> None:
        assert self._runtime is not None
        self._runtime.generation = after.generation
        for event in changes(before, after):
            self._runtime.handle(event)
        if self._sites is not None:
            self._sites.recheck()
        for exited in after.exits if self._view is not None else ():
            if exited not in before.exits:
                self._show(exited)

    def _watch_signals(self) -> asyncio.Future[None]:
        loop = asyncio.get_running_loop()
        stopped: asyncio.Future[None] = loop.create_future()

        def stop() -> None:
            if not stopped.done():
                stopped.set_result(None)

        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, stop)
        lifeline = self._options.lifeline_fd
        if lifeline is not None:

            def read_lifeline() -> None:
                if not os.read(lifeline, 64):
                    loop.remove_reader(lifeline)
                    stop()

            loop.add_reader(lifeline, read_lifeline)
        return stopped

    async def _progress(self, _request: web.Request) -> web.Response:
        assert self._runtime is not None
        return web.json_response(text=self._runtime.progress().model_dump_json(by_alias=True))

    async def _healthz(self, _request: web.Request) -> web.Response:
        if time.monotonic() - self._ticked >= 30:
            return web.Response(status=503, text="the event loop has been blocked for 30 s\n")
        return web.Response(text="ok\n")

    async def _readyz(self, _request: web.Request) -> web.Response:
        return web.Response(text="ok\n")
