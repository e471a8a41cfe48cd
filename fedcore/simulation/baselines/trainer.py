"""The worker's side of ``evaluation.baselines``: train without the others, and evaluate beside the
global model.

Each baseline has a new task with its own state, so it neither sees nor changes what the federated
training has left. It starts from the job's initial model, and gets the same calls as the client
would in the job's rounds, with the same seeds and a strategy's configs. No model leaves the worker.
"""

from __future__ import annotations

import shutil
from copy import deepcopy
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

from pydantic import TypeAdapter, ValidationError

from fedcore._util.process.log import log_event
from fedcore.aggregation.tensors.request import RequestFile, model_file
from fedcore.client.activity import Activity
from fedcore.client.errors import EmptyClientError, WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus
from fedcore.client.task_runner import TaskRunner
from fedcore.metrics.bootstrap import keeping_samples, paired_difference
from fedcore.metrics.pooling import ClientMetrics, combine
from fedcore.protocol.messages import (
    MAX_METRICS,
    MAX_REASON_CHARS,
    ModelScore,
    TaskKind,
    TaskOrder,
    WorkOrder,
)
from fedcore.protocol.seeds import task_seed
from fedcore.tasks.progress import report_progress
from fedcore.tasks.task import temporary_state_dir

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from pathlib import Path

    from fedcore.aggregation.tensors.weights_file import WeightsFile
    from fedcore.client.options import WorkerOptions
    from fedcore.metrics.statistic import Statistic
    from fedcore.protocol.messages import BaselineOrder, UpdateReport, Welcome
    from fedcore.tasks.task import Context, Task, Weights

ComparisonWriter: TypeAlias = "Callable[[Path, str, BaselineOrder, list[ModelScore], str], None]"
"""Writes a worker's own report, given its state directory, its name, the order, the scores, and why
some of them are missing."""

_CANNOT_POOL = (
    "the task has no method pool(), which adds the other clients' training data to its own"
)
_CONFIG = TypeAdapter(dict[str, Any])


