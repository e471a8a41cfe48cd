"""The worker's stand-in for a task that runs in a child process.

It returns only numbers, text and arrays that the worker owns. These then pass the same checks as
the results of any task, and the site's gate. The privacy ledgers, the client state and the masks
stay in the worker.
"""

from __future__ import annotations

import weakref
from dataclasses import fields, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, cast

from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause
from fedcore.client.task_profile import NO_NOTES
from fedcore.integrations.scripts.opacus import StepLedger
from fedcore.metrics.gain_interval import is_keeping_samples
from fedcore.metrics.registry import SampleTerms
from fedcore.metrics.statistic import MAX_TERMS, Statistic
from fedcore.sandbox import channel
from fedcore.sandbox.dataset_links import find_broken_link
from fedcore.sandbox.messages import (
    MAX_TEXT_CHARS,
    REPLY,
    TaskAnswer,
    TaskCall,
    TaskDemand,
    TaskFailure,
    TaskProgress,
)
from fedcore.sandbox.process import TaskProcess
from fedcore.tasks.errors import DeclinedError
from fedcore.tasks.seeds import export_seed
from fedcore.tasks.stall_clock_reset import report_progress
from fedcore.tasks.task import Evaluated, Task, Trained, Weights, Work

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from fedcore.aggregation.tensors.weights_file import Array
    from fedcore.sandbox.channel import ArrayGroups
    from fedcore.sandbox.settings import SandboxSettings
    from fedcore.tasks.context import Context

_NO_WORK = Work(epochs=0, seed=0, round=0)
_ORDER_FIELDS = ("epochs", "steps", "seed", "round", "config")
_PRIVATE_FIELDS = ("samples", "batch_size", "sampling_rate", "steps", "clip", "noise_multiplier")


def start_task(
    entrypoint: str,
    settings: SandboxSettings,
    hidden: Sequence[Path],
    context: Context,
    models: Sequence[str] = (),
    *,
    link_targets: Sequence[Path] = (),
) -> Task:
    """Start a child, and let it import the entrypoint and create the task.

    The child can write to ``context.job_dir``, which therefore has to be a copy of the project.
    Of the cached pretrained models, it sees those that ``models`` names. ``link_targets`` are the
    parts of the dataset outside its folder; `WorkerExitError` is raised if it links to others.
    """
    assert context.job_dir is not None
    project = context.job_dir.resolve()
    # The worker keeps its own records beside the child's folder.
    records = context.state_dir.resolve() / ".fedcore"
    state_dir = records.with_name("task")
    state_dir.mkdir(mode=0o700, exist_ok=True)
    data = context.data_dir and context.data_dir.resolve()
    # A table needs its format and its types. If the data is missing, the task will say so.
    candidates = []
    if data is not None:
        names = [data.name, f"{data.name}.format.yaml", f".{data.name}.typed"]
        candidates = [data.with_name(name) for name in names]
    readable = [path for path in candidates if path.exists()]

    # Data is added while a study runs, so its links are checked at each start.
    if data is not None and settings.enabled:
        own_paths = {data, *(path.resolve() for path in link_targets)}
        hidden = [path for path in hidden if path.resolve() not in own_paths]
        broken = find_broken_link(data, link_targets, settings.read, hidden)
        if broken is not None:
            cause = PublicCause.LINK
            message = f"{cause}: {broken}"
            status = ExitStatus(ExitReason.INVALID, message, cause=cause, specifics=str(broken))
            raise WorkerExitError(status)
        present = [path for path in link_targets if path.exists()]
        settings = settings.model_copy(update={"read": (*settings.read, *present)})

    ledger = StepLedger(records / "opacus.json")
    process = TaskProcess(
        settings, records / "sandbox", readable, [state_dir, project], hidden, models
    )
    # The dataset's secret belongs to all jobs, so the child has to make its own.
    rules = context.dataset and replace(context.dataset, secret_file=state_dir / ".secret")
    context = replace(context, job_dir=project, state_dir=state_dir, data_dir=data, dataset=rules)
    return cast("Task", IsolatedTask(process, entrypoint, context, ledger))


class _InitialWeights(Weights):
    roles: dict[str, str] | None = None


