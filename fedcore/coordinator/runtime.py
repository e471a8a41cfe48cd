"""Runs the engine: feeds it inputs and carries out its effects, which are replies, files and
events.

Everything here runs in the event loop's thread. Transfers and aggregation have threads of their own
(`fedcore.coordinator.server`, `fedcore.coordinator.aggregator`).
"""

from __future__ import annotations

import asyncio
import math
import os
from collections import deque
from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from fedcore._util.process.log import log_failure
from fedcore.aggregation.tensors.errors import InvalidResultError
from fedcore.coordinator.aggregator import Aggregator, WrittenVersion
from fedcore.coordinator.assembly import model_selection
from fedcore.coordinator.errors import StrategyFailedError
from fedcore.coordinator.startup import copy_with_layout, merge_layouts
from fedcore.coordinator.storage.spool import PartialUploads, PendingUploads, SpoolFile
from fedcore.coordinator.strategy import StrategyAggregator
from fedcore.engine import messages as msg
from fedcore.privacy.errors import AccountingError
from fedcore.privacy.secure_aggregation.errors import UnmaskingError
from fedcore.protocol.events import (
    Event,
    RoundClosed,
    RoundOpened,
    RunFinished,
    UpdateCompared,
    UpdateReceived,
)
from fedcore.protocol.messages import FaultCode
from fedcore.protocol.progress import MAX_SITE_REPORTS, NOTE_CHARS, Progress, SiteStatement
from fedcore.protocol.reasons import EXIT_CODE, EndReason, Phase, Result
from fedcore.runs.object_storage.errors import BucketError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Mapping
    from datetime import datetime

    from fedcore.aggregation.exact_mean import Mean
    from fedcore.coordinator.metrics.counters import Counters
    from fedcore.coordinator.metrics.last_scrape import ScrapeTracker
    from fedcore.coordinator.result import ResultWriter
    from fedcore.coordinator.server.application import Waiting
    from fedcore.coordinator.storage.checkpoints import CheckpointStore, StoredVersion
    from fedcore.coordinator.storage.held_sums import HeldSums
    from fedcore.coordinator.storage.spool import Spool, Upload
    from fedcore.engine.engine import Engine
    from fedcore.runs.event_log import EventLog

_MAX_MESSAGE_CHARS = 2000


