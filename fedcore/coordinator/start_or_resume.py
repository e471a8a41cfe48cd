"""Open a run: begin a new one, resume one after a restart, or find that it has ended.

The result is a `Runtime` that is ready to start. Nothing here listens on a port.
"""

from __future__ import annotations

import asyncio
import secrets
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from fedcore.coordinator.aggregator import Aggregator
from fedcore.coordinator.assembly import build_engine, choose_scheme
from fedcore.coordinator.errors import StartupError, UnwritableError
from fedcore.coordinator.input_files import open_initial
from fedcore.coordinator.metrics.counters import Counters
from fedcore.coordinator.metrics.last_scrape import ScrapeTracker
from fedcore.coordinator.result import ResultWriter, repeat_end
from fedcore.coordinator.runtime import Runtime
from fedcore.coordinator.storage.lost_work import append_missing_events, recover
from fedcore.coordinator.storage.run_storage import RunStorage
from fedcore.coordinator.storage.spool import Spool
from fedcore.coordinator.strategy import StrategyAggregator, StrategyProcess
from fedcore.engine.inputs_and_effects import JobEnd
from fedcore.engine.saved_state import EngineState
from fedcore.protocol.agreed_values import AgreedValues
from fedcore.protocol.auth.tokens import read_or_create_seed
from fedcore.protocol.events import (
    CodeChanged,
    CoordinatorResumed,
    EventsDamaged,
    RolledBack,
    RunStarted,
    SpecChanged,
    ValuesAgreed,
)
from fedcore.protocol.lineage import Lineage
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.run_files import EVENTS, LEDGER, RESULTS, SPOOL, START_MODEL, STATE
from fedcore.protocol.start_model import CopiedModel
from fedcore.runs.agreed_values import read_agreed_values
from fedcore.runs.continuation import RunMismatchError, check_same_job, check_same_run, reopen_run
from fedcore.runs.event_log import EventLog
from fedcore.runs.event_reader import count_continuations, read_end, read_events, read_run_id
from fedcore.runs.formats.migration import migrate_run
from fedcore.runs.state import RunState
from fedcore.runs.stored_job import store_job
from fedcore.runs.trackers import RunInfo

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from fedcore.coordinator.config import CoordinatorOptions
    from fedcore.coordinator.job_file import JobInput
    from fedcore.coordinator.schemes.scheme import Scheme
    from fedcore.coordinator.storage.checkpoints import CheckpointStore, StoredVersion
    from fedcore.coordinator.storage.lost_work import Recovery
    from fedcore.coordinator.storage.spool import Upload
    from fedcore.engine.engine import Engine
    from fedcore.runs.trackers import Trackers
    from fedcore.spec import FederatedJob


class OpenedRun(NamedTuple):
    """A runtime, and the arguments of its `Runtime.start`."""

    runtime: Runtime
    resumed: StoredVersion | None = None
    initial: Upload | None = None


def make_storage(options: CoordinatorOptions, job_input: JobInput) -> RunStorage:
    """Return the storage that the job asks for, not opened yet. Needs a running event loop."""
    url = job_input.job.spec.coordinator.checkpoint.url
    if url is None:
        return RunStorage(options.run_dir, options.termination_file)
    from fedcore.coordinator.storage.bucket_storage import BucketStorage  # needs an extra

    return BucketStorage(url, options, job_input)