class IsolatedTask:
    """Has the methods of the child's task, as `fedcore.tasks.task` describes them.

    The child ends when this object is dropped.

    Raises
    ------
    WorkerExitError
        Here and in each method: the task has failed, has broken the protocol, or was killed.
    """

    def __init__(
        self, process: TaskProcess, entrypoint: str, context: Context, ledger: StepLedger
    ) -> None:
        self._process = process
        weakref.finalize(self, process.close)
        self._state = context.state
        self._ledger = ledger
        self.fedcore_notes = NO_NOTES
        self._description = TaskAnswer()

        values = {field.name: getattr(context, field.name) for field in fields(context)}
        del values["log"], values["state"]
        self._description, arrays = self._call(
            "create", {}, entrypoint=entrypoint, context=values, spent=ledger.spent
        )
        if self._description.profile is None:
            self._reject("it does not describe the task")
        self._state.update(arrays["state"])
        self.fedcore_profile = self._description.profile

    def __getattr__(self, name: str) -> Any:
        """Return an optional method, if the child's task has it."""
        profile = self._description.profile
        if profile is None or name not in profile.methods:
            raise AttributeError(name)
        return getattr(self, f"_{name}")

    @property
    def fedcore_methods(self) -> dict[str, Callable[[Weights, Work], Trained]]:
        """What a strategy may call with arrays of any shape and dtype. None is an attribute."""
        return {name: partial(self.train, name=name) for name in self._description.client_methods}

    @property
    def claimed_epsilon(self) -> float:
        """The epsilon of all steps that a script has taken with Opacus, or 0."""
        return self._ledger.spent.epsilon

    def train(self, weights: Weights, work: Work, name: str = "train") -> Trained:
        """Call a method. Results of the same shape and dtype are written over ``weights``."""
        groups = {"weights": weights, "extra": work.extra, "checkpoint": work.checkpoints.restore()}
        steps = work.private
        private = None
        if steps is not None:
            private = {field: getattr(steps, field) for field in _PRIVATE_FIELDS}
            if steps.patients is not None:
                groups["private"] = {"patients": steps.patients}
        order = {field: getattr(work, field) for field in _ORDER_FIELDS}
        answer, arrays = self._call(
            "train",
            groups,
            work,
            name=name,
            order=order,
            private=private,
            may_stop=work.may_stop_early,
        )

        if answer.declined is not None:
            raise DeclinedError(answer.declined)
        if answer.opacus_steps:
            self._ledger.record(answer.privacy_spent)
        if steps is not None:
            steps.released = answer.noisy_sums
            if answer.record_error is not None:
                steps.first_error = RuntimeError(answer.record_error)
        self._state.clear()
        self._state.update(arrays["state"])
        return Trained(arrays["weights"], answer.samples, metrics=answer.metrics)

    # -- the optional methods ----------------------------------------------------------------------

    def _initial_weights(self, seed: int) -> Weights:
        answer, arrays = self._call("initial_weights", {}, seed=seed)
        weights = _InitialWeights(arrays["weights"])
        weights.roles = answer.roles
        return weights

    def _roles(self) -> dict[str, str]:
        answer, _ = self._call("roles", {})
        return answer.roles or {}

    def _evaluate(self, weights: Weights) -> Evaluated:
        groups = {"weights": weights}
        answer, arrays = self._call("evaluate", groups, keep_samples=is_keeping_samples())
        metrics: dict[str, Any] = dict(answer.metrics)
        for name, text in answer.statistics.items():
            try:
                metrics[name] = _read_statistic(name, text, arrays)
            except (ValueError, KeyError) as error:
                self._reject(str(error))
        return Evaluated(answer.samples, metrics)

    def _evaluate_records(self, weights: Weights) -> Weights:
        _, arrays = self._call("evaluate_records", {"weights": weights})
        return arrays["records"]

    def _patients(self, method: str = "patients") -> Array | None:
        _, arrays = self._call(method, {})
        return arrays["records"].get("patients")

    def _eval_patients(self) -> Array | None:
        return self._patients("eval_patients")

    def _accepted(self, round_number: int) -> None:
        self._call("accepted", {}, round_number=round_number)

    def _finish(self, weights: Weights) -> None:
        self._call("finish", {"weights": weights})

    # -- the exchange ------------------------------------------------------------------------------

    def _call(
        self, method: Any, groups: ArrayGroups, work: Work = _NO_WORK, **arguments: Any
    ) -> tuple[TaskAnswer, ArrayGroups]:
        """Send a call with the client state, and return the answer."""
        call = TaskCall(method=method, arguments=arguments, seed=export_seed())
        reusable = groups["weights"] if method == "train" else {}
        self._process.expect_progress()
        try:
            channel.send(self._process.connection, call, {**groups, "state": self._state})
            reply, arrays = self._await_result(work, reusable)
        except OSError:
            raise self._process.explain_end() from None
        except ValueError as error:
            self._reject(str(error))
        self._process.allow_rest()
        if isinstance(reply, TaskFailure):
            _raise_failure(reply)
        self.fedcore_notes = reply.notes
        return reply, arrays

    def _await_result(
        self, work: Work, reusable: Weights
    ) -> tuple[TaskAnswer | TaskFailure, ArrayGroups]:
        connection = self._process.connection
        # A child cannot have computed more than fits in its memory.
        max_bytes = self._process.limits.memory_bytes
        while True:
            text, arrays = channel.receive(connection, max_bytes, reusable)
            reply = REPLY.validate_json(text)
            if not isinstance(reply, TaskProgress):
                return reply, arrays
            if arrays:
                raise ValueError("a progress report has arrays")
            if reply.done is not None:
                work.report(reply.done)
            is_superseded = work.superseded()
            if reply.has_advanced:
                report_progress()
                # Work that nobody needs must come to an end.
                if not is_superseded:
                    self._process.expect_progress()
            demand = TaskDemand(superseded=is_superseded)
            if reply.can_stop and work.time_is_up is not None:
                demand.time_is_up = work.time_is_up()
            if reply.offers_checkpoint:
                demand.has_saved = work.checkpoints.offer(self._fetch_checkpoint)
            channel.send(connection, demand, {})

    def _fetch_checkpoint(self) -> Weights:
        """Ask the child for the state that it has offered: arrays of any shape and dtype."""
        connection = self._process.connection
        channel.send(connection, TaskDemand(superseded=False, wants_checkpoint=True), {})
        text, arrays = channel.receive(connection, self._process.limits.memory_bytes, {})
        reply = REPLY.validate_json(text)
        if isinstance(reply, TaskFailure):
            _raise_failure(reply)
        if not isinstance(reply, TaskProgress):
            raise ValueError("it does not send the checkpoint that it has offered")  # noqa: TRY004 - a breach of the protocol
        return arrays["checkpoint"]

    def _reject(self, problem: str) -> NoReturn:
        self._process.kill()
        message = "the job's code sent an invalid reply"
        status = ExitStatus(ExitReason.CRASHED, message, detail=problem[:MAX_TEXT_CHARS])
        raise WorkerExitError(status) from None


