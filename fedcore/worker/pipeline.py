"""The way of one order through a worker: check, download, admit, run, record, protect, send.

`OrderPipeline.carry_out` and `OrderPipeline._answer` show all steps, and the other methods follow
in the same order. The gate admits an order only after the download, because it charges the order
under the checksum of the model. It records an answer before the masks are added, because a
repeated order gets the same update under new masks. The client state of a large update is saved
while the later steps go on; see `fedcore.worker.saved_work.state_saver`.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore.aggregation.codecs.codec import SealedUpdate
from fedcore.aggregation.tensors.request import RequestFile
from fedcore.aggregation.tensors.update import ModelBytes, Update
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import after_stop
from fedcore.client.lifecycle import Contribution
from fedcore.client.task_runner import base_id, describe_training, ordered_epochs
from fedcore.protocol.caveats import CaveatKind, CaveatList
from fedcore.protocol.messages import STATE_NOT_SAVED, OrderKind, UpdateReport
from fedcore.protocol.reasons import Result
from fedcore.worker.assembly import refuse_conflicts
from fedcore.worker.saved_work.state_saver import StateSaver

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from fedcore._util.files.scratch import Buffer
    from fedcore.client.activity import Activity
    from fedcore.client.transport.observer import Observer
    from fedcore.protocol.messages import Order
    from fedcore.worker.assembly import WorkerAssembly
    from fedcore.worker.downloads import ModelDownloader
    from fedcore.worker.gate import Gate
    from fedcore.worker.heartbeat import HeartbeatThread
    from fedcore.worker.session import Session
    from fedcore.worker.signals import SignalHandler
    from fedcore.worker.stalls import StallTimer
    from fedcore.worker.sums import WorkerSums


_SIGNAL_SECONDS = 1.0
"""Maximum time from a signal until another thread sets ``leaving``."""
_KINDS_WITH_WEIGHTS = {OrderKind.INIT, OrderKind.TRAIN}
"""The orders that a worker answers with weights."""
_KINDS_WITHOUT_BASE = {OrderKind.INIT, OrderKind.WAIT, OrderKind.STOP}
_MAX_METHOD_CHARS = 64
"""How much of an unknown method's name an error message quotes."""


@dataclass(frozen=True, slots=True)
class _AnsweredOrder:
    """An order with its answer, kept in case a restarted coordinator repeats the order."""

    order: Order
    answer: Contribution

    def is_repeated_by(self, order: Order) -> bool:
        """Return whether another order asks for the same thing."""
        return _identity(order) == _identity(self.order)


def _identity(order: Order) -> tuple[object, ...]:
    return order.kind, order.round, base_id(order), order.counted, order.clients


