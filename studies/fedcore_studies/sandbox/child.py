"""The process in which a job's code runs at a site: it carries out the calls of `IsolatedTask`.

That code can replace anything here, so nothing in this module is a safeguard.
"""

from __future__ import annotations

import math
import os
import socket
import sys
import threading
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
from pydantic import TypeAdapter

from fedcore._util.process.memory import keep_freed_memory
from fedcore._util.text import printable
from fedcore.client.exit_status import CREATING_TASK, ExitReason, PublicCause
from fedcore.client.metrics import read_evaluation, read_training
from fedcore.client.task_profile import read_profile
from fedcore.client.task_runner import explain_failure, log_task_line
from fedcore.integrations.scripts.opacus import PrivacySpent
from fedcore.integrations.scripts.worker_side.task import ScriptTask
from fedcore.metrics.gain_interval import join_batches, keeping_samples
from fedcore.metrics.registry import SampleTerms
from fedcore.privacy.noise import GaussianMechanism
from fedcore.protocol.work_terms import WorkTerms
from fedcore.tasks.checkpoints import Checkpoints, StateGetter
from fedcore.tasks.client_methods import call_method, find_methods
from fedcore.tasks.context import Context, RunRules, creating_task
from fedcore.tasks.disclosure_thresholds import DatasetRules
from fedcore.tasks.errors import (
    DeclinedError,
    EntrypointError,
    describe_error,
    is_out_of_device_memory,
)
from fedcore.tasks.private_steps import PrivateSteps
from fedcore.tasks.seeds import current_secret, restore_secret_seed, seeded_like
from fedcore.tasks.stall_clock_reset import on_progress
from fedcore.tasks.sums import Parts, Sums, SumThreshold, describe_sum, list_parts, name_parts
from fedcore.tasks.task import Weights, Work
from fedcore.worker.diagnosis import concerns, list_origins
from fedcore.worker.entrypoint import load_code
from fedcore.worker.watchdog import die_with_parent
from fedcore_studies.sandbox import channel
from fedcore_studies.sandbox.messages import (
    MAX_TEXT_CHARS,
    TaskAnswer,
    TaskCall,
    TaskDemand,
    TaskFailure,
    TaskProgress,
)

if TYPE_CHECKING:
    from fedcore_studies.sandbox.channel import ArrayGroups

_Result: TypeAlias = "tuple[TaskAnswer, ArrayGroups]"
_PROGRESS_SECONDS = 0.05
_ACTIONS = {
    "create": CREATING_TASK,
    "fedcore_reload": CREATING_TASK,
    "initial_weights": "creating the initial weights",
    "train": "training",
    "fedcore_save_state": "training",
    "evaluate": "evaluation",
}


class _ProgressRelay:
    """Passes the task's progress on during a call, at most once in `_PROGRESS_SECONDS`."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._process_id = os.getpid()
        self._lock = threading.RLock()  # a task may report while it collects its state
        self._unsent = TaskProgress()
        self._due_at = math.inf
        self._next_offer_at = -math.inf
        self.demand = TaskDemand(superseded=False)

    def __enter__(self) -> None:
        self.demand = TaskDemand(superseded=False)
        self._unsent = TaskProgress()
        self._due_at = time.monotonic() + _PROGRESS_SECONDS

    def __exit__(self, *_error: object) -> None:
        with self._lock:
            self._due_at = math.inf

    def report(self, done: float | None = None) -> None:
        self._unsent.has_advanced = True
        if done is not None:
            self._unsent.done = max(0.0, float(done))
        self._exchange()

    def superseded(self) -> bool:
        self._exchange()
        return self.demand.superseded

    def time_is_up(self) -> bool:
        # This is never put off, because a repeated training has to stop at the same batch.
        self._unsent.can_stop = True
        self.flush()
        return self.demand.time_is_up or self.demand.superseded  # the latter may be news too

    def offer_checkpoint(self, get_state: StateGetter) -> bool:
        """Send the task's state if the worker wants it, and return whether it was saved."""
        # A worker that is stopping wants it at once.
        is_too_soon = time.monotonic() < self._next_offer_at and not self.demand.superseded
        if is_too_soon or os.getpid() != self._process_id:
            return False
        with self._lock:
            self._unsent.offers_checkpoint = True
            self._send({})
            if self.demand.wants_checkpoint:
                self._due_at = math.inf  # the worker expects no report until it has the state
                self._send({"checkpoint": get_state()})
        self._next_offer_at = time.monotonic() + _PROGRESS_SECONDS
        return self.demand.has_saved

    def add_up(self, name: str, arrays: Parts) -> Parts:
        """Return the totals of arrays."""
        describe_sum(name, arrays)
        with self._lock:
            self._unsent.sum_name = name
            reply = self._send({"sum": name_parts(arrays)})
            return list_parts(reply["sum"])

    def flush(self) -> None:
        self._exchange(early_by=_PROGRESS_SECONDS)

    def _exchange(self, early_by: float = 0.0) -> None:
        # A forked data loader must stay off the connection.
        if os.getpid() != self._process_id:
            return
        with self._lock:
            if time.monotonic() + early_by >= self._due_at:
                self._send({})

    def _send(self, arrays: ArrayGroups) -> ArrayGroups:
        """Send what the task has reported, wait for the worker's demand, and return its arrays."""
        channel.send(self._connection, self._unsent, arrays)
        text, received = channel.receive(self._connection, math.inf, {})
        self.demand = TaskDemand.model_validate_json(text)
        self._unsent = TaskProgress()
        self._due_at = time.monotonic() + _PROGRESS_SECONDS
        return received