def _read_statistic(name: str, text: str, arrays: ArrayGroups) -> Statistic:
    """Parse a statistic, with its samples' terms if the child has sent them."""
    statistic = Statistic.from_text(text)
    if not statistic.is_valid:
        raise ValueError("a statistic is out of range")
    if name not in arrays["indexes"]:
        return statistic
    terms = SampleTerms(*(arrays[field][name] for field in SampleTerms._fields))
    indexes = terms.indexes
    has_shape = indexes.ndim == 2 and indexes.shape == terms.values.shape
    is_in_range = ((indexes >= 0) & (indexes < statistic.size)).all()
    if not has_shape or not is_in_range or max(indexes.size, len(indexes)) > MAX_TERMS:
        raise ValueError("the terms of a statistic do not fit it")
    return replace(statistic, terms=(terms,))


def _raise_failure(failure: TaskFailure) -> NoReturn:
    # A job with a start file does not need the task's initial weights.
    if failure.is_not_implemented:
        raise NotImplementedError(failure.detail)
    reason = ExitReason.INVALID if failure.is_refusal else ExitReason.CRASHED
    status = ExitStatus(reason, failure.message, detail=failure.detail, cause=failure.cause)
    # A trial tells the steward what to install.
    origin = ModuleNotFoundError(name=failure.missing_module) if failure.missing_module else None
    raise WorkerExitError(status) from origin
