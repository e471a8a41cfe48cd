"""Runs the engine: feeds it inputs, and carries out its effects as replies, files and events.

Everything here runs in the event loop's thread. Transfers and aggregation have threads of their own
(`fedcore.coordinator.server`, `fedcore.coordinator.aggregator`).
"""

from __future__ import annotations

import asyncio
import math
import os
from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from fedcore._util.process.log import log_failure
from fedcore.aggregation.tensors.errors import InvalidResultError
from fedcore.coordinator.aggregator import Aggregator, CheckpointResult
from fedcore.coordinator.assembly import model_selection, workers_needing_disk, workers_with_state
from fedcore.coordinator.compression_watch import CompressionWatch
from fedcore.coordinator.errors import StrategyFailedError
from fedcore.coordinator.idle_watch import IdleWatch
from fedcore.coordinator.input_files import copy_with_layout, merge_layouts
from fedcore.coordinator.storage.room import Room, check_room, estimate_disk
from fedcore.coordinator.storage.spool import PartialUploads, PendingUploads, SpoolFile
from fedcore.coordinator.strategy import StrategyAggregator
from fedcore.coordinator.time_left import run_seconds_left
from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.outlook import round_outlook
from fedcore.protocol.errors import AccountingError
from fedcore.protocol.events import (
    Event,
    RoundClosed,
    RoundOpened,
    RunFinished,
    UpdateReceived,
)
from fedcore.protocol.messages import FaultCode
from fedcore.protocol.progress_response import MAX_SITE_REPORTS, NOTE_CHARS, Progress, SiteStatement
from fedcore.protocol.reasons import EXIT_CODE, EndReason, Phase, Result
from fedcore.runs.account import for_status
from fedcore.runs.object_storage.errors import BucketError
from fedcore.runs.summary import summarize_workers
from fedcore.sums.feature import TOTALS

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Mapping
    from datetime import datetime

    from fedcore.aggregation.tensors.safetensors_header import Layout
    from fedcore.coordinator.metrics.counters import Counters
    from fedcore.coordinator.metrics.last_scrape import ScrapeTracker
    from fedcore.coordinator.result import ResultWriter
    from fedcore.coordinator.schemes.scheme import Scheme
    from fedcore.coordinator.server.application import Waiting
    from fedcore.coordinator.storage.checkpoints import CheckpointStore, StoredVersion
    from fedcore.coordinator.storage.spool import Spool, Upload
    from fedcore.engine.engine import Engine
    from fedcore.protocol.idle_time import IdleTime
    from fedcore.runs.event_log import EventLog

_Written = TypeVar("_Written")

_MAX_MESSAGE_CHARS = 2000
_LISTED_SLOW_WORKERS = 3
STALLED_UPLOAD_SECONDS = 30.0
"""How long an idle upload keeps disk space that others wait for. With less, workers on bad links
could drop each other's uploads forever."""


class _RoundTrip(NamedTuple):
    """How long a worker took for its last update."""

    seconds: float
    round: int