class OrderPipeline:
    """Carries out the coordinator's orders, one at a time, for a worker that has joined a job.

    The parameters are parts of `fedcore.worker.worker.WorkerLoop`.
    """

    def __init__(
        self,
        assembly: WorkerAssembly,
        *,
        gate: Gate,
        session: Session,
        downloader: ModelDownloader,
        sums: WorkerSums,
        heartbeat: HeartbeatThread,
        timer: StallTimer,
        observer: Observer,
        signals: SignalHandler,
    ) -> None:
        """Keep the worker's parts, and start without any remembered answer."""
        self._client = assembly.client
        self._upload = assembly.upload
        self._protection = assembly.protection
        self._baselines = assembly.baselines
        self._saved_work = assembly.saved_work
        self._options_in_effect = assembly.options_in_effect
        self._allocate_model = assembly.allocate_model
        self._await_process = assembly.await_process
        self._reload = assembly.reload
        self._confirm_state = assembly.confirm_state
        self._saver = StateSaver(timer)
        self._gate = gate
        self._session = session
        self._downloader = downloader
        self._sums = sums
        self._heartbeat = heartbeat
        self._timer = timer
        self._observer = observer
        self._leaving = signals.leaving
        self._stopping = signals.stopping
        self.is_in_masked_sum = False
        """Whether the last answer was part of a masked sum, so that further steps may follow."""
        self._last_update: _AnsweredOrder | None = None
        """The worker's latest update or initial weights. They are kept until the next download."""
        self._last_finish: _AnsweredOrder | None = None
        """The answer to the order that has handed the final model to the task."""
        self._model: WeightsFile | None = None
        """The last download, whose memory is reused for the next one."""

    def close(self) -> None:
        """Finish saving the client state, if that is under way."""
        self._saver.close()

    def carry_out(self, order: Order) -> None:
        """Carry out an order and send the answer.

        Raises
        ------
        WorkerExitError
            The order is to stop, it is refused, or the task has failed.
        SessionLostError, ModelGoneError, TaskInterruptedError
            The worker has to ask for its next order.
        """
        # 1. Check the order by itself.
        self._check(order)
        if order.kind is OrderKind.WAIT:
            return
        if order.kind is OrderKind.STOP:
            raise WorkerExitError(after_stop(order.reason))
        self._follow_run()

        # A step of secure aggregation needs neither a model nor the task.
        if order.kind is OrderKind.SUM:
            with self._heartbeat.activity(None):
                step_answer = self._protection.answer(order)
            self._send(order, step_answer)
            return

        # A restarted coordinator repeats its last order, and gets the same answer again.
        earlier_answer = self._recall(order)
        if earlier_answer is not None:
            log_event("resubmit", round=order.round)
            self._send(order, self._protect(order, earlier_answer))
            return

        self._answer(order)

    def _answer(self, order: Order) -> None:
        """Take an order for the task through the remaining steps."""
        self.is_in_masked_sum = False
        session_id = self._session.id
        with self._heartbeat.activity(order.round) as activity:
            self._saver.wait()  # a round may close without waiting for this worker's state
            # 2. Download the global model, which may carry a strategy's request.
            model = self._download(order)
            request = self._read_request(order, model)

            # 3. Admit: the gate and then the protection may refuse the order, or change it.
            admitted, answer = self._gate.admit(order, _body_of(model), request)
            # A site's gate returns an answer if it has stored one for the same order. Any other
            # worker keeps its own.
            answer = answer or self._saved_work.recall(admitted)
            if answer is not None:
                answer = self._reuse_stored(admitted, answer, model, request)
                has_run_task = False
            else:
                # Secure aggregation checks the order, and hashes the model before the task
                # overwrites it.
                admitted = self._protection.begin(admitted, _body_of(model))
                # 4. Run the task.
                answer = self._run(admitted, model, request, activity)
                # 5. Record its answer at the gate.
                answer = self._record(admitted, answer, activity)
                has_run_task = True

        is_too_late = self._stopping.is_set() or activity.superseded.is_set()
        if answer is None or (has_run_task and is_too_late):
            self._abandon(admitted, activity)
            return
        if order.kind in _KINDS_WITH_WEIGHTS and not answer.report.declined:
            self._last_update = _AnsweredOrder(order, answer)
        # A new session means that the coordinator was restarted. It will repeat the order when it
        # is ready, and then gets the remembered answer. An evaluation is not remembered, so it is
        # sent now.
        if self._session.id != session_id and order.kind is not OrderKind.EVALUATE:
            return

        # 6. Protect: secure aggregation holds the answer back, and offers keys instead.
        answer = self._protect(order, answer)
        # 7. Send. The session has the gate clear each message.
        self._send(order, answer)

    # -- 1. check ----------------------------------------------------------------------------------

    def _check(self, order: Order) -> None:
        """Raise `WorkerExitError` if an order is malformed, or not for this kind of worker."""
        needs_base = order.kind not in _KINDS_WITHOUT_BASE
        if needs_base and order.base is None:
            raise WorkerExitError.invalid(f"an order to {order.kind} must have a base")
        if not needs_base and order.base is not None:
            raise WorkerExitError.invalid(f"an order to {order.kind} must have no base")
        only_evaluates = self._session.welcome.evaluator is not None
        if only_evaluates and order.kind in _KINDS_WITH_WEIGHTS:
            raise WorkerExitError.invalid(
                f"this worker only evaluates, but the coordinator orders {order.kind}"
            )

    def _follow_run(self) -> None:
        """Begin anew if the coordinator has, as it does after losing its checkpoints."""
        run_id = self._session.welcome.run_id
        self._timer.follow_run(run_id)
        if run_id == self._client.run_id:
            return
        log_event("run_replaced", at="warning", run_id=run_id, previous=self._client.run_id)
        with self._heartbeat.activity(None):
            self._saver.wait()
        self._client.begin_run(run_id)
        self._last_update = self._last_finish = None

    def _recall(self, order: Order) -> Contribution | None:
        """Return the answer that this process still has for the same order, if any."""
        for answered in (self._last_update, self._last_finish):
            if answered is not None and answered.is_repeated_by(order):
                return answered.answer
        return None

    # -- 2. download -------------------------------------------------------------------------------

    def _download(self, order: Order) -> WeightsFile | None:
        """Download the global model of an order; None if the order has none."""
        buffer = self._release_model()
        if order.base is None:
            return None
        if buffer is None:
            buffer = self._allocate_model(order.base.bytes)
        self._model = WeightsFile(self._downloader.fetch(order.base, buffer))
        self._sums.check_model(self._model.layout.totals)
        return self._model

    def _release_model(self) -> Buffer | None:
        """Drop the previous model, and return its memory unless the task still refers to it."""
        # The last update was written over that model.
        self._protection.forget()
        self._last_update = None
        previous = self._model
        self._model = None
        return None if previous is None else previous.take_buffer()

    def _read_request(self, order: Order, model: WeightsFile | None) -> RequestFile | None:
        """Return the strategy's request in a downloaded file, or None if there is none.

        The worker exits if the job's terms do not allow the request.
        """
        methods = self._session.welcome.methods
        if order.kind is not OrderKind.TRAIN or model is None or methods is None:
            return None
        request = RequestFile.read(model)
        method = "train" if request is None else request.call.method
        if method not in methods:
            quoted = repr(method[:_MAX_METHOD_CHARS])
            raise WorkerExitError.invalid(
                f"the coordinator calls {quoted}, which is not in strategy.methods"
            )
        if request is not None:
            refuse_conflicts([*self._options_in_effect, *request.options])
        return request

    # -- 3. admit ----------------------------------------------------------------------------------

    def _reuse_stored(
        self,
        order: Order,
        stored: Contribution,
        model: WeightsFile | None,
        request: RequestFile | None,
    ) -> Contribution:
        """Return an answer that was stored earlier, ready to be sent again; or else a decline."""
        # An earlier process may have died between storing its answer and saving the state. That
        # answer must not count, and a second one would reveal more of the records.
        if stored.report.has_state and not self._confirm_state(order.round):
            why = "the worker stopped before it had saved its state, so it sits this round out"
            log_event("declined", at="warning", round=order.round, reason=why)
            return Contribution(UpdateReport(base=base_id(order), declined=STATE_NOT_SAVED))

        log_event("resubmit", round=order.round)
        if model is None:
            return stored
        # As for a new answer, secure aggregation checks the order and binds its keys to the model.
        self._protection.begin(order, model.body)
        if stored.weights is None or self._protection.codec is None:
            return stored

        # The weights were stored plain, so they have to be encoded for the masks again. The update
        # is their difference from the file that the task has started with.
        base = model if request is None else request.blank_reply()
        update = Update(
            ModelBytes(base.layout, stored.weights),
            ModelBytes(base.layout, base.body),
            self._upload.weight(stored.report),
        )
        sealed = self._protection.codec.encode(update)
        assert isinstance(sealed, SealedUpdate), "the update has passed the same checks before"
        return replace(stored, sealed=sealed)

    # -- 4. run ------------------------------------------------------------------------------------

    def _run(
        self,
        order: Order,
        model: WeightsFile | None,
        request: RequestFile | None,
        activity: Activity,
    ) -> Contribution | None:
        """Let the client carry out an order. Return None if its work was cut short."""
        # This comes first, so that time in a scheduler's queue does not count as work.
        self._await_process(order, activity)
        # Only the order to create the initial weights comes without a model.
        if model is None:
            return self._client.initialize(order)
        if order.kind is OrderKind.TRAIN:
            return self._train(order, model, request, activity)
        if order.kind is OrderKind.EVALUATE:
            with self._watching("evaluation", order, activity):
                return Contribution(self._client.evaluate(order, model))
        return self._finish(order, model, activity)

    def _train(
        self, order: Order, model: WeightsFile, request: RequestFile | None, activity: Activity
    ) -> Contribution | None:
        """Train, or answer a strategy's request, and count the outcome in the metrics.

        Return None if the work was superseded, or if a signal has stopped it.
        """
        # The round may have ended during the download.
        if activity.superseded.is_set():
            return None
        action = describe_training(request)
        try:
            with (
                self._session.training(),
                self._saved_work.checkpointing(order, activity),
                self._watching(action, order, activity),
            ):
                # The task overwrites this file with its result.
                file = model if request is None else request.blank_reply()
                answer = self._client.train(order, file, activity, request)
        except WorkerExitError as error:
            # Lightning's trainer turns a signal into SystemExit, which is no failure of the task.
            # Another thread sets `_leaving` after a signal, so give that thread a moment.
            if isinstance(error.__cause__, SystemExit) and self._leaving.wait(_SIGNAL_SECONDS):
                return None
            self._observer.training_ended("failed")
            raise
        if answer is None or answer.report.declined:
            return answer
        self._observer.training_ended(
            "submitted",
            epochs=answer.report.fraction * self._epochs(order),
            seconds=answer.report.seconds,
            loss=answer.report.train_loss,
        )

        # Add a caveat if the worker saves checkpoints less often than the job asks.
        if not self._saved_work.has_rare_checkpoints:
            return answer
        caveats = CaveatList(answer.report.caveats)
        caveats.add(CaveatKind.RARE_CHECKPOINTS)
        return replace(answer, report=answer.report.model_copy(update={"caveats": tuple(caveats)}))

    def _epochs(self, order: Order) -> float:
        """Return the epochs of an order; 0 if the job counts steps."""
        return 0.0 if self._session.welcome.local_steps else ordered_epochs(order)

    def _finish(self, order: Order, model: WeightsFile, activity: Activity) -> Contribution | None:
        """Hand the final model to the task, and compare it with the baselines if ordered to."""
        if order.baseline is None or self._baselines is None:
            return Contribution(self._client.finish(order, model))

        initial_model = WeightsFile(self._downloader.download(order.baseline.start))
        with self._watching("evaluation", order, activity):
            federated = self._baselines.evaluate_final(order, model)
        finished = self._client.finish(order, model.copy())
        with self._watching("baseline training", order, activity):
            report = self._baselines.compare(order, finished, initial_model, federated, activity)
        return None if report is None else Contribution(report)

    def _watching(
        self, action: str, order: Order, activity: Activity
    ) -> AbstractContextManager[None]:
        """Return the context in which the worker is restarted if its task stalls."""
        deadline = 0.0 if order.work is None else order.work.deadline_seconds
        return self._timer.watching(action, order.stall_seconds, activity.superseded, deadline)

    # -- 5. record ---------------------------------------------------------------------------------

    def _record(
        self, order: Order, answer: Contribution | None, activity: Activity
    ) -> Contribution | None:
        """Let the gate record the task's answer, and return what may be sent of it."""
        if answer is None:
            return None
        # The task has the final model now, even if the coordinator no longer waits for the answer.
        if order.kind is OrderKind.FINISH:
            answer = self._gate.settle(order, answer)
            self._last_finish = _AnsweredOrder(order, answer)
            return answer
        # Superseded work may be incomplete, so the gate does not record it. A refusal is always
        # recorded, because it counts as a failed request.
        if activity.superseded.is_set() and not answer.report.declined:
            return answer
        answer = self._gate.settle(order, answer)
        if order.kind is OrderKind.TRAIN:
            self._saved_work.keep(order, answer)
        # The state comes second, because the upload has to wait only for the stored answer.
        if answer.save_state is not None:
            self._saver.start(answer.save_state)
        return replace(answer, save_state=None)

    def _abandon(self, order: Order, activity: Activity) -> None:
        """Report how far superseded work has got, unless the worker is stopping."""
        if self._stopping.is_set():
            return
        log_event("superseded", round=order.round, done=activity.done)
        if order.kind is OrderKind.TRAIN:
            self._observer.training_ended("superseded", epochs=activity.done * self._epochs(order))
        self._session.heartbeat(order.round, activity.done, wait=False)
        self._reload_task(order)

    def _reload_task(self, order: Order) -> None:
        """After a training that came too late, let a script load before it asks for an order."""
        if order.kind is not OrderKind.TRAIN or self._leaving.is_set():
            return
        # Most calls return at once, so their times must not shorten the limit for hanging.
        is_untimed = threading.Event()
        is_untimed.set()
        with self._heartbeat.activity(None):
            self._saver.wait()
            with self._timer.watching("loading", None, is_untimed):
                self._reload(order.round)

    # -- 6. protect --------------------------------------------------------------------------------

    def _protect(self, order: Order, answer: Contribution) -> Contribution:
        """Return what to send for an answer. Only updates and evaluations can be masked."""
        if order.kind is OrderKind.EVALUATE or answer.sealed is not None:
            return self._protection.seal(order, answer)
        return answer

    # -- 7. send -----------------------------------------------------------------------------------

    def _send(self, order: Order, answer: Contribution) -> None:
        """Send an answer, and log what became of an update."""
        self.is_in_masked_sum = answer.report.sum is not None
        busy = self._heartbeat.activity(None)
        reply, upload_seconds = self._session.send(order, answer, busy, self._saver)
        if not _is_update(order, answer):
            return
        # Forget a rejected update, so that a repeated order trains a new one. The same update
        # would be rejected again.
        if reply.result == Result.REJECTED:
            self._last_update = None
            self._saved_work.forget_update()
            self._protection.forget()
        log_event(
            "update",
            round=order.round,
            result=reply.result,
            reason=reply.reason or None,
            train_s=round(answer.report.seconds, 3),
            upload_s=round(upload_seconds, 3),
        )
        if reply.result == Result.STALE:
            self._reload_task(order)


def _body_of(model: WeightsFile | None) -> memoryview | None:
    return None if model is None else model.body


def _is_update(order: Order, answer: Contribution) -> bool:
    """Return whether an answer has weights, or offers the keys that will mask them."""
    if answer.report.declined:
        return False
    # The other steps of secure aggregation send shares and signatures.
    if order.kind is OrderKind.SUM:
        return answer.body is not None
    return order.kind in _KINDS_WITH_WEIGHTS
