"""The worker's stand-in for a task that runs in a child process.

It returns only numbers, text and arrays that the worker owns. These then pass the same checks as
the results of any task, and the site's gate. The privacy ledgers, the client state and the masks
stay in the worker.
"""

from __future__ import annotations

import weakref
from dataclasses import asdict, fields, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus
from fedcore.client.task_profile import NO_NOTES
from fedcore.metrics.gain_interval import is_keeping_samples
from fedcore.metrics.registry import SampleTerms
from fedcore.metrics.statistic import MAX_TERMS, Statistic
from fedcore.tasks.errors import DeclinedError, TaskRefusedError
from fedcore.tasks.seeds import export_seed
from fedcore.tasks.stall_clock_reset import report_progress
from fedcore.tasks.sums import list_parts, name_parts
from fedcore.tasks.task import Evaluated, Trained, Weights, Work
from fedcore_studies.sandbox.messages import (
    REPLY,
    TaskAnswer,
    TaskCall,
    TaskDemand,
    TaskFailure,
    TaskProgress,
)
from fedcore_studies.sandbox.process import TaskChild, reject_reply

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.aggregation.tensors.weights_file import Array
    from fedcore.integrations.scripts.opacus import StepLedger
    from fedcore.tasks.context import Context
    from fedcore_studies.sandbox.channel import ArrayGroups

NO_WORK = Work(epochs=0, seed=0, round=0)
_ORDER_FIELDS = ("epochs", "steps", "seed", "round", "config")
_PRIVATE_FIELDS = ("samples", "batch_size", "sampling_rate", "steps", "clip", "noise_multiplier")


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
        self, process: TaskChild, entrypoint: str, context: Context, ledger: StepLedger
    ) -> None:
        self._process = process
        weakref.finalize(self, process.close)
        self._state = context.state
        self._ledger = ledger
        self._sums = context.sums
        self._caveats = context.caveats
        self.fedcore_notes = NO_NOTES
        self._description = TaskAnswer()

        # Have the child create the task. Send the context as JSON, without the live objects, which
        # the child makes for itself.
        values = {field.name: getattr(context, field.name) for field in fields(context)}
        del values["log"], values["state"], values["caveats"]
        values["sums"] = context.sums.threshold
        values["run_rules"] = asdict(context.run_rules)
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
        """The methods that a strategy may call. None of them is an attribute."""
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

    def _fedcore_reload(self, round_number: int) -> None:
        self._call("fedcore_reload", {}, round_number=round_number)

    def _fedcore_save_state(self) -> None:
        self._call("fedcore_save_state", {})

    def _finish(self, weights: Weights) -> None:
        self._call("finish", {"weights": weights})

    # -- the exchange ------------------------------------------------------------------------------

    def _call(
        self, method: Any, groups: ArrayGroups, work: Work = NO_WORK, **arguments: Any
    ) -> tuple[TaskAnswer, ArrayGroups]:
        """Send a call with the client state, and return the answer."""
        call = TaskCall(method=method, arguments=arguments, seed=export_seed())
        return self._exchange(call, {**groups, "state": self._state}, work)

    def _exchange(
        self, call: TaskCall, groups: ArrayGroups, work: Work
    ) -> tuple[TaskAnswer, ArrayGroups]:
        """Send a call to the child, and return its answer. Raise an error if it has failed."""
        # Trained weights may be received into the memory of those that were sent.
        reusable = groups["weights"] if call.method == "train" else {}
        self._process.expect_progress()  # start the clock that detects a stall
        try:
            self._process.send(call, groups)
            reply, arrays = self._await_result(work, reusable)
        except TaskRefusedError:  # a sum across sites was refused, and the child still waits for it
            self._process.kill()
            raise
        except ValueError as error:
            self._reject(str(error))
        self._process.allow_rest()  # stop that clock
        if isinstance(reply, TaskFailure):
            _raise_failure(reply)
        self.fedcore_notes = reply.notes
        # Add to the known caveats instead of replacing them: a launcher may have started a new
        # child, which lacks the earlier ones.
        self._caveats.extend(reply.caveats)
        return reply, arrays

    def _await_result(
        self, work: Work, reusable: Weights
    ) -> tuple[TaskAnswer | TaskFailure, ArrayGroups]:
        while True:
            text, arrays = self._process.receive(reusable)
            reply = REPLY.validate_json(text)
            if not isinstance(reply, TaskProgress):
                return reply, arrays
            if reply.sum_name is not None:
                totals = self._add_up(reply.sum_name, arrays["sum"])
                self._process.send(TaskDemand(superseded=False), {"sum": totals})
            elif arrays:
                raise ValueError("a progress report has arrays")
            else:
                self._process.send(self._decide(reply, work), {})

    def _add_up(self, name: str, arrays: Weights) -> Weights:
        """Return the totals of arrays. Waiting for other sites is no stall."""
        self._process.allow_rest()
        totals = self._sums.add_up(name, list_parts(arrays))
        self._process.expect_progress()
        return name_parts(totals)

    def _decide(self, progress: TaskProgress, work: Work) -> TaskDemand:
        """Pass a report on to the work, and return what the child has to do."""
        if progress.done is not None:
            work.report(progress.done)
        is_superseded = work.superseded()
        if progress.has_advanced:
            report_progress()
            # Work that nobody needs must come to an end.
            if not is_superseded:
                self._process.expect_progress()
        demand = TaskDemand(superseded=is_superseded)
        if progress.can_stop and work.time_is_up is not None:
            demand.time_is_up = work.time_is_up()
        if progress.offers_checkpoint:
            demand.has_saved = work.checkpoints.offer(self._fetch_checkpoint)
        return demand

    def _fetch_checkpoint(self) -> Weights:
        """Ask the child for the state that it has offered."""
        self._process.send(TaskDemand(superseded=False, wants_checkpoint=True), {})
        text, arrays = self._process.receive({})
        reply = REPLY.validate_json(text)
        if isinstance(reply, TaskFailure):
            _raise_failure(reply)
        if not isinstance(reply, TaskProgress):
            raise ValueError("it does not send the checkpoint that it has offered")  # noqa: TRY004 - a breach of the protocol
        return arrays["checkpoint"]

    def _reject(self, problem: str) -> NoReturn:
        self._process.kill()
        raise reject_reply(problem) from None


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
