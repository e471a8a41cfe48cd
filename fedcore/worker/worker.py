"""The worker's loop: join the job, then ask for one order after the other until the job ends."""

from __future__ import annotations

from contextlib import closing, nullcontext
from dataclasses import replace
from random import SystemRandom
from typing import TYPE_CHECKING, NoReturn

from fedcore._util.process.log import log_event, log_failure
from fedcore._util.process.memory import keep_freed_memory
from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.activity import Abilities
from fedcore.client.errors import TaskInterruptedError, WorkerExitError, until_uninterrupted
from fedcore.client.exit_status import ASKED_TO_STOP, ExitReason, ExitStatus, after_stop
from fedcore.client.transport.observer import Observer
from fedcore.protocol.messages import OrderKind
from fedcore.tasks.errors import describe_error
from fedcore.worker.assembly import assemble, check_welcome
from fedcore.worker.diagnosis import diagnose
from fedcore.worker.downloads import ModelDownloader
from fedcore.worker.entrypoint import import_entrypoint
from fedcore.worker.errors import ModelGoneError, SessionLostError
from fedcore.worker.extensions import WorkerExtensions
from fedcore.worker.failure_log import send_traceback
from fedcore.worker.gate import Gate
from fedcore.worker.heartbeat import HeartbeatThread
from fedcore.worker.pipeline import OrderPipeline
from fedcore.worker.session import Session, Transport
from fedcore.worker.stalls import StallTimer
from fedcore.worker.sums import WorkerSums

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.messages import UpdateReport, Welcome
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Task
    from fedcore.worker.assembly import WorkerAssembly
    from fedcore.worker.failure_log import FailureLog
    from fedcore.worker.readiness import ReadinessFile
    from fedcore.worker.signals import SignalHandler


_MODEL_GONE_SECONDS = 1.0
"""Longest pause before asking for the next order, after a model could not be downloaded."""
_KINDS_WITHOUT_NEW_WORK = {OrderKind.WAIT, OrderKind.SUM, OrderKind.STOP}
_FAILURES = {ExitReason.CRASHED, ExitReason.INVALID, ExitReason.DISK_FULL}
_LEAVES_JOB = {ExitReason.LEFT, *_FAILURES}
"""Exit reasons that the coordinator does not know about. The worker reports them, so that it is not
awaited for three missed heartbeats."""