class Runtime:
    """Runs the engine of one job.

    Parameters
    ----------
    engine : Engine
        Decides what happens in the job.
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
    held : HeldSums, optional
        Where to keep masked sums, if updates are masked.
    begin_mean : callable, optional
        See `Aggregator`.
    aggregator : callable, optional
        Creates the aggregator from the arguments of `Aggregator`.
    commit_end : callable, optional
        See `RunStorage.commit_end`. Workers get no answers until its future has resolved.
    """

    def __init__(
        self,
        engine: Engine,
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
        held: HeldSums | None = None,
        begin_mean: Callable[..., Mean] | None = None,
        aggregator: Callable[..., Aggregator] = Aggregator,
        commit_end: Callable[[], asyncio.Future[None] | None] = lambda: None,
    ) -> None:
        self.engine = engine
        self.event_log = event_log
        self.uid = uid
        self.attempt = attempt
        self._code = code
        self.generation = 0
        self.bytes_sent = 0
        self.bytes_received = 0
        self.uploads_in_flight = 0
        self.counters = counters
        self.scrapes = scrapes
        self.late = 0
        self.done: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        """Resolves to the exit code when the job has ended and all live workers know."""
        self.versions = versions
        self.spool = spool
        self.uploads = PendingUploads(spool)
        self.partial_uploads = PartialUploads(spool)
        self.aggregator = aggregator(engine.spec, versions, self._release, held, begin_mean)
        self._calls: dict[int, asyncio.Future[msg.Reply]] = {}
        self._tickets = 0
        self._timer: asyncio.TimerHandle | None = None
        self._following: asyncio.Handle | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        opened = deque(event_log.past(RoundOpened), maxlen=1)
        self._opened_at: dict[int, datetime] = {
            event.round: event.time for event in opened if isinstance(event, RoundOpened)
        }
        self._result_writer = result_writer
        self._commit_end = commit_end
        self._end_committed: asyncio.Future[None] | None = None
        self._trips: dict[str, tuple[float, int]] = {}
        self._initial: Upload | None = None
        self._broken = False
        self._end_recorded = False

    # -- inputs ------------------------------------------------------------------------------------

    def start(self, resumed: StoredVersion | None, initial: Upload | None) -> None:
        """Start the job from the checkpoint ``resumed`` if there is one, else from the start file
        ``initial``, else from scratch.
        """
        self._initial = initial
        if resumed is not None:
            self.aggregator.begin(resumed)
        self.carry_out(self.engine.start(self.now()))

    def handle(self, event: msg.Input) -> None:
        """Give the engine an input, and carry out its effects."""
        if self._broken:
            return
        try:
            effects = self.engine.handle(event, self.now())
        except Exception as error:  # noqa: BLE001 - a bug ends the job, because it would happen again after a restart
            self._break(error)
            return
        self.carry_out(effects)

    async def call(
        self, make_input: Callable[[int], msg.Input], waiting: Waiting = nullcontext
    ) -> msg.Reply:
        """Give the engine an input that expects a reply, and wait for that reply.

        ``make_input`` builds the input from a new ticket.
        """
        self._tickets += 1
        ticket = self._tickets
        call: asyncio.Future[msg.Reply] = asyncio.get_running_loop().create_future()
        self._calls[ticket] = call
        try:
            self.handle(make_input(ticket))
            if self._broken and not call.done():
                call.set_result(msg.Fault(FaultCode.FINISHED, str(EndReason.INTERNAL_ERROR)))
            if not call.done():
                with waiting():
                    await call
        finally:
            self._calls.pop(ticket, None)
        if self._end_committed is not None and not self._end_committed.done():
            with waiting():
                await asyncio.shield(self._end_committed)
        return call.result()

    def stop(self) -> None:
        """Wait for the checkpoint that is being written, and close all files."""
        # Cancel first, so that an interrupted step of a strategy is not reported as its failure.
        for task in self._tasks:
            task.cancel()
        for handle in (self._timer, self._following):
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

    def _arm(self) -> None:
        """Set the timer to the engine's next deadline.

        Keep a timer that fires earlier: its tick will set the next one.
        """
        deadline = None if self._broken else self.engine.next_deadline()
        if self._timer is not None:
            if deadline is not None and self._timer.when() <= deadline:
                return
            self._timer.cancel()
        self._timer = (
            None if deadline is None else asyncio.get_running_loop().call_at(deadline, self._tick)
        )

    def _tick(self) -> None:
        self._timer = None
        self.handle(msg.Tick())

    # -- effects -----------------------------------------------------------------------------------

    def carry_out(self, effects: list[msg.Effect]) -> None:
        """Carry out effects in order.

        If one fails, the job ends, but the remaining answers are still sent.
        """
        for effect in effects:
            if self._broken and not isinstance(effect, msg.Answer):
                continue
            try:
                self._apply(effect)
            except Exception as error:  # noqa: BLE001 - as in `handle`
                self._break(error)
        if self._following is None:
            self._following = asyncio.get_running_loop().call_soon(self._follow_up)

    def _follow_up(self) -> None:
        """Set the timer and notify the consumers of events.

        This runs once per iteration of the event loop, not once per input.
        """
        self._following = None
        self.event_log.mirror()
        try:
            self._arm()
            self.event_log.follow()
        except OSError as error:
            if self.engine.end is None:
                self._write_failed(error)
        except Exception as error:  # noqa: BLE001 - as in `handle`
            self._break(error)

    def _apply(self, effect: msg.Effect) -> None:
        match effect:
            case msg.Answer(ticket, reply):
                call = self._calls.pop(ticket, None)
                if call is not None and not call.done():
                    call.set_result(reply)
            case Event():
                self._record(effect)
            case msg.Merge(upload_id, worker, samples, index):
                upload = self.uploads.by_id(upload_id)
                assert upload is not None
                self.aggregator.merge(upload, worker, samples, index)
            case msg.PersistSum(state):
                self._background(self._hold({**state, "code": self._code}))
            case msg.ResumeSum(updates):
                self.aggregator.resume_sum(updates)
            case msg.ForgetUpdates():
                self.aggregator.forget()
            case msg.DiscardUpload(upload_id):
                upload = self.uploads.by_id(upload_id)
                if upload is not None:
                    self.spool.give_back(upload.file)
            case msg.AdoptInitial(upload_id, checkpoint):
                self._background(
                    self._write(
                        self._adopt(self.uploads.by_id(upload_id), self._with_run(checkpoint))
                    )
                )
            case msg.RenewRequest(checkpoint):
                assert isinstance(self.aggregator, StrategyAggregator)
                self._background(
                    self._write(
                        self.aggregator.renew_request(
                            self._with_run(checkpoint), self.event_log.sync
                        )
                    )
                )
            case msg.AggregateRound(version, checkpoint, opening):
                self._background(
                    self._write(
                        self.aggregator.close(
                            version, self._with_run(checkpoint), self.event_log.sync, opening
                        )
                    )
                )
            case msg.JobEnd():
                self.partial_uploads.drop_older(math.inf)
                self.write_result(effect)
            case msg.Shutdown():
                self._finish()

    async def confirm_end(self) -> bool:
        """Return whether the job has ended. If so, wait until a crash cannot undo that."""
        if self._end_committed is not None and not self._end_committed.done():
            await asyncio.shield(self._end_committed)
        return self.engine.phase in {Phase.SUCCEEDED, Phase.FAILED}

    def write_result(self, end: msg.JobEnd) -> None:
        """Write the final files, and start to commit them."""
        self._result_writer.write(end)
        self._end_committed = self._commit_end()

    def _background(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _adopt(self, upload: Upload | None, state: Mapping[str, Any]) -> WrittenVersion:
        """Store version 0: a worker's upload, the start file, or the start file with the roles and
        tensor order of the upload.
        """
        source = self._initial or upload
        if upload is not None and source is not None and source is not upload:
            before, layout = (
                source.checked.layout,
                merge_layouts(source.checked.layout, upload.checked.layout),
            )
            self._release(upload)
            if (layout.names, layout.roles) != (before.names, before.roles):
                empty = replace(source, file=self.spool.take(layout.file_bytes))
                original, source = (
                    source,
                    await asyncio.to_thread(copy_with_layout, source, layout, empty),
                )
                self._release(original)
        return await self.aggregator.adopt(source, state)

    async def _write(self, writing: Awaitable[WrittenVersion]) -> None:
        try:
            self._written(await writing)
        except BucketError:
            pass  # the process exits, and its successor repeats the round
        except (OSError, AccountingError) as error:
            self._write_failed(error)
        except (InvalidResultError, UnmaskingError) as error:
            self.handle(msg.CommitFailed(str(error), EndReason.NON_RETRYABLE_EXIT))
        except StrategyFailedError as error:
            self.handle(
                msg.CommitFailed(str(error)[:_MAX_MESSAGE_CHARS], EndReason.STRATEGY_FAILED)
            )
        except Exception as error:  # noqa: BLE001 - as in `handle`
            self._break(error)

    async def _hold(self, state: Mapping[str, Any]) -> None:
        try:
            await self.aggregator.hold(state)
        except BucketError:
            pass  # as in `_write`
        except OSError as error:
            self._write_failed(error)
        except Exception as error:  # noqa: BLE001 - as in `handle`
            self._break(error)
        else:
            self.handle(msg.SumIsDurable())

    def _release(self, upload: Upload) -> None:
        # The user's file, which is not part of the spool.
        if upload is self._initial and isinstance(upload.file, SpoolFile):
            os.close(upload.file.descriptor)
        else:
            self.spool.give_back(upload.file)

    def _write_failed(self, error: Exception) -> None:
        self.spool.make_room()
        self.handle(msg.CommitFailed(str(error)))

    def _with_run(self, checkpoint: Mapping[str, Any]) -> dict[str, Any]:
        return {
            **checkpoint,
            "run_id": self.engine.run_id,
            "resume": self.event_log.resume,
            "code": self._code,
        }

    def _written(self, written: WrittenVersion) -> None:
        stored = written.stored
        self.uploads.drop_older(stored.version + 1)
        self.partial_uploads.drop_older(stored.version + 1)
        if self.engine.end is None:
            for compared in written.compared:
                self._record(UpdateCompared(round=stored.version, **compared._asdict()))
            if written.precision_lost is not None:
                self._record(written.precision_lost)
        seconds = written.aggregation_s, written.checkpoint_s, written.fsync_s
        self.handle(
            msg.ModelCommitted(
                stored.version,
                stored.base,
                stored.size_bytes,
                *seconds,
                written.sha256,
                stored.state,
            )
        )

    def _record(self, event: Event) -> None:
        transferred = {"bytes_sent": self.bytes_sent, "bytes_received": self.bytes_received}
        match event:
            case RoundClosed():
                event = event.model_copy(update={"opened_at": self._opened_at.get(event.round)})
            case RoundOpened():
                event = event.model_copy(update=transferred)
            case RunFinished():
                event = event.model_copy(update={**transferred, "linger_s": self.linger_seconds})
            case UpdateReceived():
                self.late += event.result is Result.STALE
                if event.round_trip_s is not None:
                    self._trips[event.worker] = (event.round_trip_s, event.round)
            case _:
                pass
        try:
            written = self.event_log.append(event, more=not self._broken)
        except OSError as error:
            if self.engine.end is None:
                asyncio.get_running_loop().call_soon(self._write_failed, error)
            return
        if isinstance(written, RunFinished):
            self._end_recorded = True
        if isinstance(written, RoundOpened):
            self._opened_at = {written.round: written.time}

    def _finish(self) -> None:
        end = self.engine.end
        if not self.done.done():
            self.done.set_result(
                EXIT_CODE[EndReason.INTERNAL_ERROR] if end is None else end.exit_code
            )

    def _break(self, error: Exception) -> None:
        log_failure("internal_error", error)
        if self._broken:
            return
        self._broken = True
        message = f"{type(error).__name__}: {error}"
        end = msg.JobEnd(
            Phase.FAILED, EndReason.INTERNAL_ERROR, message, EXIT_CODE[EndReason.INTERNAL_ERROR]
        )
        try:
            if not self._end_recorded:
                self.engine.state.end = end
                self._record(
                    RunFinished(
                        phase=end.phase,
                        reason=str(end.reason),
                        message=message,
                        exit_code=end.exit_code,
                    )
                )
                self.write_result(end)
        except Exception as another:  # noqa: BLE001 - the process ends anyway
            log_failure("internal_error", another)
        finally:
            self._finish()

    @property
    def linger_seconds(self) -> int:
        """Maximum time to wait for a final metrics scrape after the job ends."""
        return self.scrapes.linger_seconds(self.engine.spec.metrics.linger_seconds)

    # -- progress ----------------------------------------------------------------------------------

    def progress(self) -> Progress:
        """Return the progress of the job."""
        engine, now = self.engine, self.now()
        slowest = sorted(self._trips.items(), key=lambda item: -item[1][0])[:3]
        selection = model_selection(engine)
        reports = sorted(
            engine.dispatcher.sessions.site_reports.values(),
            key=lambda one: not (one.reason or one.note),
        )[:MAX_SITE_REPORTS]
        return Progress(
            schema=1,
            uid=self.uid,
            attempt=self.attempt,
            run_id=engine.run_id,
            generation=self.generation,
            phase=str(engine.phase),
            reason="" if engine.end is None else str(engine.end.reason),
            message="" if engine.end is None else engine.end.message,
            round=engine.current_round,
            rounds=engine.spec.rounds,
            accepted=engine.round.accepted if engine.round is not None else 0,
            required=engine.required,
            registered=engine.members.live_count,
            sites=sorted(
                engine.spec.workers.site_slots & {worker.index for worker in engine.members.live()}
            ),
            missing=engine.missing,
            site_reports=[
                SiteStatement(site=one.site, reason=one.reason, note=one.note[:NOTE_CHARS])
                for one in reports
            ],
            quorum_met=engine.quorum.met,
            quorum_lost_seconds=round(engine.quorum.lost_seconds(now), 3),
            late=self.late,
            metrics=engine.metrics,
            metrics_version=engine.state.metrics_version,
            main_metric=selection.metric,
            best_version=selection.best_version,
            best_value=selection.best_value,
            recent_rounds=engine.state.recent,
            slowest_workers=[
                {"worker": name, "round_trip_s": trip, "round": number}
                for name, (trip, number) in slowest
            ],
            checkpoint_version=engine.version,
        )
