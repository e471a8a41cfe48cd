"""Run the user's task: pass it the weights, check what it returns, and turn its errors into the
worker's exit status.
"""

from __future__ import annotations

import time
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore._util.files.sync import write_atomically
from fedcore._util.process.log import log_event, log_failure
from fedcore.aggregation.tensors.errors import WeightsMismatchError
from fedcore.aggregation.tensors.request import RequestFile, model_file, model_tensors
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.activity import Abilities
from fedcore.client.errors import EmptyClientError, WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause
from fedcore.client.metrics import read_evaluation, read_training
from fedcore.client.state_dir import seed_secret
from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.pooling import ClientMetrics
from fedcore.protocol.causes import Decline
from fedcore.protocol.messages import MAX_REASON_CHARS, MAX_SAMPLES, TaskKind, UpdateReport
from fedcore.tasks.client_methods import call_method, list_methods
from fedcore.tasks.errors import (
    DeclinedError,
    InvalidParameterError,
    NotPrivateError,
    TaskRefusedError,
    TaskSetupError,
    describe_error,
)
from fedcore.tasks.progress import report_progress
from fedcore.tasks.seeds import seeded
from fedcore.tasks.task import Context, Work, creating_task

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path
    from threading import Event

    from fedcore.client.activity import Activity
    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.messages import TaskOrder, Welcome
    from fedcore.tasks.private_steps import PrivateSteps
    from fedcore.tasks.task import Task, Trained, Weights


