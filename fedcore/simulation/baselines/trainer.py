"""The worker's side of ``evaluation.baselines``: train alone, and compare with the global model.

Each baseline has a new task with its own state, so it neither sees nor changes what the federated
training has left. It starts from the job's initial model, and gets the same calls as the client
would in the job's rounds, with the same seeds and a strategy's configs. No model leaves the worker.
"""

from __future__ import annotations

import shutil
from copy import deepcopy
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeAlias

from pydantic import TypeAdapter, ValidationError

from fedcore._util.process.log import log_event
from fedcore.aggregation.tensors.request import RequestFile, model_file
from fedcore.client.activity import Activity
from fedcore.client.errors import EmptyClientError, WorkerExitError
from fedcore.client.task_runner import TaskRunner
from fedcore.metrics.classes import withhold_rare_classes
from fedcore.metrics.gain_interval import keeping_samples, paired_difference
from fedcore.metrics.pooling import ClientMetrics, combine
from fedcore.protocol.messages import (
    MAX_METRICS,
    MAX_REASON_CHARS,
    ModelScore,
    Order,
    OrderKind,
    WorkOrder,
)
from fedcore.protocol.seeds import task_seed
from fedcore.tasks.context import temporary_state_dir
from fedcore.tasks.stall_clock_reset import report_progress

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from pathlib import Path

    from fedcore.aggregation.tensors.weights_file import WeightsFile
    from fedcore.client.options import WorkerOptions
    from fedcore.metrics.statistic import Statistic
    from fedcore.protocol.messages import BaselineOrder, UpdateReport, Welcome
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Task, Weights

ComparisonWriter: TypeAlias = "Callable[[Path, str, BaselineOrder, list[ModelScore], str], None]"
"""Writes a worker's own report, given its state directory, its name, the order, the scores, and why
some of them are missing."""

_CANNOT_POOL = (
    "the task has no method pool(), which adds the other clients' training data to its own"
)
_CONFIG = TypeAdapter(dict[str, Any])


class FederatedScores(NamedTuple):
    """The evaluation of the final global model."""

    by_client: Mapping[int, ClientMetrics]
    problem: str = ""
    """Why the evaluation has failed, if it has."""