class Runtime:
    """Runs the engine of one job.

    Parameters
    ----------
    engine : Engine
        Decides what happens in the job.
    scheme : Scheme
        The one with which the engine was built.
    versions, event_log, spool
        Parts of the run directory.
    result_writer : ResultWriter
        Writes the files at the end.
    counters : Counters
        Counters for the metrics.
    scrapes : ScrapeTracker
        Decides whether to wait for a last Prometheus scrape at the end.
    uid, attempt
        UID of the job and attempt of this coordinator, which `progress` reports.
    code : str, optional
        Identifies the code of the workers and the strategy. It is stored with checkpoints and
        masked sums.
    aggregator : callable, optional
        Creates the aggregator from the arguments of `Aggregator`.
    commit_end : callable, optional
        See `RunStorage.commit_end`. Workers get no answers until its future has resolved.
    """

    def __init__(
        self,
        engine: Engine,
        scheme: Scheme,
        versions: CheckpointStore,
        event_log: EventLog,
        spool: Spool,
        result_writer: ResultWriter,
        counters: Counters,
        scrapes: ScrapeTracker,
        *,
        uid: str = "",
        attempt: int = 1,
        code: str | None = None,
        aggregator: Callable[..., Aggregator] = Aggregator,
        commit_end: Callable[[], asyncio.Future[None] | None] = lambda: None,
    ) -> None:
        """Create the aggregator and the stores of uploads. Needs a running event loop."""
        self.engine = engine
        self._scheme = scheme
        self.event_log = event_log
        self.uid = uid
        self.attempt = attempt
        self._code = code
        self.generation = 0
        """The generation of the job file that is in effect. Whoever reads that file sets it."""
        self.bytes_sent = 0
        self.bytes_received = 0
        self.uploads_in_flight = 0
        self.compression = CompressionWatch(engine.spec)
        self.idle = IdleWatch(engine.spec, self.now)
        self.counters = counters
        self.scrapes = scrapes
        self.late = 0
        """Number of updates that arrived after their round had closed."""
        self.done: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        """Resolves to the exit code when the job has ended and all live workers know."""
        self.versions = versions
        self.spool = spool
        self.uploads = PendingUploads(spool)
        self.partial_uploads = PartialUploads(spool, self.now)
        self.aggregator = aggregator(scheme, versions, self._release_upload, spool.folder)
        self._calls: dict[int, asyncio.Future[msg.Reply]] = {}
        """The calls that wait for a reply from the engine, by ticket."""
        self._last_ticket = 0
        self._timer: asyncio.TimerHandle | None = None
        self._scheduled_follow_up: asyncio.Handle | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._opened_at: dict[int, datetime] = {}
        """At most one entry: the number of the latest round, and when it was opened."""
        # After a restart, take that time from the log. Each event replaces the one before it.
        for event in event_log.past(RoundOpened):
            if isinstance(event, RoundOpened):  # always true; it narrows the type
                self._opened_at = {event.round: event.time}
        self._result_writer = result_writer
        self._commit_end = commit_end
        self._end_committed: asyncio.Future[None] | None = None
        """Done when the storage has the end of the run."""
        self._round_trips: dict[str, _RoundTrip] = {}
        """The round trip of each worker's latest update, by the name of the worker."""
        self._start_file: Upload | None = None
        """The file of ``task.initialWeights``, if the job starts from one."""
        self._ended_by_bug = False
        """Whether a bug has ended the job, so that the engine must get no more inputs."""
        self._end_recorded = False
        """Whether the event log has the ``run_finished`` event."""

    # -- inputs ------------------------------------------------------------------------------------

    def start(self, resumed: StoredVersion | None, initial: Upload | None) -> None:
        """Start the job from a checkpoint, or else from a start file, or else from scratch."""
        self._start_file = initial
        if resumed is not None:
            self.aggregator.begin(resumed)
        self.carry_out(self.engine.start(self.now()))

    def handle(self, event: msg.Input) -> None:
        """Give the engine an input, and carry out its effects."""
        if self._ended_by_bug:
            return
        try:
            effects = self.engine.handle(event, self.now())
        except Exception as error:  # noqa: BLE001 - a bug ends the job, because it would happen again after a restart
            self._end_because_of_bug(error)
            return
        self.carry_out(effects)

    async def call(
        self, make_input: Callable[[int], msg.Input], waiting: Waiting = nullcontext
    ) -> msg.Reply:
        """Give the engine an input that expects a reply, and wait for that reply.

        ``make_input`` builds the input from a new ticket. ``waiting`` returns a context that is
        entered whenever the call has to wait, for example to notice a client that disconnects.
        """
        self._last_ticket += 1
        ticket = self._last_ticket
        reply: asyncio.Future[msg.Reply] = asyncio.get_running_loop().create_future()
        self._calls[ticket] = reply
        try:
            self.handle(make_input(ticket))
            # After a bug has ended the job, the engine will never answer.
            if self._ended_by_bug and not reply.done():
                reply.set_result(msg.Fault(FaultCode.FINISHED, str(EndReason.INTERNAL_ERROR)))
            if not reply.done():
                with waiting():
                    await reply
        finally:
            self._calls.pop(ticket, None)
        # No worker may learn of the end of the job while a crash could still undo it.
        if self._end_committed is not None and not self._end_committed.done():
            with waiting():
                await asyncio.shield(self._end_committed)
        return reply.result()

    def note_progress(self, session: str, round_number: int, done: float) -> None:
        """Tell the watch of idle time about a heartbeat, if that is for the open round."""
        worker = self.engine.members.find(session)
        current = self.engine.state.open_round
        if isinstance(worker, msg.Fault) or current is None or current.number != round_number:
            return
        participant = current.participants.get(worker.index)
        if participant is not None:
            self.idle.note_progress(worker.name, done, was_queued=participant.was_queued)

    def stop(self) -> None:
        """Wait for the checkpoint that is being written, and close all files."""
        # Cancel first, so that an interrupted step of a strategy is not reported as its failure.
        for task in self._tasks:
            task.cancel()
        for handle in (self._timer, self._scheduled_follow_up):
            if handle is not None:
                handle.cancel()
        self.aggregator.shut()
        self.versions.close()
        self.partial_uploads.drop_older(math.inf)
        self.spool.close()
        self.event_log.close()

    def now(self) -> float:
        """Return the engine's time, in seconds."""
        return asyncio.get_running_loop().time()

    def _set_timer(self) -> None:
        """Set the timer to the engine's next deadline.

        Keep a timer that fires earlier: its tick will set the next one.
        """
        deadline = None if self._ended_by_bug else self.engine.next_deadline()
        if self._timer is not None:
            if deadline is not None and self._timer.when() <= deadline:
                return
            self._timer.cancel()
            self._timer = None
        if deadline is not None:
            self._timer = asyncio.get_running_loop().call_at(deadline, self._tick)

    def _tick(self) -> None:
        self._timer = None
        self.handle(msg.Tick())

    # -- effects -----------------------------------------------------------------------------------

    def carry_out(self, effects: list[msg.Effect]) -> None:
        """Carry out effects in order.

        If one fails, the job ends, but the remaining answers are still sent.
        """
        for effect in effects:
            if self._ended_by_bug and not isinstance(effect, msg.Answer):
                continue
            try:
                self._apply(effect)
            except Exception as error:  # noqa: BLE001 - as in `handle`
                self._end_because_of_bug(error)
        # Schedule one `_follow_up` for all inputs in this iteration of the event loop.
        if self._scheduled_follow_up is None:
            self._scheduled_follow_up = asyncio.get_running_loop().call_soon(self._follow_up)

    def _follow_up(self) -> None:
        """Set the timer and notify the consumers of events.

        This runs once per iteration of the event loop, not once per input.
        """
        self._scheduled_follow_up = None
        self.event_log.flush_mirror()
        try:
            self._set_timer()
            self.event_log.publish_events()
        except OSError as error:
            if self.engine.end is None:
                self._write_failed(error)
        except Exception as error:  # noqa: BLE001 - as in `handle`
            self._end_because_of_bug(error)

    def _apply(self, effect: msg.Effect) -> None:
        """Carry out one effect of the engine."""
        match effect:
            case msg.Answer(ticket, reply):
                call = self._calls.pop(ticket, None)
                if call is not None and not call.done():
                    call.set_result(reply)
            case Event():
                self._record(effect)
            case msg.JobEnd():
                self.partial_uploads.drop_older(math.inf)  # those of all rounds
                self.write_result(effect)
            case msg.Shutdown():
                self._finish()
            case _:
                self._apply_to_aggregator(effect)

    def _apply_to_aggregator(self, effect: msg.Effect) -> None:
        """Carry out an effect that concerns the uploads, their sum or the next checkpoint."""
        match effect:
            case msg.Merge(upload_id, worker, weight, index):
                upload = self.uploads.take(upload_id)
                assert upload is not None
                self.aggregator.add(upload, worker, weight, index)
            case msg.PersistSum(state):
                stored = self._with_run_identity(state) | {"reported": self.engine.save_reported()}
                holding = self.aggregator.hold(stored, self.event_log.sync)
                self._write_in_background(holding, self._report_held_sum)
            case msg.ResumeSum(updates):
                self._scheme.resume_sum(updates)
            case msg.ForgetUpdates():
                self.aggregator.forget()
            case msg.DiscardUpload(upload_id):
                upload = self.uploads.take(upload_id)
                if upload is not None:
                    self.spool.give_back(upload.file)
            case msg.AdoptInitial(upload_id, checkpoint):
                upload = self.uploads.take(upload_id)
                state = self._with_run_identity(checkpoint)
                storing = self._store_initial_model(upload, state)
                self._write_in_background(storing, self._report_commit)
            case msg.RenewRequest(checkpoint):
                assert isinstance(self.aggregator, StrategyAggregator)
                state = self._with_run_identity(checkpoint)
                renewing = self.aggregator.renew_request(state, self.event_log.sync)
                self._write_in_background(renewing, self._report_commit)
            case msg.AggregateRound(version, checkpoint, masked):
                state = self._with_run_identity(checkpoint)
                finishing = self.aggregator.finish(version, state, self.event_log.sync, masked)
                self._write_in_background(finishing, self._report_commit)

    async def confirm_end(self) -> bool:
        """Return whether the job has ended. If so, wait until a crash cannot undo that."""
        if self._end_committed is not None and not self._end_committed.done():
            await asyncio.shield(self._end_committed)
        return self.engine.phase in {Phase.SUCCEEDED, Phase.FAILED}

    def write_result(self, end: msg.JobEnd) -> None:
        """Write the final files, and start to commit them."""
        self._result_writer.write(end)
        self._end_committed = self._commit_end()

    async def _store_initial_model(
        self, upload: Upload | None, state: Mapping[str, Any]
    ) -> CheckpointResult:
        """Store version 0, from the start file if the job has one, or else from an upload."""
        self.partial_uploads.drop_older(1)  # other workers' unfinished initial weights take room
        self._check_room(upload)
        source = self._start_file or upload
        if source is None:  # a strategy creates the model
            return await self.aggregator.adopt(None, state, self.event_log.sync)

        layout = source.checked.layout
        # With a start file, a worker's upload contributes only the roles and the order of tensors.
        if upload is not None and upload is not source:
            layout = merge_layouts(layout, upload.checked.layout)
            self._release_upload(upload)
        layout = layout.with_totals(state.get(TOTALS, ""))
        model = await self._with_layout(source, layout)
        return await self.aggregator.adopt(model, state, self.event_log.sync)

    def measure_room(self) -> Room:
        """Return the free space of the run directory."""
        return Room.of(self.spool.folder.parent)

    def must_hold_back_upload(self, size_bytes: int) -> bool:
        """Return whether a new update has to wait, because the disk might otherwise fill up.

        If nothing else would make room for it, uploads that have stalled are dropped first.
        """
        while self._lacks_room_for(size_bytes):
            # Something is under way that will free a file.
            if self.uploads_in_flight or self.aggregator.is_adding:
                return True
            # Waiting is useless: the round needs all that is stored, and more than was estimated.
            if not self.partial_uploads and not self.uploads:
                return False
            # The rest of a paused upload, or the report on a complete one, may still come.
            if not self._drop_stalled_upload():
                return True
        return False

    def _drop_stalled_upload(self) -> bool:
        """Drop one upload that has been idle for too long, and return whether there was one."""
        idle_since = self.now() - STALLED_UPLOAD_SECONDS
        return self.partial_uploads.drop_oldest(idle_since) or self.uploads.drop_oldest(idle_since)

    def _lacks_room_for(self, size_bytes: int) -> bool:
        """Return whether another upload would take the room of the checkpoints or the sums."""
        growth_bytes = self.spool.count_growth_bytes(size_bytes)
        if not growth_bytes:
            return False
        spool_bytes = self.spool.count_reserved_bytes() + growth_bytes
        # The check before the first round has counted so much.
        needs = estimate_disk(self._scheme, self.aggregator.layout)
        if spool_bytes <= needs.uploads:
            return False
        missing_bytes = spool_bytes - self.spool.count_disk_bytes()
        return self.measure_room().free_bytes < needs.checkpoints + needs.sums + missing_bytes

    def _check_room(self, upload: Upload | None) -> None:
        """Raise like `check_room` if the initial model needs more disk or memory than there is."""
        model = self._start_file or upload
        if model is None:
            return  # a strategy creates the model, so its size is not known yet
        room = self.measure_room()
        # Count this upload's file as free: later uploads reuse it, and the estimate includes them.
        if upload is not None and isinstance(upload.file, SpoolFile):
            room = room._replace(free_bytes=room.free_bytes + upload.size_bytes)
        # So is the copy of the start file, which is deleted before the first round.
        if self._start_file is not None:
            room = room._replace(free_bytes=room.free_bytes + self._start_file.size_bytes)
        check_room(self._scheme, model.checked.layout, room)

    async def _with_layout(self, source: Upload, layout: Layout) -> Upload:
        """Return ``source`` if it has this order, roles and totals, or else a copy that has."""
        current = source.checked.layout
        has_same_tensors = layout.names == current.names and layout.roles == current.roles
        if has_same_tensors and layout.totals == current.totals:
            return source
        empty = replace(source, file=self.spool.take(layout.file_bytes))
        copy = await asyncio.to_thread(copy_with_layout, source, layout, empty)
        self._release_upload(source)
        return copy

    def _write_in_background(
        self,
        writing: Coroutine[Any, Any, _Written],
        report: Callable[[Awaitable[_Written]], Coroutine[Any, Any, None]],
    ) -> None:
        """Start a task in which ``report`` waits for a write, and tells the engine its outcome."""
        task = asyncio.get_running_loop().create_task(report(writing))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: writing.close())  # it may be canceled before it starts

    async def _report_commit(self, writing: Awaitable[CheckpointResult]) -> None:
        """Wait until a checkpoint is written, and tell the engine how that went."""
        try:
            with self.idle.own_work(is_round_open=False):
                result = await writing
            self._on_committed(result)
        except BucketError:
            pass  # the process exits, and its successor repeats the round
        except (OSError, AccountingError) as error:
            self._write_failed(error)
        except InvalidResultError as error:
            self.handle(msg.CommitFailed(str(error), EndReason.NON_RETRYABLE_EXIT))
        except StrategyFailedError as error:
            self.handle(
                msg.CommitFailed(str(error)[:_MAX_MESSAGE_CHARS], EndReason.STRATEGY_FAILED)
            )
        except Exception as error:  # noqa: BLE001 - as in `handle`
            self._end_because_of_bug(error)

    async def _report_held_sum(self, holding: Awaitable[None]) -> None:
        """Wait until a masked sum is stored, and tell the engine how that went."""
        try:
            with self.idle.own_work(is_round_open=True):
                await holding
        except BucketError:
            pass  # as in `_report_commit`
        except OSError as error:
            self._write_failed(error)
        except Exception as error:  # noqa: BLE001 - as in `handle`
            self._end_because_of_bug(error)
        else:
            self.handle(msg.SumIsDurable())

    def _release_upload(self, upload: Upload) -> None:
        # The copy of the start file is not part of the spool.
        if upload is self._start_file and isinstance(upload.file, SpoolFile):
            os.close(upload.file.descriptor)
        else:
            self.spool.give_back(upload.file)

    def _write_failed(self, error: Exception) -> None:
        self.spool.make_room()
        self.handle(msg.CommitFailed(str(error)))

    def _with_run_identity(self, checkpoint: Mapping[str, Any]) -> dict[str, Any]:
        """Return the engine's state with what identifies the run, its log, process and code."""
        return {
            **checkpoint,
            "run_id": self.engine.run_id,
            "resume": self.event_log.resume,
            "code": self._code,
            "events": self.event_log.fingerprint,
        }

    def _on_committed(self, result: CheckpointResult) -> None:
        """Drop obsolete uploads, log any loss of precision, and report the checkpoint."""
        stored = result.stored
        next_round = stored.version + 1
        self.uploads.drop_older(next_round)
        self.partial_uploads.drop_older(next_round)
        # Log this only while the job runs, because its end must remain its last event.
        if result.precision_lost is not None and self.engine.end is None:
            self._record(result.precision_lost)
        self.handle(
            msg.ModelCommitted(
                stored.version,
                stored.base,
                stored.size_bytes,
                result.aggregation_s,
                result.checkpoint_s,
                result.fsync_s,
                stored.sha256,
                stored.state,
            )
        )

    def _record(self, event: Event) -> None:
        """Append an event to the log. If the log cannot be written, the job fails."""
        if isinstance(event, UpdateReceived):
            self._track_update(event)
        self.idle.feed(event)
        event = self._with_measurements(event)
        try:
            logged = self.event_log.append(event, more=not self._ended_by_bug)
        except OSError as error:
            # The engine is told later, because its current effects are still being carried out.
            if self.engine.end is None:
                asyncio.get_running_loop().call_soon(self._write_failed, error)
            return
        if isinstance(logged, RunFinished):
            self._end_recorded = True
        if isinstance(logged, RoundOpened):
            self._opened_at = {logged.round: logged.time}
            self.compression.open_round(is_model_update=self.aggregator.plan.is_model_update)

    def _track_update(self, event: UpdateReceived) -> None:
        if event.result is Result.STALE:
            self.late += 1
        if event.result is Result.ACCEPTED and event.samples:
            self.compression.accept(event.worker, event.samples)
        if event.round_trip_s is not None:
            self._round_trips[event.worker] = _RoundTrip(event.round_trip_s, event.round)

    def _with_measurements(self, event: Event) -> Event:
        """Fill in the fields of an event that the engine cannot know: wall time and traffic."""
        traffic = {"bytes_sent": self.bytes_sent, "bytes_received": self.bytes_received}
        match event:
            case RoundClosed():
                measurements = {
                    "opened_at": self._opened_at.get(event.round),
                    "idle": self._idle_time(),
                    "uncompressed": sorted(self.compression.uncompressed) or None,
                    "outweighed": self.compression.outweighed or None,
                }
                return event.model_copy(update=measurements)
            case RoundOpened():
                return event.model_copy(update=traffic)
            case RunFinished():
                return event.model_copy(update={**traffic, "linger_s": self.linger_seconds})
            case _:
                return event

    def _idle_time(self) -> IdleTime | None:
        return self.idle.find_cause(could_compress=self.compression.could_compress)

    def _finish(self) -> None:
        if self.done.done():
            return
        end = self.engine.end
        exit_code = EXIT_CODE[EndReason.INTERNAL_ERROR] if end is None else end.exit_code
        self.done.set_result(exit_code)

    def _end_because_of_bug(self, error: Exception) -> None:
        """End the job because of a bug, without the help of the engine."""
        log_failure("internal_error", error)
        if self._ended_by_bug:
            return
        self._ended_by_bug = True
        try:
            # An end that is in the log already stays the end of the job.
            if not self._end_recorded:
                self._end_with_internal_error(f"{type(error).__name__}: {error}")
        except Exception as another:  # noqa: BLE001 - the process ends anyway
            log_failure("internal_error", another)
        finally:
            self._finish()

    def _end_with_internal_error(self, message: str) -> None:
        reason = EndReason.INTERNAL_ERROR
        end = msg.JobEnd(Phase.FAILED, reason, message, EXIT_CODE[reason])
        self.engine.state.end = end
        self._record(
            RunFinished(
                phase=end.phase, reason=str(reason), message=message, exit_code=end.exit_code
            )
        )
        self.write_result(end)

    @property
    def linger_seconds(self) -> int:
        """Maximum time to wait for a final metrics scrape after the job ends."""
        return self.scrapes.linger_seconds(self.engine.spec.metrics.linger_seconds)

    # -- progress ----------------------------------------------------------------------------------

    def progress(self) -> Progress:
        """Return the progress of the job."""
        engine = self.engine
        selection = model_selection(engine)
        live_indexes = {worker.index for worker in engine.members.live()}
        end_reason = ""
        end_message = ""
        if engine.end is not None:
            end_reason = str(engine.end.reason)
            end_message = engine.end.message
        accepted = 0 if engine.round is None else engine.round.accepted
        outlook = round_outlook(engine.state, self.now())
        return Progress(
            schema=1,
            uid=self.uid,
            attempt=self.attempt,
            run_id=engine.run_id,
            generation=self.generation,
            phase=str(engine.phase),
            reason=end_reason,
            message=end_message,
            round=engine.current_round,
            rounds=engine.spec.rounds,
            accepted=accepted,
            required=engine.required,
            registered=engine.members.live_count,
            sites=sorted(engine.spec.workers.site_slots & live_indexes),
            missing=engine.missing,
            outlook=outlook,
            run_left_s=run_seconds_left(engine, outlook, self.counters.history.recent),
            site_reports=self._site_statements(),
            quorum_met=engine.quorum.met,
            quorum_lost_seconds=round(engine.quorum.lost_seconds(self.now()), 3),
            loss_grace_seconds=round(engine.state.loss_grace_seconds),
            late=self.late,
            workers_with_state=workers_with_state(engine),
            workers_needing_disk=workers_needing_disk(engine),
            first_attempts=engine.members.first_attempts,
            metrics=engine.metrics,
            metrics_version=engine.state.metrics_version,
            main_metric=selection.metric,
            best_version=selection.best_version,
            best_value=selection.best_value,
            idle=self._idle_time(),
            recent_rounds=engine.state.recent,
            slowest_workers=self._slowest_workers(),
            checkpoint_version=engine.version,
            scraped=self.scrapes.has_been_scraped,
            summary=self.summary(),
        )

    def summary(self) -> dict[str, Any]:
        """Return the account of the run so far, for the status of its job."""
        return for_status(summarize_workers(self.counters.history.run)).to_api()

    def _site_statements(self) -> list[SiteStatement]:
        reports = self.engine.dispatcher.sessions.site_reports.values()
        # The list is cut off, so the sites that have something to say come first.
        ordered = sorted(reports, key=lambda report: not (report.reason or report.note))
        return [
            SiteStatement(site=report.site, reason=report.reason, note=report.note[:NOTE_CHARS])
            for report in ordered[:MAX_SITE_REPORTS]
        ]

    def _slowest_workers(self) -> list[dict[str, Any]]:
        trips = self._round_trips
        slowest = sorted(trips, key=lambda worker: trips[worker].seconds, reverse=True)
        return [
            {"worker": worker, "round_trip_s": trips[worker].seconds, "round": trips[worker].round}
            for worker in slowest[:_LISTED_SLOW_WORKERS]
        ]