class TaskRunner:
    """Creates the user's task, and calls it with seeded random numbers and error handling.

    A job with differential privacy needs the subclass
    `fedcore.privacy.task_runner.PrivateTaskRunner`.

    Parameters
    ----------
    create_task : callable (Context) -> Task
        The entrypoint.
    welcome : Welcome
        The coordinator's answer to the registration, with the job's parameters.
    options : WorkerOptions
        The worker's options, such as the data directory.
    state_dir : Path
        Folder in which the task keeps its state. It is created if the task asks for it.
    rounded : callable (samples) -> int
        Rounds a sample count to the precision that the site is willing to reveal.
    is_baseline : bool
        See `fedcore.tasks.Context`.

    Raises
    ------
    EmptyClientError
        The task has no training samples.
    WorkerExitError
        The task cannot be created, or does not fit the job.
    """

    _EVALUATE = "evaluate"
    """The task's method for evaluation."""

    def __init__(
        self,
        create_task: Callable[[Context], Task],
        welcome: Welcome,
        options: WorkerOptions,
        state_dir: Path,
        rounded: Callable[[int], int] = int,
        *,
        is_baseline: bool = False,
    ) -> None:
        self._slow = options.slow
        self._model_file = options.model_file
        self._parameters = welcome.parameters
        self._has_strategy = welcome.methods is not None
        trains = welcome.evaluator is None
        index = welcome.index if welcome.evaluator is None else welcome.replicas + welcome.evaluator
        self._seeds, self._secret = (
            (welcome.seed, index),
            seed_secret(options, private=welcome.privacy is not None),
        )
        self.state: Weights = {}
        """The task's ``context.state``."""
        context = _Context(
            state=self.state,
            index=index,
            replicas=welcome.replicas,
            seed=welcome.seed,
            parameters=welcome.parameters,
            data_dir=options.data_dir,
            job_dir=options.job_dir,
            planned_epochs=welcome.planned_epochs,
            is_baseline=is_baseline,
            state_dir=state_dir,
            dataset=options.dataset,
            log=lambda line: log_event("task", message=line),
            private=welcome.privacy is not None if trains else bool(welcome.trained_privately),
        )
        seeding = seeded("create", *self._seeds, secret=self._secret, is_setup=True)
        with self._user_code("creating the task"), creating_task(context), seeding:
            self._task = create_task(context)
            counts = (
                self._task.samples() if trains else 0,
                self._task.eval_samples() if hasattr(self._task, "eval_samples") else 0,
            )
            samples, eval_samples = (1 if count is None else int(count) for count in counts)
            fingerprint = (
                str(self._task.fingerprint()) if hasattr(self._task, "fingerprint") else ""
            )
            batch_size = (
                int(self._task.private_batch_size())
                if trains and hasattr(self._task, "private_batch_size")
                else 0
            )
        if not trains and not (eval_samples > 0 and hasattr(self._task, "evaluate")):
            message = (
                "this worker only evaluates (workers.evaluators), but its task has no validation "
                "samples; see context.evaluate_only"
            )
            raise WorkerExitError(
                ExitStatus(ExitReason.INVALID, message, cause=PublicCause.NO_DATA)
            )
        if trains and not 1 <= samples <= MAX_SAMPLES:
            message = (
                f"the task's samples() returned {samples}; a worker needs 1 to {MAX_SAMPLES} "
                "training samples"
            )
            if samples == 0:
                raise EmptyClientError(
                    ExitStatus(ExitReason.INVALID, message, cause=PublicCause.NO_DATA)
                )
            raise WorkerExitError(ExitStatus(ExitReason.INVALID, message))
        self._unknown_counts = None in counts
        samples, eval_samples = self._admit(
            welcome, options, samples, eval_samples, batch_size, rounded
        )
        kinds = {TaskKind.INIT, TaskKind.TRAIN} if trains else set()
        if trains and welcome.methods is not None:
            if missing := sorted({*welcome.methods} - {*list_methods(self._task)}):
                message = (
                    f"strategy.methods names {', '.join(missing)}, but the task has no such "
                    "method with @fedcore.tasks.client_method"
                )
                raise WorkerExitError(ExitStatus(ExitReason.INVALID, message))
            kinds -= set() if hasattr(self._task, "initial_weights") else {TaskKind.INIT}
        if eval_samples > 0 and hasattr(self._task, self._EVALUATE):
            kinds.add(TaskKind.EVALUATE)
        self._index, self._independent = (
            welcome.index,
            TaskKind.EVALUATE in kinds and options.has_independent_rows(context),
        )
        self.wants_accepted = getattr(self._task, "accepted", None) is not None
        # The task learns whether its last update was aggregated only from a later order, so make
        # sure that there is one.
        needs_order = welcome.baselines or (self.wants_accepted and TaskKind.EVALUATE not in kinds)
        if hasattr(self._task, "finish") or self._model_file is not None or needs_order:
            kinds.add(TaskKind.FINISH)
        self.abilities = Abilities(
            samples,
            max(eval_samples, 0),
            frozenset(kinds),
            fingerprint,
            private=welcome.privacy is not None,
            samples_unknown=counts[0] is None,
            eval_samples_unknown=counts[1] is None,
            whole_epochs=getattr(self._task, "whole_epochs", False) is True,
        )

    @property
    def task(self) -> Task:
        """The user's task."""
        return self._task

    def _admit(
        self,
        welcome: Welcome,
        options: WorkerOptions,
        samples: int,
        eval_samples: int,
        batch_size: int,
        rounded: Callable[[int], int],  # noqa: ARG002 - for the subclass
    ) -> tuple[int, int]:
        """Check that job, worker and task agree on differential privacy, and return the numbers of
        samples to register.

        ``batch_size`` is that of the task's private steps, or 0 if it makes none.
        """
        assert welcome.privacy is None, "a private job needs PrivateTaskRunner"
        if batch_size or options.epsilon_ceiling is not None:
            message = (
                f"this {'task' if batch_size else 'worker'} trains only with differential "
                "privacy; set spec.privacy"
            )
            raise WorkerExitError(ExitStatus(ExitReason.INVALID, message))
        return samples, eval_samples

    def initialize(self, order: TaskOrder) -> tuple[WeightsFile, UpdateReport]:
        """Create the initial weights.

        With ``order.layout_only``, the tensors are empty, and convey only names, order and roles.
        """
        with (
            self._user_code("creating the initial weights"),
            seeded("init", order.seed, is_setup=True),
        ):
            try:
                weights = (
                    self._task.initial_weights(order.seed)
                    if hasattr(self._task, "initial_weights") or not order.layout_only
                    else {}
                )
            except NotImplementedError:
                if not order.layout_only:
                    raise
                weights = {}  # the task relies on the start file
            roles = getattr(weights, "roles", None)
            if roles is not None:
                roles = {name: role for name, role in roles.items() if name in weights}
            if hasattr(self._task, "roles"):
                roles = {**(roles or {}), **self._task.roles()}
            if order.layout_only:
                weights = {name: np.empty(0, np.float32) for name in (*weights, *(roles or ()))}
            elif not weights:
                raise TaskSetupError("initial_weights() returned no tensors")
            return WeightsFile.encode(weights, roles), UpdateReport(
                base="", samples=self.abilities.samples
            )

    def accepted(self, round_number: int) -> None:
        """Tell the task that its update for this round was aggregated."""
        with self._user_code("accepted"):
            self._task.accepted(round_number)  # type: ignore[attr-defined]  # called only if `wants_accepted`

    def train(
        self,
        order: TaskOrder,
        file: WeightsFile,
        activity: Activity,
        request: RequestFile | None = None,
    ) -> UpdateReport:
        """Train from the weights in ``file`` and write the new ones to it; evaluate the global
        model first if the order requests it.

        If the activity is superseded meanwhile, the caller must discard the report and the file.
        With a strategy's ``request``, ``file`` is the blank reply to fill in, and the task may
        decline.
        """
        trained, report = self._train(order, file, activity, request)
        if trained is None:
            return report
        with self._user_code("training"):
            training = read_training(trained)
        return UpdateReport(**(report.model_dump(exclude_unset=True) | training.training_fields()))

    def _train(
        self,
        order: TaskOrder,
        file: WeightsFile,
        activity: Activity,
        request: RequestFile | None,
        private: PrivateSteps | None = None,
    ) -> tuple[Trained | None, UpdateReport]:
        """Return the task's result, or None if it has declined, and a report without the training's
        samples and metrics.
        """
        epochs = order.work.epochs if order.work is not None else 1.0
        evaluated = None
        # Evaluate on copies, because the task may fine-tune the model first.
        if order.evaluate and TaskKind.EVALUATE in self.abilities.tasks:
            state = {name: value.copy() for name, value in self.state.items()}
            evaluate = partial(self._evaluate, order=order, version=order.round - 1)
            evaluated = (
                file.use_copy(evaluate) if request is None else evaluate(request.arguments()[0])
            )
            self.state.clear()
            self.state.update(state)
        weights, extra = (file.tensors(), {}) if request is None else request.arguments()
        method, config = (
            ("train", {})
            if request is None
            else (request.call.method, deepcopy(request.call.config))
        )
        slowdown = _Slowdown(self._slow, activity.superseded)

        def superseded() -> bool:
            slowdown.wait()
            return activity.superseded.is_set()

        def report(done: float) -> None:
            activity.done = min(max(float(done), 0.0), 1.0)
            slowdown.wait()
            report_progress()

        began = time.monotonic()
        work = Work(
            epochs, order.seed, order.round, superseded, report, private, extra=extra, config=config
        )
        action = "training" if method == "train" else f"{method}()"
        with (
            self._user_code(action),
            self._seeded(
                "train", order.seed, inputs=[method, repr(config), epochs, weights, extra]
            ),
        ):
            try:
                samples = None if self.abilities.samples_unknown else self.abilities.samples
                trained = (
                    call_method(self._task, method, weights, work, samples)
                    if self._has_strategy
                    else self._task.train(weights, work)
                )
            except DeclinedError as error:
                log_event(
                    "declined", at="warning", round=order.round, method=method, reason=str(error)
                )
                return None, _report(
                    order, None, samples=0, declined=Decline.permanent(str(error)).text
                )
        slowdown.wait()
        seconds = time.monotonic() - began
        if not activity.superseded.is_set():
            with self._user_code(action):
                file.overwrite(trained.weights, method=method)
        return trained, _report(order, evaluated, seconds=seconds)

    def evaluate(self, order: TaskOrder, file: WeightsFile) -> UpdateReport:
        """Evaluate the weights in ``file`` on the validation data."""
        began = time.monotonic()
        evaluated = self._evaluate(model_tensors(file.tensors()), order, order.round)
        return _report(
            order, evaluated, samples=self.abilities.samples, seconds=time.monotonic() - began
        )

    def finish(self, order: TaskOrder, file: WeightsFile) -> UpdateReport:
        """Write the final weights to the model file, and give them to the task.

        An error is reported, and does not end the worker.
        """
        report, file = _report(order, None, samples=self.abilities.samples), model_file(file)
        try:
            with self._user_code("finish"), self._seeded("finish", inputs=[file.body]):
                if self._model_file is not None:
                    write_atomically(self._model_file, file.body, mode=0o600)
                if hasattr(self._task, "finish"):
                    self._task.finish(file.tensors())
        except WorkerExitError as error:
            return report.model_copy(update={"declined": error.status.message[:MAX_REASON_CHARS]})
        return report

    def _evaluate(self, weights: Weights, order: TaskOrder, version: int) -> ClientMetrics:
        # No validation data, or a private job that withholds its metrics.
        if TaskKind.EVALUATE not in self.abilities.tasks:
            return ClientMetrics(0, {})
        return self._evaluate_task(weights, order, version)

    def _evaluate_task(self, weights: Weights, order: TaskOrder, version: int) -> ClientMetrics:  # noqa: ARG002 - for the subclass
        with self._user_code("evaluation"), self._seeded("evaluate", version, inputs=[weights]):
            evaluated = self._task.evaluate(weights)  # type: ignore[attr-defined]  # ordered only from tasks that have it
            return read_evaluation(evaluated, self._index, independent=self._independent)

    def _seeded(self, *call: object, inputs: Sequence[object]) -> AbstractContextManager[None]:
        return seeded(*call, *self._seeds, secret=self._secret, inputs=[*inputs, self.state])

    @contextmanager
    def _user_code(self, action: str) -> Iterator[None]:
        """Turn an exception from user code into a `WorkerExitError`.

        Its message omits the exception's text, which may contain data.
        """
        try:
            yield
            # Report after each call: one order may make many, for simulated clients, for a
            # baseline, or to evaluate and then train.
            report_progress()
        except InvalidParameterError as error:
            message = describe_error(error)
            # The name and value appear in the job, so the coordinator already knows them.
            if error.name in self._parameters:
                message = (
                    f"spec.task.parameters.{error.name}: {self._parameters[error.name]!r} is not "
                    f"allowed ({message})"
                )
            raise WorkerExitError(
                ExitStatus(
                    ExitReason.INVALID, message, detail=str(error), cause=PublicCause.PARAMETER
                )
            ) from error
        except NotPrivateError as error:
            raise WorkerExitError(
                ExitStatus(ExitReason.INVALID, f"differential privacy: {error}")
            ) from error
        except WeightsMismatchError as error:
            raise WorkerExitError(
                ExitStatus(ExitReason.CRASHED, str(error), detail=error.detail)
            ) from error
        except MetricInputError as error:
            log_failure("task_failed", error, doing=action)
            raise WorkerExitError(
                ExitStatus(
                    ExitReason.CRASHED,
                    f"{action} failed: a metric got invalid input",
                    detail=str(error),
                )
            ) from error
        except TaskSetupError as error:
            log_failure("task_failed", error, doing=action)
            reason = (
                ExitReason.INVALID if isinstance(error, TaskRefusedError) else ExitReason.CRASHED
            )
            raise WorkerExitError(
                ExitStatus(reason, f"{action} failed: {error.message}", detail=error.detail)
            ) from error
        except BaseException as error:
            log_failure("task_failed", error, doing=action)
            raise WorkerExitError(
                ExitStatus(
                    ExitReason.CRASHED,
                    f"{action} failed: {describe_error(error)}",
                    detail=str(error),
                )
            ) from error


