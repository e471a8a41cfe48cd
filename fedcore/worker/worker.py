"""The worker's loop: register, ask for a task, carry it out, deliver the result, ask again."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass, replace
from random import SystemRandom
from typing import TYPE_CHECKING, NoReturn

from fedcore._util.process.log import log_event, log_failure
from fedcore._util.process.memory import keep_freed_memory
from fedcore.aggregation.codecs.codec import SealedUpdate
from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.aggregation.tensors.request import RequestFile
from fedcore.aggregation.tensors.update import ModelBytes, Update
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.activity import Abilities
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus, after_stop
from fedcore.client.lifecycle import Contribution
from fedcore.client.protection import Protection
from fedcore.client.transport.observer import Observer
from fedcore.federation.site.gate.gate import make_gate
from fedcore.protocol.messages import TaskKind, TaskOrder, UpdateReport
from fedcore.protocol.reasons import Result
from fedcore.tasks.errors import describe_error
from fedcore.worker.assembly import assemble, check_welcome, options_in_effect, refuse_conflicts
from fedcore.worker.diagnosis import diagnose
from fedcore.worker.entrypoint import import_entrypoint
from fedcore.worker.errors import ModelGoneError, SessionLostError
from fedcore.worker.heartbeat import HeartbeatThread
from fedcore.worker.session import Session, Transport
from fedcore.worker.stalls import StallTimer
from fedcore.worker.versions import Versions

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    from fedcore.client.activity import Activity
    from fedcore.client.lifecycle import Client
    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.capabilities import Option
    from fedcore.protocol.messages import Welcome
    from fedcore.simulation.baselines.trainer import BaselineTrainer
    from fedcore.simulation.runner import SimulatedClients
    from fedcore.tasks.task import Context, Task
    from fedcore.worker.readiness import ReadinessFile
    from fedcore.worker.signals import SignalHandler


_MODEL_GONE_SECONDS = 1.0
_SIGNAL_SECONDS = 1.0
"""Maximum time from a signal until another thread sets ``stopping``."""
_LEAVES_JOB = {ExitReason.LEFT, ExitReason.CRASHED, ExitReason.INVALID, ExitReason.DISK_FULL}
"""Exit reasons that the coordinator does not know about. The worker reports them, so that it is not
awaited for three missed heartbeats."""


@dataclass(frozen=True, slots=True)
class _Answered:
    """An order with its result, kept in case a restarted coordinator repeats the order."""

    order: TaskOrder
    contribution: Contribution

    def answers(self, order: TaskOrder) -> bool:
        """Return whether an order asks for the same thing."""
        return _identity(order) == _identity(self.order)


def _identity(order: TaskOrder) -> tuple[object, ...]:
    return order.kind, order.round, order.base and order.base.id, order.counted, order.clients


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
    transport : Transport, optional
        Sends the requests. By default, HTTP to ``options.coordinator``.
    heartbeat : callable (Session) -> HeartbeatThread
        Creates the sender of heartbeats.
    timer : StallTimer, optional
        Notified when training or evaluation begins and ends. Without it, stalls are not detected.
    """

    def __init__(
        self,
        options: WorkerOptions,
        signals: SignalHandler,
        ready: ReadinessFile,
        observer: Observer | None = None,
        *,
        transport: Transport | None = None,
        heartbeat: Callable[[Session], HeartbeatThread] = HeartbeatThread,
        timer: StallTimer | None = None,
    ) -> None:
        self._timer = timer or StallTimer()
        self._options = options
        self._applied = options
        """The options after the site's policy has been applied to them."""
        self._in_effect: list[Option] = []
        """The options of the job and of this worker, with which each request of a strategy must be
        compatible."""
        self._loaded = False
        self._stopping = signals.stopping
        self._observer = observer or Observer()
        self._gate = make_gate(options)
        self._session = Session(
            options,
            self._gate,
            signals.stopping,
            ready,
            self._observer,
            self._timer.instance,
            transport,
        )
        self._versions = Versions(self._session)
        self._heartbeat = heartbeat(self._session)
        self._protection = Protection()
        self._baselines: BaselineTrainer | None = None
        self._last: _Answered | None = None
        """The worker's latest update or initial weights. They are kept until the next download."""
        self._finished: _Answered | None = None
        self._model: WeightsFile | None = None
        """The last download, whose memory is reused for the next one."""
        signals.on_stop(self._heartbeat.stop_work)
        signals.on_stop(self._session.interrupt)

    def run(self) -> ExitStatus:
        """Work until the job has ended, an error occurs or a signal arrives; return why."""
        try:
            self._work()
        except WorkerExitError as error:
            status = diagnose(error.status, error, self._applied, loading=not self._loaded)
        except Exception as error:  # noqa: BLE001 - every exit has a reason and a termination message
            log_failure("worker_failed", error)
            crashed = ExitStatus(ExitReason.CRASHED, describe_error(error), detail=str(error))
            status = diagnose(crashed, error, self._applied, loading=not self._loaded)
        if status.reason in _LEAVES_JOB:
            self._session.leave(status)
        self._stopping.set()
        self._session.close()
        self._heartbeat.close()
        return status

    def leave(self) -> None:
        """Tell the coordinator that the worker is leaving.

        Use this if the process must exit before `run` has returned.
        """
        self._session.leave(ExitStatus(ExitReason.LEFT, "drain overdue"))

    def _work(self) -> NoReturn:
        keep_freed_memory()
        self._session.load_certificates()
        self._gate.check_code()
        if self._options.finish_only:
            self._finish_late()
        client = self._register()
        while not self._stopping.is_set():
            try:
                order = self._session.next_task()
            except SessionLostError as error:
                self._session.renew(error.session)
                continue
            try:
                self._gate.check_run(self._session.welcome)
                self._carry_out(order, client)
            except SessionLostError:
                # Ask for the next task with the lost session: a worker that was scaled away is then
                # told to stop.
                continue
            except ModelGoneError:
                self._stopping.wait(SystemRandom().uniform(0, _MODEL_GONE_SECONDS))
            except WeightsFormatError as error:
                raise WorkerExitError(ExitStatus(ExitReason.CRASHED, str(error))) from error
        raise WorkerExitError(ExitStatus(ExitReason.LEFT, "asked to stop"))

    def _register(self) -> Client | SimulatedClients:
        """Register and create the task.

        Mistakes in the options are found before anything is sent.
        """
        create_task = import_entrypoint(self._options)
        # The task needs the job's parameters to load its data, and the coordinator needs the number
        # of samples: hence two registrations.
        welcome = self._session.register(Abilities(), self._timer.stalled)
        client = self._create_client(create_task, welcome, self._heartbeat.activity(None))
        self._announce(client)
        return client

    def _create_client(
        self,
        create_task: Callable[[Context], Task],
        welcome: Welcome,
        busy: AbstractContextManager[object],
    ) -> Client | SimulatedClients:
        """Check the job's terms, and create the task inside ``busy``."""
        welcome, options = self._gate.admit_job(welcome)
        self._applied = options
        check_welcome(welcome, options)
        self._in_effect = options_in_effect(welcome, options)
        refuse_conflicts(self._in_effect)
        with busy:
            client, self._protection, self._baselines = assemble(
                create_task, welcome, options, self._gate, self._stopping
            )
        self._loaded = True
        return client

    def _finish_late(self) -> NoReturn:
        """Pass the final model of a job that has ended to the task.

        The organizer is not told what becomes of it.
        """
        # Slow to import, and rarely needed.
        from fedcore.federation.site.gate.download import download_final_model

        create_task = import_entrypoint(self._options)
        terms, file = download_final_model(self._options, self._stopping)
        client = self._create_client(create_task, terms.welcome, nullcontext())
        model = WeightsFile(file)
        order = TaskOrder(
            kind=TaskKind.FINISH, round=terms.base.version, base=terms.base, counted=terms.counted
        )
        order, _ = self._gate.admit(order, model.body, None)
        report = client.finish(order, model)
        if report.declined:
            log_event("finish_failed", at="warning", reason=report.declined)
        raise WorkerExitError(after_stop(terms.reason))

    def _announce(self, client: Client | SimulatedClients) -> None:
        """Register again, now with the client's sample counts and task kinds."""
        abilities = self._gate.limit_abilities(client.abilities)
        welcome = self._session.register(
            replace(abilities, tasks=abilities.tasks | self._protection.kinds)
        )
        log_event(
            "registered",
            index=welcome.index,
            attempt=self._options.attempt,
            run_id=welcome.run_id,
            samples=client.abilities.samples,
        )

    def _carry_out(self, order: TaskOrder, client: Client | SimulatedClients) -> None:
        needs_base = order.kind not in {TaskKind.INIT, TaskKind.WAIT, TaskKind.STOP}
        if needs_base != (order.base is not None):
            raise WorkerExitError(
                ExitStatus(
                    ExitReason.INVALID,
                    f"an order to {order.kind} must have {'a' if needs_base else 'no'} base",
                )
            )
        if (
            order.kind in {TaskKind.INIT, TaskKind.TRAIN}
            and self._session.welcome.evaluator is not None
        ):
            raise WorkerExitError(
                ExitStatus(
                    ExitReason.INVALID,
                    f"this worker only evaluates, but the coordinator orders {order.kind}",
                )
            )
        match order.kind:
            case TaskKind.WAIT:
                return
            case TaskKind.STOP:
                raise WorkerExitError(after_stop(order.reason))
            case TaskKind.SUM:
                with self._heartbeat.activity(None):
                    answer = self._protection.answer(order)
                self._send(order, answer)
            case TaskKind.INIT | TaskKind.TRAIN | TaskKind.EVALUATE | TaskKind.FINISH:
                self._answer(order, client)

    def _answer(self, order: TaskOrder, client: Client | SimulatedClients) -> None:
        """Carry out an order and send the result.

        If the coordinator repeats the last order, send the same result again.
        """
        session = self._session.id
        known = next(
            (one for one in (self._last, self._finished) if one is not None and one.answers(order)),
            None,
        )
        if known is not None:
            log_event("resubmit", round=order.round)
        contribution = self._compute(order, client) if known is None else known.contribution
        if contribution is None:
            return
        if order.kind in {TaskKind.INIT, TaskKind.TRAIN} and not contribution.report.declined:
            self._last = _Answered(order, contribution)
        # A new session means that the coordinator was restarted. It will repeat the order when it
        # is ready for the answer.
        if self._session.id != session and order.kind is not TaskKind.EVALUATE:
            return
        if order.kind is TaskKind.EVALUATE or contribution.sealed is not None:
            contribution = self._protection.seal(order, contribution)
        self._send(order, contribution)

    def _compute(self, order: TaskOrder, client: Client | SimulatedClients) -> Contribution | None:
        """Let the client carry out an order. Return None if the result is no longer needed."""
        with self._heartbeat.activity(order.round) as activity:
            model = self._download(order)
            request = (
                self._read_request(model)
                if model is not None and order.kind is TaskKind.TRAIN
                else None
            )
            order, stored = self._gate.admit(order, None if model is None else model.body, request)
            if stored is not None:
                return self._restore(order, stored, model, request)
            order = self._protection.begin(order, None if model is None else model.body)
            if model is None:
                contribution: Contribution | None = client.initialize(order)
            elif order.kind is TaskKind.TRAIN:
                contribution = (
                    None
                    if activity.superseded.is_set()
                    else self._train(order, client, model, request, activity)
                )
            elif order.kind is TaskKind.EVALUATE:
                with self._timer.watching("evaluation", order.stall_seconds, activity.superseded):
                    contribution = Contribution(client.evaluate(order, model))
            else:
                contribution = self._finish(order, client, model, activity)
            if contribution is not None and (
                order.kind is TaskKind.FINISH
                or contribution.report.declined
                or not activity.superseded.is_set()
            ):
                contribution = self._gate.settle(order, contribution)
                if order.kind is TaskKind.FINISH:
                    self._finished = _Answered(order, contribution)
        if self._stopping.is_set():
            return None
        if contribution is not None and not activity.superseded.is_set():
            return contribution
        log_event("superseded", round=order.round, done=activity.done)
        if order.kind is TaskKind.TRAIN:
            self._observer.task_ended("superseded", epochs=activity.done * _epochs(order))
        self._session.heartbeat(order.round, activity.done, wait=False)
        return None

    def _restore(
        self,
        order: TaskOrder,
        stored: Contribution,
        model: WeightsFile | None,
        request: RequestFile | None,
    ) -> Contribution:
        """Return an answer that the gate has stored, ready to be sent again."""
        log_event("resubmit", round=order.round)
        if model is not None:
            self._protection.begin(order, model.body)
        if model is None or stored.weights is None or self._protection.codec is None:
            return stored
        base = model if request is None else request.blank_reply()
        update = Update(
            ModelBytes(base.layout, stored.weights),
            ModelBytes(base.layout, base.body),
            stored.report.samples,
        )
        sealed = self._protection.codec.encode(update)
        assert isinstance(sealed, SealedUpdate), "it has passed the same checks before"
        return replace(stored, sealed=sealed)

    def _finish(
        self,
        order: TaskOrder,
        client: Client | SimulatedClients,
        model: WeightsFile,
        activity: Activity,
    ) -> Contribution | None:
        if order.baseline is None or self._baselines is None:
            report: UpdateReport | None = client.finish(order, model)
        else:
            start = WeightsFile(self._versions.download(order.baseline.start))
            with self._timer.watching("evaluation", order.stall_seconds, activity.superseded):
                federated = self._baselines.evaluate_final(order, model)
            finished = client.finish(order, model.copy())
            with self._timer.watching(
                "baseline training", order.stall_seconds, activity.superseded
            ):
                report = self._baselines.compare(order, finished, start, federated, activity)
        return None if report is None else Contribution(report)

    def _download(self, order: TaskOrder) -> WeightsFile | None:
        """Download the global model of an order.

        The previous model's memory is reused, unless the task still refers to it.
        """
        self._protection.forget()
        self._last = None
        previous, self._model = self._model, None
        buffer = None if previous is None else previous.take_buffer()
        del previous
        self._model = (
            None if order.base is None else WeightsFile(self._versions.fetch(order.base, buffer))
        )
        return self._model

    def _read_request(self, model: WeightsFile) -> RequestFile | None:
        """Return the strategy's request in a downloaded file, or None for plain training.

        The worker exits if the job's terms do not allow the request.
        """
        welcome = self._session.welcome
        if welcome.methods is None:
            return None
        request = RequestFile.read(model)
        method = "train" if request is None else request.call.method
        if method not in welcome.methods:
            raise WorkerExitError(
                ExitStatus(
                    ExitReason.INVALID,
                    f"the coordinator calls {method[:64]!r}, which is not in strategy.methods",
                )
            )
        if request is not None:
            refuse_conflicts([*self._in_effect, *request.options])
        return request

    def _train(
        self,
        order: TaskOrder,
        client: Client | SimulatedClients,
        model: WeightsFile,
        request: RequestFile | None,
        activity: Activity,
    ) -> Contribution | None:
        action = (
            "training"
            if request is None or request.call.method == "train"
            else f"{request.call.method}()"
        )
        try:
            with self._timer.watching(action, order.stall_seconds, activity.superseded):
                contribution = client.train(
                    order, model if request is None else request.blank_reply(), activity, request
                )
        except WorkerExitError as error:
            if isinstance(error.__cause__, SystemExit) and self._stopping.wait(_SIGNAL_SECONDS):
                return None  # Lightning's trainer turns a signal into SystemExit
            self._observer.task_ended("failed")
            raise
        if contribution is None or contribution.report.declined:
            return contribution
        report = contribution.report
        self._observer.task_ended(
            "submitted", epochs=_epochs(order), seconds=report.seconds, loss=report.train_loss
        )
        return contribution

    def _send(self, order: TaskOrder, contribution: Contribution) -> None:
        """Send an answer, and log what became of an update."""
        reply, upload_seconds = self._session.send(
            order, contribution, self._heartbeat.activity(None)
        )
        # Keys, shares and signatures.
        is_step = order.kind is TaskKind.SUM and contribution.body is None
        if (
            is_step
            or order.kind in {TaskKind.EVALUATE, TaskKind.FINISH}
            or contribution.report.declined
        ):
            return
        # It would be rejected again, but a newly trained update may not be.
        if reply.result == Result.REJECTED:
            self._last = None
            self._protection.forget()
        train_s, upload_s = round(contribution.report.seconds, 3), round(upload_seconds, 3)
        log_event(
            "update",
            round=order.round,
            result=reply.result,
            reason=reply.reason or None,
            train_s=train_s,
            upload_s=upload_s,
        )


def _epochs(order: TaskOrder) -> float:
    return 1.0 if order.work is None else order.work.epochs
