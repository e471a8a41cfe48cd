"""Run a strategy with a list of tasks in this process, without a coordinator."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from fedcore.aggregation.exact_mean import ExactMean
from fedcore.aggregation.tensors.errors import WeightsMismatchError
from fedcore.aggregation.tensors.model_file import (
    BaseVersion,
    CheckedLayout,
    UpdateFile,
    memory_reader,
)
from fedcore.aggregation.tensors.request import RequestFile, model_tensors
from fedcore.aggregation.tensors.validation import check_file
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.metrics import read_training
from fedcore.metrics.pooling import combine
from fedcore.protocol.seeds import init_seed, task_seed
from fedcore.protocol.strategy import StepOrder
from fedcore.strategy.step import take_step
from fedcore.tasks.methods import call_method, list_methods
from fedcore.tasks.task import Work

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from fedcore.strategy.strategy import Strategy, StrategyContext
    from fedcore.tasks.task import Weights


@dataclass(frozen=True, slots=True)
class InProcessRun:
    """Result of `run_in_process`."""

    weights: Weights
    rounds: int
    message: str
    files: dict[str, bytes]
    metrics: dict[int, dict[str, float]]
    """The strategy's own metrics, by round."""


def run_in_process(
    strategy: Callable[[StrategyContext], Strategy],
    tasks: Sequence[Any],
    *,
    rounds: int = 100,
    parameters: Mapping[str, str] | None = None,
    task_parameters: Mapping[str, str] | None = None,
    epochs: float = 1.0,
    seed: int = 0,
) -> InProcessRun:
    """Run a strategy with these tasks, all of which answer in every round.

    It has the checks and the arithmetic of a job.

    Errors of the strategy and of the tasks pass through, so that a debugger can stop in them.

    Parameters
    ----------
    strategy : callable (StrategyContext) -> Strategy
        A subclass of `Strategy`, or a `chain`.
    tasks : sequence of Task
        One task for each client, at least one. The first one provides the initial weights.
    rounds : int, default 100
        Maximum number of rounds, as ``spec.rounds``.
    parameters, task_parameters : mapping of str to str, optional
        The parameters in the `StrategyContext`.
    epochs : float, default 1.0
        The value of ``work.epochs`` in every round.
    seed : int, default 0
        As ``spec.seed``.

    Returns
    -------
    InProcessRun
        ``weights``, the final arrays by name; ``rounds``, how many were run; ``message``, that of
        `Done`; ``files``, the result files by name; and ``metrics``, the strategy's own metrics by
        round.

    Examples
    --------
    >>> from fedcore.strategy import run_in_process
    >>> import numpy as np
    >>> from fedcore.strategy import Done, Request, Strategy
    >>> from fedcore.tasks import client_method
    >>> class Site:
    ...     def __init__(self, ages):
    ...         self.ages = np.array(ages)
    ...
    ...     def samples(self):
    ...         return len(self.ages)
    ...
    ...     @client_method
    ...     def add_ages(self, weights, work):
    ...         return {"total": self.ages.sum(keepdims=True)}
    >>> class MeanAge(Strategy):
    ...     def request(self, state, round):
    ...         return Request("add_ages", reply={"total": np.zeros(1)}, reduce="sum")
    ...
    ...     def update(self, state, replies):
    ...         return Done({"mean": replies["total"] / replies.samples})
    >>> run_in_process(MeanAge, [Site([30.0, 40.0]), Site([80.0])]).weights
    {'mean': array([50.])}
    """
    methods = tuple(list_methods(tasks[0]))
    order = StepOrder(
        "", dict(parameters or {}), dict(task_parameters or {}), methods, seed, rounds, len(tasks)
    )
    initial = (
        tasks[0].initial_weights(init_seed(seed)) if hasattr(tasks[0], "initial_weights") else None
    )
    roles = tasks[0].roles() if initial and hasattr(tasks[0], "roles") else None
    step = take_step(strategy, order, WeightsFile.encode(initial, roles) if initial else None)
    files, metrics = dict(step.files), {0: step.notes.metrics}
    while step.notes.done is None and order.round < rounds:
        number, request = order.round + 1, RequestFile.read(step.version)
        blank = step.version if request is None else request.blank_reply()
        indexes, replies, results = tuple(step.notes.clients or range(len(tasks))), [], []
        for index in indexes:
            weights, extra = (
                (blank.copy().tensors(), {}) if request is None else request.arguments()
            )
            work = Work(
                epochs,
                task_seed(seed, index, number),
                number,
                extra=extra,
                config={} if request is None else request.call.config,
            )
            trained = call_method(
                tasks[index], step.notes.method, weights, work, tasks[index].samples()
            )
            replies.append(blank.copy())
            replies[-1].overwrite(trained.weights, method=step.notes.method)
            results.append(read_training(trained))
        samples = [one.samples for one in results]
        order = replace(
            order,
            round=number,
            samples=sum(samples),
            count=len(indexes),
            clients=indexes,
            client_samples=tuple(samples),
        )
        order = replace(
            order,
            metrics=combine(results).values_or_nan,
            client_metrics=tuple(one.values_or_nan for one in results),
        )
        aggregate = blank if blank.layout.any_length else _aggregate(blank, replies, samples)
        step = take_step(strategy, order, step.version, step.state, [aggregate, *replies])
        files, metrics[number] = files | step.files, step.notes.metrics
    return InProcessRun(
        model_tensors(step.version.tensors()), order.round, step.notes.done or "", files, metrics
    )


def _aggregate(
    blank: WeightsFile, replies: Sequence[WeightsFile], samples: Sequence[int]
) -> WeightsFile:
    def checked(file: WeightsFile) -> CheckedLayout:
        result = check_file(memory_reader(file.body), len(file.body))
        if not isinstance(result, CheckedLayout):
            raise WeightsMismatchError(f"a reply would be rejected: {result.detail}")
        return result

    mean, result = (
        ExactMean(BaseVersion(checked(blank), memory_reader(blank.body), memory=blank.body)),
        bytearray(blank.layout.encode()),
    )
    for index, (file, weight) in enumerate(zip(replies, samples, strict=True)):
        mean.add(
            UpdateFile(
                checked(file),
                memory_reader(file.body),
                f"client-{index}",
                weight,
                index,
                memory=file.body,
            )
        )
    for piece in mean.pieces():
        result += piece.raw.tobytes()
    return WeightsFile(result)