class RunOpener:
    """Builds the runtime of a job from its run directory. Needs a running event loop.

    Parameters
    ----------
    options : CoordinatorOptions
    job_input : JobInput
        The job, and the instructions of its supervisor.
    storage : RunStorage
        Where the run is kept. It must be open.

    Attributes
    ----------
    copied : CopiedModel
        Where the run directory's copy of the initial model is from. Set it before `open`.
    """

    def __init__(
        self,
        options: CoordinatorOptions,
        job_input: JobInput,
        storage: RunStorage,
    ) -> None:
        """Keep the arguments; the run itself is not opened yet."""
        self._options = options
        self._run_dir = options.run_dir
        self._input = job_input
        self._job = job_input.job
        self._storage = storage
        self._continuations = storage.earlier_continuations + job_input.continuations
        """How many times supervisors have asked to continue the run after it had ended."""
        self.copied = CopiedModel()

    # -- a run that has ended ----------------------------------------------------------------------

    def repeat_end_if_over(self) -> int | None:
        """Report the end of the run again if it is not to continue, and return its exit code.

        Return None if the job can run in its directory.

        Raises
        ------
        StartupError
            The directory has a run that this job cannot continue.
        """
        run_dir = self._run_dir
        termination_file = self._storage.termination_file
        # Only a supervisor, which passes a termination file, is told again that the run has ended.
        # A user who starts the job again means to continue it.
        end = None if termination_file is None else read_end(run_dir)
        if termination_file is None or end is None:
            self._require_match(check_same_run)
            return None

        # If the run has already served all of the supervisor's requests to continue, the supervisor
        # has merely missed the end, so the end is repeated.
        self._require_match(check_same_job)
        if self._continuations <= count_continuations(run_dir):
            return repeat_end(end, run_dir, termination_file)

        # The supervisor asks to continue the run. Check whether this job can do that.
        try:
            check_same_run(self._job, run_dir)
        except RunMismatchError as error:
            obstacle = self._storage.describe(error)
        else:
            return None
        # The run cannot continue, so its earlier end is repeated. That is refused if the job's code
        # has changed, because the old result would pass for that of the new code.
        if self._input.code != RunState.of(read_events(run_dir / EVENTS)).code:
            raise StartupError(f"the job's code would not run, because {obstacle}")
        return repeat_end(end, run_dir, termination_file, f"cannot continue: {obstacle}")

    def _require_match(self, check: Callable[[FederatedJob, Path], object]) -> None:
        try:
            check(self._job, self._run_dir)
        except RunMismatchError as error:
            raise StartupError(str(error)) from None

    def open_for_delivery(self, trackers: Trackers) -> OpenedRun:
        """Open a run that has succeeded, without changing its end, to serve its results."""
        migrate_run(self._run_dir)
        versions = self._storage.checkpoints(self._job.spec.coordinator.checkpoint.keep)
        final = versions.newest()
        _require_same_run(self._run_dir, final)
        end = read_end(self._run_dir)
        event_log = EventLog(self._run_dir, self._options.events_fd)

        # If the log knows a later model than the newest intact checkpoint, `recover` reports a
        # rollback. The final model is then lost, and an earlier model is no substitute for it.
        recovery = recover(RunState.of(event_log.past()), versions.damage, final, sums=None)
        losses = [event.problem for event in recovery.events if isinstance(event, RolledBack)]
        if losses or final is None or end is None:
            event_log.close()
            problem = "; ".join(losses) or "it is missing"
            raise StartupError(
                f"the final model cannot be delivered: {problem}; restore it from a backup"
            )

        run_id = final.state["run_id"]
        scheme = choose_scheme(self._job.spec)
        scheme.open_ledger(self._run_dir / LEDGER, self._job.name, run_id, final.version)
        engine = build_engine(
            self._job.spec,
            run_id,
            asyncio.get_running_loop().time(),
            saved=EngineState.model_validate(final.state),
            scheme=scheme,
        )
        engine.restore_end(JobEnd(end.phase, EndReason(end.reason), end.message, exit_code=0))
        self._storage.commit_start()
        counters = self._attach_counters(event_log)
        return OpenedRun(
            self._make_runtime(engine, scheme, versions, event_log, counters, trackers)
        )

    # -- a run that begins or continues ------------------------------------------------------------

    def open(self, trackers: Trackers) -> OpenedRun:
        """Open the run for training, from its newest checkpoint if it has one."""
        spec = self._job.spec
        scheme = choose_scheme(spec)

        # Read the checkpoint or the start file first: if that fails, the run is still as it was.
        migrate_run(self._run_dir)
        keep = spec.coordinator.checkpoint.keep
        versions = self._storage.checkpoints(keep, with_sha256=scheme.needs_sha256)
        resumed = versions.newest()
        _require_same_run(self._run_dir, resumed)
        initial = self._open_start_file() if resumed is None else None

        reopen_run(self._run_dir, self._continuations)  # removes an earlier end from the log
        event_log = EventLog(self._run_dir, self._options.events_fd)
        try:
            return self._restore(scheme, event_log, versions, resumed, initial, trackers)
        except (StartupError, UnwritableError):
            event_log.close()
            raise

    def _restore(
        self,
        scheme: Scheme,
        event_log: EventLog,
        versions: CheckpointStore,
        resumed: StoredVersion | None,
        initial: Upload | None,
        trackers: Trackers,
    ) -> OpenedRun:
        """Do the rest of `open`, with the open event log."""
        spec = self._job.spec

        # 1. Find out what has happened so far.
        past = RunState.of(event_log.past())
        run_id = _find_run_id(past, resumed)
        store_job(self._run_dir, self._job, run_id)
        self._start_trackers(trackers, event_log, run_id)

        # 2. Compare the log with the stored files, to see what can still be used.
        now = asyncio.get_running_loop().time()
        sums = scheme.open_held_sums(self._storage)
        recovery = recover(past, versions.damage, resumed, sums, self._input.code)
        if recovery.starts_over:
            resumed = None
            initial = self._open_start_file()

        # 3. Restore the engine.
        saved = None if resumed is None else _read_saved_state(resumed)
        version = 0 if resumed is None else resumed.version
        earlier = self._find_lineage(past, initial)
        scheme.open_ledger(self._run_dir / LEDGER, self._job.name, run_id, version, earlier)
        engine = build_engine(
            spec,
            run_id,
            now,
            saved=saved,
            is_request_outdated=recovery.is_request_outdated,
            active_seconds=past.active_seconds,
            lost_seconds=past.lost_seconds,
            evaluations=recovery.evaluations,
            held=recovery.held,
            rollbacks=recovery.rollbacks,
            scheme=scheme,
            claims=past.claimed_epsilons,
            start_totals="" if initial is None else initial.checked.layout.totals,
            start_values=None if initial is None else self._find_start_values(initial),
        )
        counters = self._attach_counters(event_log)

        # 4. Log the start and any damage, and make that durable before a worker is served.
        if past.started is None:
            self._log_start(event_log, engine)
        else:
            self._log_resume(event_log, engine, past, resumed)
        if accounting := scheme.describe_accounting():
            event_log.append(accounting)
        # A checkpoint has a fingerprint of the log up to that point, which must still match.
        if resumed is not None and not event_log.begins_with(*resumed.state["events"]):
            event_log.append(EventsDamaged())
        _log_damage(event_log, recovery, versions)
        event_log.sync()
        self._storage.commit_start()

        runtime = self._make_runtime(
            engine,
            scheme,
            versions,
            event_log,
            counters,
            trackers,
            aggregator=self._choose_aggregator(),
        )
        return OpenedRun(runtime, resumed, initial)

    def _open_start_file(self) -> Upload | None:
        task = self._job.spec.task
        if not task.initial_weights:
            return None
        path = self._options.job.parent / task.initial_weights
        sha256 = task.initial_weights_sha256
        if task.copies_start_model:
            path = self._run_dir / START_MODEL
        if self.copied.origin is not None:
            sha256 = self.copied.origin.sha256
        return open_initial(path, self._run_dir / SPOOL, sha256)

    def _find_start_values(self, initial: Upload) -> AgreedValues:
        """Return the agreed values that the start file was trained with."""
        path = self._job.spec.task.start_path
        layout = initial.checked.layout
        if path is not None:
            return read_agreed_values(self._options.job.parent / path, layout)
        return self.copied.withheld or AgreedValues.of_header(layout.agreed)

    def _find_lineage(self, past: RunState, initial: Upload | None) -> Lineage:
        """Return the private runs before this one. A resumed run does not read its start file."""
        if initial is not None:
            return Lineage.of_start_file(initial.checked.layout.lineage)
        if past.accounting is not None:
            return past.accounting.earlier
        # If there was a start file, the log has lost what it has cost.
        return Lineage.empty(complete=self._job.spec.task.initial_weights is None)

    def _start_trackers(self, trackers: Trackers, event_log: EventLog, run_id: str) -> None:
        event_log.on_round = trackers.log_round
        spec = self._job.spec.model_dump(mode="json", by_alias=True, exclude_none=True)
        run = RunInfo(self._job.name, run_id, event_log.resume, spec, self._run_dir.absolute())
        trackers.on_run_start(run)

    def _log_start(self, event_log: EventLog, engine: Engine) -> None:
        spec = self._job.spec
        fields = {
            "run_id": engine.run_id,
            "job": self._job.name,
            **engine.size,
            "seed": spec.seed,
            "aggregation": spec.algorithm_name,
            "evaluators": spec.workers.evaluators or None,
            "code": self._input.code,
            "requested_metrics": spec.requested_metrics or None,
            "started_from": self.copied.origin,
        }
        # A run that has started may never get them again, so they come first.
        if self.copied.withheld is not None:
            event_log.append(ValuesAgreed(agreed=self.copied.withheld))
        event_log.append(RunStarted.model_validate(fields))

    def _log_resume(
        self, event_log: EventLog, engine: Engine, past: RunState, resumed: StoredVersion | None
    ) -> None:
        """Log that the run is resumed, and what has changed since the last process."""
        if resumed is not None:
            append_missing_events(event_log, resumed)
        next_round = engine.current_round + 1
        event_log.append(CoordinatorResumed(round=next_round, version=engine.version))
        if past.code != self._input.code:
            event_log.append(
                CodeChanged(round=next_round, code=self._input.code, previous=past.code)
            )
        # Log the job's size if the log has none yet, or if the spec has changed it.
        if past.size is None or engine.size != past.size.model_dump(include=set(engine.size)):
            event_log.append(SpecChanged(**engine.size))

    def _choose_aggregator(self) -> Callable[..., Aggregator]:
        """Return what creates the job's aggregator. If the job has a strategy, start that."""
        strategy = self._job.spec.strategy
        if strategy is None:
            return Aggregator
        try:
            seed_secret = read_or_create_seed(self._run_dir / STATE / ".strategy-seed")
        except ValueError as error:
            raise UnwritableError(f"cannot use {error}") from None
        options = self._options
        process = StrategyProcess(strategy.entrypoint, options.strategy_socket, options.strategy_fd)
        return partial(StrategyAggregator, process, self._run_dir / RESULTS, seed_secret)

    # -- both --------------------------------------------------------------------------------------

    def _attach_counters(self, event_log: EventLog) -> Counters:
        """Give new counters the past events, and subscribe them to future ones."""
        counters = Counters(event_log.past())
        event_log.watcher = counters.take
        return counters

    def _make_runtime(
        self,
        engine: Engine,
        scheme: Scheme,
        versions: CheckpointStore,
        event_log: EventLog,
        counters: Counters,
        trackers: Trackers,
        *,
        aggregator: Callable[..., Aggregator] = Aggregator,
    ) -> Runtime:
        """Create the runtime around an engine, with the spool and result writer of this run."""
        runtime = Runtime(
            engine,
            scheme,
            versions,
            event_log,
            Spool(self._run_dir / SPOOL),
            ResultWriter(self._run_dir, event_log, self._storage.termination_file, trackers),
            counters,
            ScrapeTracker(monitored=self._options.metrics_monitored),
            uid=self._input.uid,
            attempt=self._options.attempt,
            code=self._input.code,
            aggregator=aggregator,
            commit_end=self._storage.commit_end,
        )
        runtime.generation = self._input.generation
        return runtime