def ordered_epochs(order: TaskOrder) -> float:
    """Return for how many epochs an order asks the task to train."""
    return 1.0 if order.work is None else order.work.epochs


def describe_training(request: RequestFile | None) -> str:
    """Return how messages name the work of an order to train: "training", or a task's method."""
    if request is None or request.call.method == "train":
        return "training"
    return f"{request.call.method}()"


def _report(order: TaskOrder, evaluated: ClientMetrics | None, **fields: Any) -> UpdateReport:
    return UpdateReport(
        base="" if order.base is None else order.base.id,
        **(evaluated.evaluation_fields() if evaluated else {}),
        **fields,
    )


class _Context(Context):
    """A context that creates ``state_dir`` on first access: most tasks never use it, and a process
    may simulate thousands of clients.
    """

    def __getattribute__(self, name: str) -> Any:
        value = super().__getattribute__(name)
        if name == "state_dir":
            value.mkdir(mode=0o700, parents=True, exist_ok=True)
        return value


class _Slowdown:
    """Simulates a slow machine by stretching the time between calls to `wait` by ``factor``.

    Stops once ``interrupted`` is set.
    """

    def __init__(self, factor: float, interrupted: Event) -> None:
        self._factor = factor
        self._interrupted = interrupted
        self._last = time.monotonic()

    def wait(self) -> None:
        if self._factor > 1.0:
            self._interrupted.wait((time.monotonic() - self._last) * (self._factor - 1.0))
            self._last = time.monotonic()