class TaskServer:
    """Has a method for each `TaskCall`, which takes the call's arrays and arguments."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._progress = _ProgressRelay(connection)
        on_progress(self._progress.report)
        self._state: Weights = {}
        self._task: Any = None

    def answer_next(self) -> None:
        """Wait for a call and answer it. Raise `ConnectionError` if the worker has gone."""
        text, arrays = channel.receive(self._connection, math.inf, {}, max_json_bytes=math.inf)
        call = TaskCall.model_validate_json(text)
        # Take over the client state from the worker. Do so in place, since the task holds the dict.
        self._state.clear()
        self._state.update(arrays["state"])
        try:
            with self._progress, seeded_like(call.seed):
                handler = getattr(self, f"_{call.method}")  # such as `_create`
                answer, arrays = handler(arrays, **call.arguments)
            answer.caveats = tuple(self._context.caveats)
            if isinstance(self._task, ScriptTask):
                answer.notes = self._task.fedcore_notes
                answer.is_paused = self._task.is_paused
                answer.opacus_steps, answer.opacus_epsilon = self._task.ledger.spent
            channel.send(self._connection, answer, arrays)
        except BaseException as error:  # noqa: BLE001 - user code
            channel.send(self._connection, self._explain(call.method, error), {})

    def _create(
        self, _arrays: ArrayGroups, entrypoint: str, context: dict[str, Any], spent: list[Any]
    ) -> _Result:
        """Create the task, and describe it. ``spent`` is the privacy that it has used so far."""
        # 1. Rebuild the context from JSON.
        for name in "job_dir", "state_dir", "data_dir":
            context[name] = context[name] and Path(context[name])
        context["dataset"] = TypeAdapter(DatasetRules | None).validate_python(context["dataset"])
        context["terms"] = WorkTerms.model_validate(context["terms"])
        context["run_rules"] = RunRules(**context["run_rules"])
        context["sums"] = Sums(self._progress.add_up, SumThreshold(*context["sums"]))
        self._context = Context(**context, log=log_task_line, state=self._state)
        os.chdir(context["job_dir"])
        if context["data_dir"] is not None:
            os.environ["FEDCORE_DATA"] = str(context["data_dir"])

        # 2. Import the code and create the task. The import is seeded separately, so go back to the
        #    secret seed in between, if there is one.
        create_task = load_code(entrypoint, context["job_dir"], current_secret())
        restore_secret_seed()
        with creating_task(self._context):
            task = self._task = create_task(self._context)
            self._profile = read_profile(task, trains=not self._context.evaluate_only)
        if isinstance(task, ScriptTask):
            task.ledger.record(PrivacySpent(*spent))

        answer = TaskAnswer(profile=self._profile, client_methods=list(find_methods(task)))
        return answer, {"state": self._state}

    def _initial_weights(self, _arrays: ArrayGroups, seed: int) -> _Result:
        weights = self._task.initial_weights(seed)
        return TaskAnswer(roles=getattr(weights, "roles", None)), {"weights": weights}

    def _roles(self, _arrays: ArrayGroups) -> _Result:
        return TaskAnswer(roles=self._task.roles()), {}

    def _train(
        self,
        arrays: ArrayGroups,
        name: str,
        order: dict[str, Any],
        private: dict[str, Any] | None,
        *,
        may_stop: bool,
        saves_state: bool = False,
    ) -> _Result:
        steps = None
        if private is not None:
            patients = arrays["private"].get("patients")
            steps = PrivateSteps(**private, mechanism=GaussianMechanism(), patients=patients)
        work = Work(
            **order,
            superseded=self._progress.superseded,
            report=self._progress.report,
            private=steps,
            extra=arrays["extra"],
            time_is_up=self._progress.time_is_up if may_stop else None,
            checkpoints=Checkpoints(arrays["checkpoint"], self._progress.offer_checkpoint),
        )
        samples = None if self._profile.samples_unknown else self._profile.samples
        try:
            trained = call_method(self._task, name, arrays["weights"], work, samples)
        except DeclinedError as error:
            return TaskAnswer(declined=_shorten(str(error))), {}
        finally:
            record_error = None
            if steps is not None and steps.first_error is not None:
                record_error = _shorten(f"{describe_error(steps.first_error)}: {steps.first_error}")
                log_task_line(f"a record was skipped: {record_error}")

        if may_stop:
            self._progress.flush()  # the last report says how much work was done
        # A superseded task may return anything.
        if self._progress.demand.superseded:
            return TaskAnswer(samples=1), {}
        if saves_state and isinstance(self._task, ScriptTask):
            self._task.fedcore_save_state()
        training = read_training(trained)
        answer = TaskAnswer(
            samples=training.samples,
            metrics=dict.fromkeys(training.failed, math.nan) | training.metrics,
            noisy_sums=0 if steps is None else steps.released,
            record_error=record_error,
        )
        return answer, {"weights": trained.weights, "state": self._state}

    def _evaluate(self, arrays: ArrayGroups, *, keep_samples: bool) -> _Result:
        with keeping_samples() if keep_samples else nullcontext():
            evaluated = self._task.evaluate(arrays["weights"])
        evaluation = read_evaluation(evaluated)

        # The worker compares a baseline with the global model sample by sample.
        terms: dict[str, Weights] = {field: {} for field in SampleTerms._fields}
        for name, statistic in getattr(evaluated, "statistics", {}).items():
            if statistic.terms:
                for field, array in join_batches(statistic.terms)._asdict().items():
                    terms[field][name] = array
        answer = TaskAnswer(
            samples=evaluation.samples,
            metrics=evaluation.values_or_nan,
            statistics=evaluation.statistics or {},
        )
        return answer, terms

    def _evaluate_records(self, arrays: ArrayGroups) -> _Result:
        results = self._task.evaluate_records(arrays["weights"])
        records = {name: np.asarray(values, np.float64) for name, values in results.items()}
        return TaskAnswer(), {"records": records}

    def _patients(self, _arrays: ArrayGroups, method: str = "patients") -> _Result:
        ids = getattr(self._task, method)()
        if np.ndim(ids) != 1:
            return TaskAnswer(), {}
        # The IDs may be strings.
        _, indexes = np.unique(np.asarray(ids), return_inverse=True)
        return TaskAnswer(), {"records": {"patients": indexes}}

    def _eval_patients(self, arrays: ArrayGroups) -> _Result:
        return self._patients(arrays, "eval_patients")

    def _accepted(self, _arrays: ArrayGroups, round_number: int) -> _Result:
        self._task.accepted(round_number)
        return TaskAnswer(), {}

    def _fedcore_reload(self, _arrays: ArrayGroups, round_number: int) -> _Result:
        self._task.fedcore_reload(round_number)
        return TaskAnswer(), {}

    def _fedcore_save_state(self, _arrays: ArrayGroups) -> _Result:
        self._task.fedcore_save_state()
        return TaskAnswer(), {}

    def _finish(self, arrays: ArrayGroups) -> _Result:
        self._task.finish(arrays["weights"])
        return TaskAnswer(), {}

    def _explain(self, method: str, error: BaseException) -> TaskFailure:
        """Describe an error as `fedcore.worker.diagnosis` would, which cannot see its origins."""
        status = explain_failure(_ACTIONS.get(method, method), error, self._context.parameters)
        failure = TaskFailure(
            is_refusal=status.reason is ExitReason.INVALID,
            message=_shorten(status.message),
            detail=_shorten(status.detail),
        )
        if method == "initial_weights":
            failure.is_not_implemented = isinstance(error, NotImplementedError)
        if status.cause is PublicCause.PARAMETER:
            failure.cause = status.cause
        for origin in list_origins(error):
            is_unreadable = isinstance(origin, OSError) and concerns(
                [origin], self._context.data_dir
            )
            if isinstance(origin, EntrypointError):
                failure.cause = PublicCause.IMPORT
            elif is_out_of_device_memory(origin):
                failure.cause = PublicCause.GPU_MEMORY
            elif isinstance(origin, ModuleNotFoundError):
                failure.missing_module = origin.name or "a module"
            elif is_unreadable and method == "create":
                failure.cause = PublicCause.DATA
        return failure


def _shorten(text: str) -> str:
    return printable(text)[:MAX_TEXT_CHARS]


def main() -> None:
    """Answer calls on the socket whose descriptor is the only argument, until it closes."""
    die_with_parent()
    keep_freed_memory()
    with socket.socket(fileno=int(sys.argv.pop())) as connection, suppress(ConnectionError):
        connection.set_inheritable(False)
        server = TaskServer(connection)
        while True:
            server.answer_next()


if __name__ == "__main__":
    main()