class WorkerLoop:
    """One worker, from its registration to its exit status.

    Parameters
    ----------
    options : WorkerOptions
        Options of the process.
    signals : SignalHandler
        Asks the worker to stop.
    ready : ReadinessFile
        Exists while the worker is registered.
    observer : Observer, optional
        Counts what the worker does.
    extensions : WorkerExtensions, optional
        The parts that do not belong to training, such as the gate of a site's policy.
    transport : Transport, optional
        Sends the requests. By default, HTTP to ``options.coordinator``.
    heartbeat : callable (Session) -> HeartbeatThread
        Creates the sender of heartbeats.
    timer : StallTimer, optional
        Notified when training or evaluation begins and ends. Without it, stalls are not detected.

    Raises
    ------
    WorkerExitError
        The options have a policy or a site's key, but the extensions lack the site's parts.
    """

    def __init__(
        self,
        options: WorkerOptions,
        signals: SignalHandler,
        ready: ReadinessFile,
        observer: Observer | None = None,
        *,
        extensions: WorkerExtensions | None = None,
        transport: Transport | None = None,
        heartbeat: Callable[[Session], HeartbeatThread] = HeartbeatThread,
        timer: StallTimer | None = None,
    ) -> None:
        """Create the gate, the session and the heartbeat thread. The task is created by `run`."""
        self._extensions = extensions or WorkerExtensions()
        self._site = self._extensions.site_parts_for(options)
        self._timer = timer or StallTimer()
        self._options = options
        self._admitted_options = options
        """The options after the site's policy has been applied to them."""
        self._has_task = False
        self._has_work = False
        """Whether the worker would lose work, or drop out of a masked sum, if it stopped now."""
        self._signals = signals
        self._stopping = signals.stopping
        self._observer = observer or Observer()
        self._gate = self._create_gate()
        self._session = Session(
            options,
            self._gate,
            signals,
            ready,
            self._observer,
            self._timer.instance,
            transport,
            prove_site=None if self._site is None else self._site.prove_site,
        )
        self._downloader = ModelDownloader(self._session)
        self._sums = WorkerSums(self._session, self._gate, self._stopping)
        self._heartbeat = heartbeat(self._session)
        signals.allow_drain(lambda: self._has_work, self._heartbeat.hurry_work)
        signals.on_stop(self._heartbeat.stop_work)
        signals.on_stop(self._session.interrupt)

    def _create_gate(self) -> Gate:
        if self._options.policy is None:
            return Gate(self._options)
        assert self._site is not None
        return self._site.create_policy_gate(self._options)

    def run(self, failure_log: FailureLog | None = None) -> ExitStatus:
        """Work until the job has ended, an error occurs or a signal arrives; return why."""
        try:
            self._work()
        except WorkerExitError as error:
            status = self._diagnose(error.status, error)
            self._keep_failure(status, error, failure_log)
        except Exception as error:  # noqa: BLE001 - every exit has a reason and a termination message
            log_failure("worker_failed", error)
            crashed = ExitStatus(ExitReason.CRASHED, describe_error(error), detail=str(error))
            status = self._diagnose(crashed, error)
            self._keep_failure(status, error, failure_log)
        if status.reason in _LEAVES_JOB:
            self._session.leave(status)
        self._stopping.set()
        self._session.close()
        self._heartbeat.close()
        return status

    def _keep_failure(
        self, status: ExitStatus, error: Exception, failure_log: FailureLog | None
    ) -> None:
        """If the worker has failed, leave its log on its volume and its frames with the run."""
        if status.reason not in _FAILURES:
            return
        if failure_log is not None:
            failure_log.store_after_failure(status)
        if self._options.may_send_log:
            send_traceback(self._options, status, error, self._stopping)

    def leave(self) -> None:
        """Tell the coordinator that the worker is leaving.

        Use this if the process must exit before `run` has returned.
        """
        self._session.leave(ExitStatus(ExitReason.LEFT, "stop overdue"))

    def _work(self) -> NoReturn:
        """Join the job and carry out its orders. Every way to end raises an exception."""
        # Tune the memory allocator. Then load the certificates and the task's code, so that
        # mistakes in the options are found before anything is sent.
        keep_freed_memory()
        self._session.load_certificates()
        self._gate.read_policy()
        create_task = self._gate.isolate_code(self._stopping) or import_entrypoint(self._options)
        if self._options.finish_only:
            self._finish_late_and_exit(create_task)

        pipeline = OrderPipeline(
            self._join(create_task),
            gate=self._gate,
            session=self._session,
            downloader=self._downloader,
            sums=self._sums,
            heartbeat=self._heartbeat,
            timer=self._timer,
            observer=self._observer,
            signals=self._signals,
        )
        with closing(pipeline):
            while not self._stopping.is_set():
                self._take_order(pipeline)
                self._has_work = pipeline.is_in_masked_sum
                if not self._has_work:
                    self._signals.end_drain()
        raise WorkerExitError(ASKED_TO_STOP)

    def _join(self, create_task: Callable[[Context], Task]) -> WorkerAssembly:
        """Register, create the task, and register again.

        The task needs the job's parameters to load its data, and the coordinator needs the number
        of samples: hence two registrations.
        """
        welcome = self._session.register(Abilities(), self._timer.stalled)
        assembly = self._admit_job(create_task, welcome, self._heartbeat.activity(None))

        abilities = self._gate.limit_abilities(assembly.client.abilities)
        abilities = replace(abilities, tasks=abilities.tasks | assembly.protection.kinds)
        welcome = self._session.register(abilities)
        log_event(
            "registered",
            index=welcome.index,
            attempt=self._options.attempt,
            run_id=welcome.run_id,
            samples=assembly.client.abilities.samples,
        )
        return assembly

    def _admit_job(
        self,
        create_task: Callable[[Context], Task],
        welcome: Welcome,
        busy: AbstractContextManager[object],
    ) -> WorkerAssembly:
        """Check the job's terms, and then create the task inside the block ``busy``."""
        welcome, options = self._gate.admit_job(welcome)
        self._admitted_options = options
        check_welcome(welcome, options)
        with busy:
            assembly = assemble(
                create_task,
                welcome,
                options,
                self._gate,
                self._sums,
                self._stopping,
                self._extensions.write_comparison,
            )
        self._has_task = True
        return assembly

    def _take_order(self, pipeline: OrderPipeline) -> None:
        """Ask for the next order, and carry it out."""
        try:
            order = self._session.next_task()
        except SessionLostError as error:
            self._session.renew(error.session)
            return
        if order.kind not in _KINDS_WITHOUT_NEW_WORK and self._signals.leaving.is_set():
            raise WorkerExitError(ASKED_TO_STOP)
        self._has_work = True
        try:
            self._gate.check_run(self._session.welcome)
            pipeline.carry_out(order)
        except SessionLostError:
            # Do not renew the session yet. The next request for an order uses the lost session, so
            # that a worker that was scaled away is told to stop instead of registering again.
            return
        except TaskInterruptedError:
            return  # the coordinator repeats the order, if it still needs the answer
        except ModelGoneError:
            # Pause for a random time, so that the workers do not all ask again at once.
            self._stopping.wait(SystemRandom().uniform(0, _MODEL_GONE_SECONDS))
        except WeightsFormatError as error:
            raise WorkerExitError(ExitStatus(ExitReason.CRASHED, str(error))) from error

    def _finish_late_and_exit(self, create_task: Callable[[Context], Task]) -> NoReturn:
        """Pass the final model of a job that has ended to the task.

        The organizer is not told what becomes of it.
        """
        assert self._site is not None, "--finish-only needs --site"
        delivery = self._site.download_late(self._options, self._stopping)
        model = WeightsFile(delivery.file)
        self._sums.read_from_model(model.layout.totals)
        assembly = self._admit_job(create_task, delivery.welcome, nullcontext())
        order, _ = self._gate.admit(delivery.order, model.body, None)

        def finish() -> UpdateReport:
            if self._stopping.is_set():
                raise WorkerExitError(ASKED_TO_STOP)
            return assembly.client.finish(order, model)

        report = until_uninterrupted(finish)
        if report.declined:
            log_event("finish_failed", at="warning", reason=report.declined)
        raise WorkerExitError(after_stop(delivery.end_reason))

    def _diagnose(self, status: ExitStatus, error: Exception) -> ExitStatus:
        return diagnose(status, error, self._admitted_options, loading=not self._has_task)