class BaselineTrainer:
    """Answers `fedcore.protocol.messages.Order.baseline`.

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
        evaluate: Callable[[Order, WeightsFile], Mapping[int, UpdateReport]],
        state_dir: Path | None = None,
        write_comparison: ComparisonWriter | None = None,
    ) -> None:
        self._create_task = create_task
        self._welcome = welcome
        self._options = options
        self._evaluate = evaluate
        self._state_dir = state_dir
        self._write_comparison = write_comparison
        self._final_statistics: dict[int, Mapping[str, Statistic]] = {}
        """Each client's statistics of the global model, for the paired bootstrap."""

    def evaluate_final(self, order: Order, final: WeightsFile) -> FederatedScores:
        """Let each client evaluate the final global model.

        Call this before the task finishes, because a script ends then, and would have to start
        again.
        """
        try:
            with keeping_samples() as statistics:
                self._final_statistics = statistics
                reports = self._evaluate(_as_evaluation(order), final)
        except WorkerExitError as error:
            return FederatedScores({}, error.status.message[:MAX_REASON_CHARS])
        return FederatedScores({index: self._read(report) for index, report in reports.items()})

    @property
    def _min_people(self) -> int:
        """A site's ``minCount``. Scores are never masked, so it applies to their classes."""
        return 1 if self._options.dataset is None else self._options.dataset.min_count

    def _read(self, report: UpdateReport) -> ClientMetrics:
        return ClientMetrics.of_evaluation(report).without_rare_classes(self._min_people)

    def _released(self, statistics: Mapping[str, Statistic]) -> dict[str, Statistic]:
        return {
            name: withhold_rare_classes(statistic, self._min_people)
            for name, statistic in statistics.items()
        }

    def compare(
        self,
        order: Order,
        report: UpdateReport,
        initial_model: WeightsFile,
        federated: FederatedScores,
        activity: Activity,
    ) -> UpdateReport | None:
        """Return ``report`` with the scores of all models, or with the reason why some are missing.

        ``federated`` is the result of `evaluate_final`. Return None if the activity was superseded.
        """
        assert order.baseline is not None
        # The tasks of the baselines keep their state in a folder of their own.
        if self._state_dir is None:
            folder = temporary_state_dir()
        else:
            folder = self._state_dir / ".fedcore" / "baseline"
        shutil.rmtree(folder, ignore_errors=True)

        # `_score_models` appends to this list, so the scores from before a failure are reported.
        scores: list[ModelScore] = []
        problem = federated.problem
        try:
            if not problem:
                problem = self._score_models(
                    order, model_file(initial_model), federated.by_client, activity, folder, scores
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
            site = self._options.site or self._options.display_name
            self._write_comparison(self._state_dir, site, order.baseline, scores, problem)
        return report.model_copy(update={"scores": tuple(scores), "baseline_problem": problem})

    def _score_models(
        self,
        order: Order,
        initial_model: WeightsFile,
        federated: Mapping[int, ClientMetrics],
        activity: Activity,
        folder: Path,
        scores: list[ModelScore],
    ) -> str:
        """Append the scores of all models to ``scores``, as they become known.

        Return why the pooled model is missing, if it is.
        """
        # 1. The global model has been evaluated already. None as a client stands for all clients.
        for index, evaluation in federated.items():
            if evaluation.samples:
                score = _score(
                    "federated", trained_on=None, evaluated_on=index, evaluation=evaluation
                )
                scores.append(score)

        # 2. Each of this worker's clients trains alone.
        runners = dict(self._create_runners(folder))
        initial_states = {index: deepcopy(runner.state) for index, runner in runners.items()}
        for index in federated:
            runner = runners[index]
            # Scoring the previous client's model has loaded that client's state into every runner,
            # so restore this one's initial state.
            _load_state(runner, initial_states[index])
            model = self._train(runner, index, order, initial_model, activity)
            state = deepcopy(runner.state)
            scores += self._cross_evaluate("alone", index, model, state, runners, order)

        # 3. Only a simulation has all data in one place. Its first process trains on all of it.
        is_simulation = self._welcome.client_sums is not None
        if not is_simulation or self._welcome.index > 0:
            return ""
        # The task of the first client adds the others' data to its own, in its method `pool`.
        first, *others = runners.keys()
        if not hasattr(runners[first].task, "pool"):
            return _CANNOT_POOL
        other_tasks = [runners[index].task for index in others]
        pooled = self._create_pooled_runner(first, other_tasks, folder / "pooled")
        expected = sum(runner.abilities.samples for runner in runners.values())
        if pooled.abilities.samples != expected:
            return (
                f"after pool(), the task has {pooled.abilities.samples} training samples instead "
                f"of {expected}"
            )
        model = self._train(pooled, first, order, initial_model, activity)
        scores += self._cross_evaluate("pooled", None, model, pooled.state, runners, order)
        return ""

    def _create_runners(self, folder: Path) -> Iterator[tuple[int, TaskRunner]]:
        """Yield a new task for this worker, or for each simulated client that takes part."""
        sums = self._welcome.client_sums
        if sums is None:
            index = self._welcome.index
            yield index, self._create_runner(self._create_task, index, folder / f"client-{index}")
            return
        for index in range(self._welcome.replicas):
            try:
                runner = self._create_runner(self._create_task, index, folder / f"client-{index}")
            except EmptyClientError:
                continue
            samples = max(runner.abilities.samples, runner.abilities.eval_samples)
            if sums.max_samples is None or samples <= sums.max_samples:
                yield index, runner

    def _create_pooled_runner(self, index: int, others: list[Task], folder: Path) -> TaskRunner:
        """Return a new task of one client, to which the training data of the others is added."""

        def create_pooled(context: Context) -> Task:
            task = self._create_task(context)
            task.pool(others)  # type: ignore[attr-defined]  # checked by the caller
            return task

        return self._create_runner(create_pooled, index, folder, clients=1 + len(others))

    def _create_runner(
        self, create_task: Callable[[Context], Task], index: int, folder: Path, clients: int = 1
    ) -> TaskRunner:
        """Create the task of a baseline that stands for the data of ``clients`` clients."""
        # Turn off FedProx, which would only slow down a model that is trained in one place.
        changes: dict[str, Any] = {"index": index, "proximal_mu": 0.0}
        # The pooled model takes as many steps as its clients together.
        if self._welcome.local_steps is not None:
            changes["local_steps"] = clients * self._welcome.local_steps
        welcome = self._welcome.model_copy(update=changes)
        return TaskRunner(create_task, welcome, self._options, folder, is_baseline=True)

    def _train(
        self,
        runner: TaskRunner,
        index: int,
        order: Order,
        initial_model: WeightsFile,
        activity: Activity,
    ) -> WeightsFile:
        """Train a copy of the model in as many rounds as the job had, with one client's seeds."""
        baseline = order.baseline
        assert baseline is not None
        model = initial_model.copy()
        work = WorkOrder(epochs=baseline.epochs, deadline_seconds=0)
        configs = baseline.configs or {}
        has_strategy = self._welcome.methods is not None
        config: dict[str, Any] = {}
        for number in range(1, baseline.rounds + 1):
            if activity.superseded.is_set():
                break
            # The order has a strategy's config only for the rounds in which it has changed.
            if has_strategy and str(number) in configs:
                config = _parse_config(configs[str(number)])
            request = RequestFile.for_training(model, config) if config else None
            seed = task_seed(self._welcome.seed, index, number)
            round_order = Order(kind=OrderKind.TRAIN, round=number, work=work, seed=seed)
            round_activity = Activity(number, superseded=activity.superseded)
            runner.train(round_order, model, round_activity, request)  # updates `model` in place
            # A client that trains alone has no coordinator that could reject its update, so a task
            # that has the method `accepted` is told at once that the update was accepted.
            if runner.wants_accepted:
                runner.accepted(number)
            activity.done = number / baseline.rounds
        return model

    def _cross_evaluate(
        self,
        kind: Literal["alone", "pooled"],
        trained_on: int | None,
        model: WeightsFile,
        state: Weights,
        runners: Mapping[int, TaskRunner],
        order: Order,
    ) -> list[ModelScore]:
        """Score a model, with the personal state that belongs to it, on each client's data.

        In a simulation, it is also scored on the data of all clients together.
        """
        evaluation_order = _as_evaluation(order)
        evaluations = []
        scores = []
        for index, runner in runners.items():
            _load_state(runner, state)
            with keeping_samples() as statistics:
                # This also puts the client's statistics, with a term for each sample, into
                # `statistics`.
                report = runner.evaluate(evaluation_order, model.copy())
            evaluation = self._read(report)
            evaluations.append(evaluation)
            if not evaluation.samples:
                continue
            score = _score(kind, trained_on, index, evaluation)
            # On its own data, a client's model is compared with the global one, sample by sample.
            if index == trained_on:
                federated = self._final_statistics.get(index, {})
                alone = statistics.get(index, {})
                score = _with_differences(score, self._released(federated), self._released(alone))
            scores.append(score)

        is_simulation = self._welcome.client_sums is not None
        if is_simulation and scores:
            # Add up the clients' statistics, and then compute the metrics from those sums.
            together = combine(metrics for metrics in evaluations if not metrics.is_empty)
            metrics_from_sums = together.pool().values
            together = together._replace(metrics=metrics_from_sums)
            scores.append(_score(kind, trained_on, evaluated_on=None, evaluation=together))
        return scores


def _as_evaluation(order: Order) -> Order:
    return order.model_copy(update={"kind": OrderKind.EVALUATE, "baseline": None})


def _parse_config(text: str) -> dict[str, Any]:
    try:
        return _CONFIG.validate_json(text)
    except ValidationError:
        raise WorkerExitError.invalid("a config of the baselines is not a JSON object") from None


def _load_state(runner: TaskRunner, state: Weights) -> None:
    runner.state.clear()
    runner.state.update(deepcopy(state))


def _score(
    model: Literal["federated", "alone", "pooled"],
    trained_on: int | None,
    evaluated_on: int | None,
    evaluation: ClientMetrics,
) -> ModelScore:
    """Return the score of one model on one client's data.

    ``trained_on`` and ``evaluated_on`` are indexes of clients, or None for all clients together.
    """
    metrics = dict(list(evaluation.metrics.items())[:MAX_METRICS])
    # No table shows intervals for one client's model on another's data, and there can be a thousand
    # such scores.
    needs_intervals = trained_on in {None, evaluated_on}
    names = metrics if needs_intervals else ()
    return ModelScore(
        model=model,
        trained_on=trained_on,
        evaluated_on=evaluated_on,
        samples=evaluation.samples,
        metrics=metrics,
        intervals=evaluation.find_intervals(names),
    )


def _with_differences(
    score: ModelScore, federated: Mapping[str, Statistic], alone: Mapping[str, Statistic]
) -> ModelScore:
    """Add the confidence interval of the difference between the two models, for each metric."""
    differences = {}
    for name in score.metrics:
        if name in federated and name in alone:
            differences[name] = paired_difference(federated[name], alone[name])
            report_progress()
    return score.model_copy(update={"differences": differences})