class BaselineTrainer:
    """Answers `fedcore.protocol.messages.TaskOrder.baseline`.

    Parameters
    ----------
    create_task, welcome, options
        As for `fedcore.client.task_runner.TaskRunner`.
    evaluate : callable (order, file) -> mapping
        Evaluates the global model with this worker's clients, including their personal state.
        Returns the reports by index.
    state_dir : Path, optional
        The worker's state directory. A simulation has none.
    write_comparison : ComparisonWriter, optional
        Writes the worker's own report into that directory.
    """

    def __init__(
        self,
        create_task: Callable[[Context], Task],
        welcome: Welcome,
        options: WorkerOptions,
        evaluate: Callable[[TaskOrder, WeightsFile], Mapping[int, UpdateReport]],
        state_dir: Path | None = None,
        write_comparison: ComparisonWriter | None = None,
    ) -> None:
        self._create_task = create_task
        self._welcome = welcome
        self._options = options
        self._evaluate = evaluate
        self._state_dir = state_dir
        self._write_comparison = write_comparison
        self._final: dict[int, Mapping[str, Statistic]] = {}
        """Each client's statistics of the global model, for the paired bootstrap."""

    def evaluate_final(
        self, order: TaskOrder, final: WeightsFile
    ) -> dict[int, ClientMetrics] | str:
        """Return each client's evaluation of the final global model, or why it has failed.

        Call this before the task finishes, because a script ends then, and would have to start
        again.
        """
        try:
            with keeping_samples() as self._final:
                return {
                    index: ClientMetrics.of_evaluation(one)
                    for index, one in self._evaluate(_as_evaluation(order), final).items()
                }
        except WorkerExitError as error:
            return error.status.message[:MAX_REASON_CHARS]

    def compare(
        self,
        order: TaskOrder,
        report: UpdateReport,
        start: WeightsFile,
        federated: Mapping[int, ClientMetrics] | str,
        activity: Activity,
    ) -> UpdateReport | None:
        """Return ``report`` with the scores of all models, or with the reason why some are missing.

        None if the activity was superseded.

        ``federated`` is the result of `evaluate_final`.
        """
        folder = (
            temporary_state_dir()
            if self._state_dir is None
            else self._state_dir / ".fedcore" / "baseline"
        )
        shutil.rmtree(folder, ignore_errors=True)
        scores: list[ModelScore] = []
        try:
            problem = (
                federated
                if isinstance(federated, str)
                else self._collect(order, model_file(start), federated, activity, folder, scores)
            )
        except WorkerExitError as error:
            problem = error.status.message[:MAX_REASON_CHARS]
        finally:
            shutil.rmtree(folder, ignore_errors=True)
        if activity.superseded.is_set():
            return None
        if problem:
            log_event("baseline_missing", at="warning", why=problem)
        if self._state_dir is not None and self._write_comparison is not None:
            assert order.baseline is not None
            site = self._options.site or self._options.display_name
            self._write_comparison(self._state_dir, site, order.baseline, scores, problem)
        return report.model_copy(update={"scores": tuple(scores), "baseline_problem": problem})

    def _collect(
        self,
        order: TaskOrder,
        start: WeightsFile,
        federated: Mapping[int, ClientMetrics],
        activity: Activity,
        folder: Path,
        scores: list[ModelScore],
    ) -> str:
        """Add the scores as they become known, and return why the pooled model is missing, if it
        is.
        """
        evaluation = _as_evaluation(order)
        scores += [
            _score("federated", None, index, one) for index, one in federated.items() if one.samples
        ]
        runners = dict(self._create_runners(folder))
        initial = {index: deepcopy(runner.state) for index, runner in runners.items()}
        for index in federated:
            _load(runners[index], initial[index])
            model = self._train(runners[index], index, order, start, activity)
            scores += self._cross_evaluate(
                "alone", index, model, deepcopy(runners[index].state), runners, evaluation
            )
        if self._welcome.client_sums is None or self._welcome.index > 0:
            return ""
        first, *others = runners
        if not hasattr(runners[first].task, "pool"):
            return _CANNOT_POOL

        def create_pooled(context: Context) -> Task:
            task = self._create_task(context)
            task.pool([runners[index].task for index in others])  # type: ignore[attr-defined]  # checked above
            return task

        pooled = self._create_runner(create_pooled, first, folder / "pooled")
        expected = sum(runner.abilities.samples for runner in runners.values())
        if pooled.abilities.samples != expected:
            return (
                f"after pool(), the task has {pooled.abilities.samples} training samples instead "
                f"of {expected}"
            )
        scores += self._cross_evaluate(
            "pooled",
            None,
            self._train(pooled, first, order, start, activity),
            pooled.state,
            runners,
            evaluation,
        )
        return ""

    def _create_runners(self, folder: Path) -> Iterator[tuple[int, TaskRunner]]:
        """Yield a new task for this worker, or for each simulated client of the job that takes
        part.
        """
        sums = self._welcome.client_sums
        for index in [self._welcome.index] if sums is None else range(self._welcome.replicas):
            try:
                runner = self._create_runner(self._create_task, index, folder / f"client-{index}")
            except EmptyClientError:
                if sums is None:
                    raise
                continue
            claimed = max(runner.abilities.samples, runner.abilities.eval_samples)
            if sums is None or sums.max_samples is None or claimed <= sums.max_samples:
                yield index, runner

    def _create_runner(
        self, create_task: Callable[[Context], Task], index: int, folder: Path
    ) -> TaskRunner:
        return TaskRunner(
            create_task,
            self._welcome.model_copy(update={"index": index}),
            self._options,
            folder,
            is_baseline=True,
        )

    def _train(
        self,
        runner: TaskRunner,
        index: int,
        order: TaskOrder,
        start: WeightsFile,
        activity: Activity,
    ) -> WeightsFile:
        assert order.baseline is not None
        model, work = start.copy(), WorkOrder(epochs=order.baseline.epochs, deadline_seconds=0)
        configs = {} if self._welcome.methods is None else order.baseline.configs or {}
        config: dict[str, Any] = {}
        for number in range(1, order.baseline.rounds + 1):
            if activity.superseded.is_set():
                break
            own = TaskOrder(
                kind=TaskKind.TRAIN,
                round=number,
                work=work,
                seed=task_seed(self._welcome.seed, index, number),
            )
            config = _parse_config(configs[str(number)]) if str(number) in configs else config
            request = RequestFile.for_training(model, config) if config else None
            runner.train(own, model, Activity(number, superseded=activity.superseded), request)
            if runner.wants_accepted:
                runner.accepted(number)
            activity.done = number / order.baseline.rounds
        return model

    def _cross_evaluate(
        self,
        kind: Literal["alone", "pooled"],
        trained_on: int | None,
        model: WeightsFile,
        state: Weights,
        runners: Mapping[int, TaskRunner],
        order: TaskOrder,
    ) -> list[ModelScore]:
        """Evaluate a model, with the personal state that belongs to it, on each client's data; in a
        simulation also on all together.
        """
        evaluations, scores = {}, []
        for index, runner in runners.items():
            _load(runner, state)
            with keeping_samples() as kept:
                evaluations[index] = ClientMetrics.of_evaluation(
                    runner.evaluate(order, model.copy())
                )
            if evaluations[index].samples:
                score = _score(kind, trained_on, index, evaluations[index])
                scores.append(
                    _with_differences(score, self._final.get(index, {}), kept.get(index, {}))
                    if index == trained_on
                    else score
                )
        if self._welcome.client_sums is not None and scores:
            together = combine(one for one in evaluations.values() if not one.is_empty)
            scores.append(
                _score(kind, trained_on, None, together._replace(metrics=together.pool().values))
            )
        return scores


def _as_evaluation(order: TaskOrder) -> TaskOrder:
    return order.model_copy(update={"kind": TaskKind.EVALUATE, "baseline": None})


def _parse_config(text: str) -> dict[str, Any]:
    try:
        return _CONFIG.validate_json(text)
    except ValidationError:
        raise WorkerExitError(
            ExitStatus(ExitReason.INVALID, "a config of the baselines is not a JSON object")
        ) from None


def _load(runner: TaskRunner, state: Weights) -> None:
    runner.state.clear()
    runner.state.update(deepcopy(state))


def _score(
    model: Literal["federated", "alone", "pooled"],
    trained_on: int | None,
    evaluated_on: int | None,
    one: ClientMetrics,
) -> ModelScore:
    metrics = dict(list(one.metrics.items())[:MAX_METRICS])
    # No table shows the others' intervals, and there can be a thousand such scores.
    is_own = trained_on in {None, evaluated_on}
    intervals = one.find_intervals(metrics if is_own else ())
    return ModelScore(
        model=model,
        trained_on=trained_on,
        evaluated_on=evaluated_on,
        samples=one.samples,
        metrics=metrics,
        intervals=intervals,
    )


def _with_differences(
    score: ModelScore, federated: Mapping[str, Statistic], alone: Mapping[str, Statistic]
) -> ModelScore:
    differences = {}
    for name in score.metrics:
        if name in federated and name in alone:
            differences[name] = paired_difference(federated[name], alone[name])
            report_progress()
    return score.model_copy(update={"differences": differences})
