"""The interface that users implement: a worker's data, and how it trains and evaluates a model.

A task knows nothing about rounds, connections or aggregation. Weights are numpy arrays by name,
regardless of the framework.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence  # noqa: TC003 - users may read the type hints of this interface at run time
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeAlias

from numpy.typing import ArrayLike, NDArray

from fedcore.metrics.statistic import Statistic
from fedcore.tasks.checkpoints import Checkpoints
from fedcore.tasks.private_steps import PrivateSteps  # noqa: TC001 - as above

Weights: TypeAlias = dict[str, NDArray[Any]]
"""Arrays by name, in the order of `Task.initial_weights`. Names, dtypes and shapes must be the same
on every client."""


class Task(Protocol):
    """The methods that every task has. The other protocols of `fedcore.tasks` define optional ones.

    A task need not inherit from any of them.

    Examples
    --------
    A task that estimates the mean of the workers' values:

    >>> import numpy as np
    >>> from fedcore.tasks import Trained, Work
    >>> class Mean:
    ...     def __init__(self, values):
    ...         self.values = np.array(values)
    ...
    ...     def samples(self):
    ...         return len(self.values)
    ...
    ...     def initial_weights(self, seed):
    ...         return {"mean": np.zeros(1)}
    ...
    ...     def train(self, weights, work):
    ...         return Trained({"mean": self.values.mean(keepdims=True)}, self.samples())
    >>> task = Mean([1.0, 2.0, 6.0])
    >>> task.train(task.initial_weights(seed=0), Work(epochs=1, seed=0, round=1)).weights
    {'mean': array([3.])}
    """

    def samples(self) -> int | None:
        """Return the number of this worker's training samples.

        Return None if it is not known before training; `Trained.samples` then gives it.
        """
        ...

    def initial_weights(self, seed: int) -> Weights:
        """Create the untrained model.

        In a job with ``task.initialWeights``, only the order of the names and the roles are used.

        Parameters
        ----------
        seed : int
            Random seed. The result must depend on nothing else, because any client may be asked.

        Returns
        -------
        dict of str to ndarray
            Arrays with a float, integer or bool dtype.
        """
        ...

    def train(self, weights: Weights, work: Work) -> Trained:
        """Train on local data.

        Parameters
        ----------
        weights : dict of str to ndarray
            The global model, with the names, shapes and dtypes of `initial_weights`. The arrays may
            be modified in place.
        work : Work
            The number of epochs, the seed and the round.

        Returns
        -------
        Trained
            Its arrays must have the same names and shapes as ``weights``, and are converted to the
            same dtypes.
        """
        ...


class Evaluates(Protocol):
    """Optional methods of a task, to evaluate the global model."""

    def eval_samples(self) -> int | None:
        """Return the number of this worker's validation samples.

        Return None if it is not known before an evaluation; `Evaluated.samples` then gives it.
        """
        ...

    def evaluate(self, weights: Weights) -> Evaluated:
        """Evaluate a model on local validation data.

        Parameters
        ----------
        weights : dict of str to ndarray
            The model to evaluate, with the names, shapes and dtypes of `Task.initial_weights`.

        Returns
        -------
        Evaluated
            The number of validation samples, and the metrics.
        """
        ...


class Finishes(Protocol):
    """An optional method of a task, to keep or use the final model where the data is."""

    def finish(self, weights: Weights) -> None:
        """Use the final model: save it in `Context.state_dir`, or write predictions, for example.

        This method is called on each live worker after the last round, and must return within
        ``quorum.roundTimeoutSeconds``, or by default within an hour. If it raises, the job still
        succeeds, and its summary names the worker. It is called again if the worker restarts before
        it returns or if ``rounds`` is increased meanwhile, so replace files instead of appending.

        Parameters
        ----------
        weights : dict of str to ndarray
            The final global model, with the names, shapes and dtypes of `Task.initial_weights`.
        """
        ...


class TracksAccepted(Protocol):
    """An optional method of a task that keeps files of its own in `Context.state_dir`."""

    def accepted(self, round: int) -> None:  # noqa: A002 - as in `Work`
        """Commit what ``train`` did in this round, because its update has counted.

        It is called before the next ``train``, ``evaluate`` or ``finish``, and may be called again
        after a restart. `Context.state` is then as that training left it. It is not called for an
        update that was rejected or dropped.

        Parameters
        ----------
        round : int
            The round whose update has counted, as in `Work.round`.
        """
        ...


class HasRoles(Protocol):
    """An optional method of a task, to tell trained tensors from the others."""

    def roles(self) -> Mapping[str, str]:
        """Return ``"statistic"`` or ``"constant"`` for each tensor that is not trained.

        Called after ``initial_weights``.

        Server optimizers and ``aggregation.maxNorm`` ignore these tensors. They may also contain
        infinity or NaN, which must then remain unchanged.
        """
        ...


class HasFingerprint(Protocol):
    """An optional method of a task whose workers must agree on more than the weights."""

    def fingerprint(self) -> str:
        """Return a hash, of up to 128 characters, of what all workers must have but is not sent.

        A worker whose hash differs from that of most others is refused. An empty string is not
        compared.
        """
        ...


class TrainsPrivately(Protocol):
    """An optional method of a task that can take part in a job with ``spec.privacy``."""

    def private_batch_size(self) -> int:
        """Return the expected batch size, or 0 if ``train`` is not private.

        A positive number promises that ``train`` follows `Work.private`.
        """
        ...


class HasPatients(Protocol):
    """Optional methods of a private task, for jobs with ``privacy.unit: patient``.

    A patient is any person with several records.
    """

    def patients(self) -> ArrayLike | None:
        """Return the patient of each training sample: integers or strings of shape (samples,).

        They never leave the worker.
        """
        ...

    def eval_patients(self) -> ArrayLike | None:
        """Return the patient of each validation sample. Needed only with ``privacy.metrics``."""
        ...


class EvaluatesRecords(Protocol):
    """An optional method of a private task, for metrics with differential privacy.

    Jobs with ``privacy.metrics`` call it instead of `Evaluates.evaluate`.
    """

    def evaluate_records(self, weights: Weights) -> Mapping[str, ArrayLike]:
        """Compute each metric for each validation sample. A value must not depend on other samples.

        Parameters
        ----------
        weights : dict of str to ndarray
            The model to evaluate, with the names, shapes and dtypes of `Task.initial_weights`.

        Returns
        -------
        mapping of str to array-like of shape (eval_samples,)
            Floats or bool by metric, with NaN where a sample has no value. ``roc_auc`` has the
            shape (eval_samples, 2) instead: the label, 0 or 1, and the logit.
        """
        ...


class PoolsData(Protocol):
    """An optional method of a task, for the pooled baseline (``evaluation.baselines``)."""

    def pool(self, others: Sequence[Any]) -> None:
        """Add the training data of the other clients' tasks to this task's own.

        It is called on a new task, before any training.

        Parameters
        ----------
        others : sequence of Task
            The tasks of the other clients, created by the same entrypoint.
        """
        ...


@dataclass(frozen=True, slots=True)
class Work:
    """Argument of `Task.train`: how much to train, and in which round.

    Attributes
    ----------
    epochs : float
        Passes over the local data. Fractions are allowed: 0.5 ends after half of the data.
    seed : int
        For shuffling, dropout and so on. It is the same whenever this worker trains for this round
        of the job.
    round : int
        Number of the round, counted from 1.
    superseded : callable () -> bool
        Whether the result will not be used. `should_stop` includes this.
    report : callable (float) -> None
        Call it after every batch with the fraction of the work that is done, 0 to 1. Each call
        restarts ``task.stallSeconds``.
    private : PrivateSteps or None
        With ``spec.privacy``: the batches, clipping and noise for this round. They replace
        ``epochs``.
    extra : dict of str to ndarray
        With ``spec.strategy``: the request's arrays that are no part of the model, by name.
    config : mapping
        With ``spec.strategy``: the request's JSON values, such as this round's learning rate.
    time_is_up : callable () -> bool, or None
        With the policy ``balanced``: whether to return what has been trained so far, which then
        counts. `should_stop` includes this. None if the task has to do all the work.
    steps : int or None
        With ``workload.steps``: the number of optimizer steps, which replaces ``epochs``. A task
        declares that it heeds this with the attribute ``counts_steps = True``. A site counts
        the rows in a step by the attribute ``batch_size``, or as 1 without it.
    checkpoints : Checkpoints
        Saves the state of a long training, so that a restarted worker goes on from there.
    """

    epochs: float
    seed: int
    round: int
    superseded: Callable[[], bool] = lambda: False
    report: Callable[[float], None] = lambda _done: None
    private: PrivateSteps | None = None
    extra: Weights = field(default_factory=dict)
    config: Mapping[str, Any] = field(default_factory=dict)
    time_is_up: Callable[[], bool] | None = None
    steps: int | None = None
    checkpoints: Checkpoints = field(default_factory=Checkpoints)

    @property
    def may_stop_early(self) -> bool:
        """Whether the training may be told to stop before all of its work is done."""
        return self.time_is_up is not None

    def should_stop(self) -> bool:
        """Return whether to leave the training loop, and return the weights as they are.

        Call it after every batch, following ``report``, which says how much work they stand for.
        A task that does so may set the attribute ``partial_work = True``, so that a job can tell
        what the policy ``balanced`` would save.
        """
        if self.superseded():
            return True
        return self.time_is_up is not None and self.time_is_up()


@dataclass(frozen=True, slots=True)
class Trained:
    """Result of `Task.train`.

    Attributes
    ----------
    weights : dict of str to ndarray
        The trained model, with the names and shapes of the given one.
    samples : int
        Number of local training samples, regardless of epochs. It is this update's weight in the
        mean.
    loss : float or None
        Mean training loss over all batches.
    metrics : mapping of str to float
        Up to 32 other metrics of this training by name. Their means, weighted by ``samples``, are
        reported as ``train_NAME``.
    """

    weights: Weights
    samples: int
    loss: float | None = None
    metrics: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Evaluated:
    """Result of `Evaluates.evaluate`.

    Attributes
    ----------
    samples : int
        Number of validation samples; 0 if the worker has none.
    metrics : dict of str to float or Statistic
        Up to 32 metrics by name, each a number or a `fedcore.metrics.Statistic`. Statistics are
        pooled over all sites. Numbers are averaged with the weight ``samples``, and reported as a
        mean of sites. None means that a metric is undefined on this site's data, and is left out.
        NaN and infinity mean that the model has failed, so the job gets no value of that metric for
        this model. After construction, this dict holds each statistic's value on this site's data.
    statistics : dict of str to Statistic
        The statistics among the given metrics.
    independent : bool, default True
        Pass False if several samples belong to one person. Metrics that were not given
        ``patients`` then get no confidence intervals, which would be too narrow.

    Examples
    --------
    >>> from fedcore.tasks import Evaluated
    >>> from fedcore import metrics
    >>> accuracy = metrics.accuracy([0, 1, 1, 0], [0, 1, 0, 0])
    >>> Evaluated(samples=4, metrics={"loss": 0.3, "accuracy": accuracy})
    Evaluated(samples=4, metrics={'loss': 0.3, 'accuracy': 0.75})
    """

    samples: int
    metrics: dict[str, Any] = field(default_factory=dict)
    statistics: dict[str, Statistic] = field(default_factory=dict, repr=False)
    independent: bool = field(default=True, repr=False)

    def __post_init__(self) -> None:
        """Move the statistics out of ``metrics``, and leave their values in their place."""
        statistics = {}
        values = {}
        for name, metric in self.metrics.items():
            if isinstance(metric, Statistic):
                statistics[name] = metric
                value = metric.value()
                if value is not None:
                    values[name] = value
            else:
                values[name] = metric
        if statistics:
            # The class is frozen.
            object.__setattr__(self, "metrics", values)
            object.__setattr__(self, "statistics", self.statistics | statistics)