def _require_same_run(run_dir: Path, checkpoint: StoredVersion | None) -> None:
    """Raise `StartupError` if the event log and a checkpoint name different runs."""
    logged_run_id = read_run_id(run_dir)
    if checkpoint is None or not logged_run_id:
        return
    run_id = checkpoint.state["run_id"]
    if run_id != logged_run_id:
        raise StartupError(
            f"{checkpoint.path} belongs to the run {run_id}, but {run_dir / EVENTS} to the run "
            f"{logged_run_id}. Restore whichever is wrong from a backup, or use another run "
            "directory to start from round 1"
        )


def _read_saved_state(checkpoint: StoredVersion) -> EngineState:
    saved = EngineState.model_validate(checkpoint.state)
    return saved.model_copy(update={"sha256": checkpoint.sha256})


def _find_run_id(past: RunState, resumed: StoredVersion | None) -> str:
    """Return the run's ID from its event log, or else from its checkpoint, or else a new one."""
    if past.started is not None and past.started.run_id:
        return past.started.run_id
    if resumed is not None and resumed.state.get("run_id"):
        return str(resumed.state["run_id"])
    return secrets.token_hex(8)


def _log_damage(event_log: EventLog, recovery: Recovery, versions: CheckpointStore) -> None:
    """Log what recovery has found, and then move damaged checkpoints out of the way."""
    if not recovery.events:
        return
    for event in recovery.events:
        event_log.append(event)
    # Once the files are gone, the log is the only record of the damage.
    event_log.sync()
    versions.set_aside()
