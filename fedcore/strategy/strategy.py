"""The interface that users implement for the server's side of an algorithm."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path  # noqa: TC003 - users may read the type hints of this interface at run time
from typing import Any, ClassVar

from numpy.typing import ArrayLike, NDArray

from fedcore.tasks.task import Weights  # noqa: TC001 - as above


@dataclass(frozen=True, slots=True)
class StrategyContext:
    """Argument of a strategy's constructor.

    Attributes
    ----------
    parameters : mapping of str to str
        ``spec.strategy.parameters`` as text; `fedcore.tasks.parse_parameters` gives them types.
    task_parameters : mapping of str to str
        ``spec.task.parameters``, which the sites see and approve.
    seed : int, default 0
        ``spec.seed``. The global random generators are seeded from it before each round.
    rounds : int, default 100
        ``spec.rounds``, the maximum number of requests.
    clients : int, default 1
        Number of workers that train, or of simulated clients.
    data_dir : Path or None
        Folder with the organizer's own data, such as a central test set, from ``FEDCORE_DATA``.
    metrics : dict of str to float
        Put metrics of the new global model here, in ``start`` or ``update``. They are reported
        beside those of the clients.
    files : dict of str to bytes or str
        Put result files here, by name. They are written to ``results/`` in the run directory, and
        replace earlier ones of the same name.
    roles : dict of str to str
        ``statistic`` or ``constant`` for each weight that is not trained, such as BatchNorm's
        running mean. A server optimizer should only average these. It is filled after the
        constructor has run.
    """

    parameters: Mapping[str, str] = field(default_factory=dict)
    task_parameters: Mapping[str, str] = field(default_factory=dict)
    seed: int = 0
    rounds: int = 100
    clients: int = 1
    data_dir: Path | None = None
    metrics: dict[str, float] = field(default_factory=dict)
    files: dict[str, bytes | str] = field(default_factory=dict)
    roles: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Request:
    """What the clients do in a round. It is the same for all of them.

    Attributes
    ----------
    method : str, default "train"
        The method of the task to call as ``method(weights, work)``: ``train``, or one marked with
        `fedcore.tasks.client_method`.
    weights : dict of str to ndarray
        Arrays by name. They are the global model of this round.
    extra : dict of str to ndarray
        Arrays that are no part of the model, such as control variates. The method gets them as
        ``work.extra``.
    config : mapping
        JSON values, such as this round's learning rate. The method gets them as ``work.config``.
    reply : mapping of str to array-like, or None
        Arrays with the names, shapes and dtypes that the method must return. Their values are
        ignored. By default, ``weights``.
    reduce : str or mapping of str to str, default "mean"
        How replies are combined, for all arrays or by name. ``mean`` is weighted by samples and
        keeps the dtype. ``sum`` gives float64 or int64. Both are exact, and work with secure
        aggregation. ``min``, ``max``, ``concat`` (along the first axis, of any
        length) and ``each`` (stacked along a new first axis) need every single reply, and must be
        declared in `Strategy.needs_each_reply`.
    clients : sequence of int, or None
        Indexes of the clients to ask, all of which must answer. By default, the job samples them.
        Not with secure aggregation.
    partial : bool or None
        Whether a quorum of the sampled clients is enough. If not, the round needs every client. By
        default, only if nothing is summed.
    evaluate : bool or None
        Whether ``weights`` is a model that the task can evaluate. By default, only if the method is
        ``train``.
    """

    method: str = "train"
    weights: Weights = field(default_factory=dict)
    extra: Weights = field(default_factory=dict, kw_only=True)
    config: Mapping[str, Any] = field(default_factory=dict, kw_only=True)
    reply: Mapping[str, ArrayLike] | None = field(default=None, kw_only=True)
    reduce: str | Mapping[str, str] = field(default="mean", kw_only=True)
    clients: Sequence[int] | None = field(default=None, kw_only=True)
    partial: bool | None = field(default=None, kw_only=True)
    evaluate: bool | None = field(default=None, kw_only=True)


@dataclass(frozen=True, slots=True, eq=False)
class Replies(Mapping[str, NDArray[Any]]):
    """The reduced replies of a round: a mapping from the names in `Request.reply` to arrays.

    Attributes
    ----------
    tensors : dict of str to ndarray
        The reduced arrays, which indexing also returns. `Request.reduce` gives their shapes and
        dtypes.
    samples : int, default 0
        Number of training samples of the clients that took part.
    count : int, default 0
        Number of those clients.
    clients : sequence of int, or None
        Their indexes, in ascending order, which is the order of ``concat`` and ``each``. None in a
        simulation if the request has only means and sums.
    client_samples : sequence of int, or None
        The number of training samples of each of them, in the same order.
    metrics : mapping of str to float
        Means of their training loss, as ``loss``, and of their other training metrics. NaN if a
        metric is not finite at some client.
    client_metrics : sequence of mappings, or None
        The training metrics of each client, as far as its policy reveals them. None if ``clients``
        is, and with secure aggregation.
    weight : int, default 0
        The total weight behind each mean: ``samples``, or ``count`` with
        ``aggregation.weighting: equal``. It leaves out the additional weight that the policy
        ``balanced`` gives to partial work.
    absent : sequence of int
        Indexes of the clients without a reply that were asked for one, or are not connected. Empty
        in a simulation.
    lost_state : sequence of int
        Indexes of the clients that have lost their client state, and have replied from the initial
        one. Empty in a simulation.
    """

    tensors: Weights
    samples: int = 0
    count: int = 0
    clients: Sequence[int] | None = None
    client_samples: Sequence[int] | None = None
    metrics: Mapping[str, float] = field(default_factory=dict)
    client_metrics: Sequence[Mapping[str, float]] | None = None
    weight: int = 0
    absent: Sequence[int] = ()
    lost_state: Sequence[int] = ()

    def __getitem__(self, name: str) -> NDArray[Any]:
        return self.tensors[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self.tensors)

    def __len__(self) -> int:
        return len(self.tensors)


@dataclass(frozen=True, slots=True)
class Done:
    """The end of a strategy. Return it instead of a state.

    Attributes
    ----------
    weights : dict of str to ndarray
        Arrays by name: the final model, or what the next strategy of a chain starts from.
    message : str
        Shown with the job's result, such as ``converged after 6 iterations``.
    evaluate : bool, default True
        Whether ``weights`` is a model that the task can evaluate.
    """

    weights: Weights = field(default_factory=dict)
    message: str = ""
    evaluate: bool = field(default=True, kw_only=True)


class Strategy:
    """The server's side of a federated algorithm.

    All that it knows is in its *state*: any nesting of dicts, lists and tuples with numpy arrays,
    numbers, strings and None. FedCore stores the state with each round and creates a new instance
    for each round, so attributes that are set after ``__init__`` are lost.

    Parameters
    ----------
    context : StrategyContext
        The parameters of the job, and where to put results. It is available as ``self.context``.

    Examples
    --------
    FedAvg with a server learning rate of 0.5:

    >>> from fedcore.strategy import Request, Strategy
    >>> class HalfStep(Strategy):
    ...     def request(self, state, round):
    ...         return Request("train", state)
    ...
    ...     def update(self, state, replies):
    ...         return {name: (state[name] + replies[name]) / 2 for name in state}

    `run_in_process` shows how to test a strategy.
    """

    needs_each_reply: ClassVar[bool] = False
    """Set this to use ``min``, ``max``, ``concat``, ``each`` or `Request.clients`. A job with
    secure aggregation is then refused."""

    def __init__(self, context: StrategyContext) -> None:
        self.context = context

    def start(self, weights: Weights) -> Any:
        """Create the first state. By default, the state is ``weights``.

        Parameters
        ----------
        weights : dict of str to ndarray
            The arrays of ``task.initialWeights``, or else of the task's ``initial_weights``, or
            else none. In a chain, the result of the previous strategy.

        Returns
        -------
        object or Done
            The state for the first request, or the result if no round is needed.
        """
        return weights

    def request(self, state: Any, round: int) -> Request:  # noqa: A002 - as in `fedcore.tasks.Work`
        """Decide what the clients do next. Subclasses must implement it.

        Parameters
        ----------
        state : object
            What `start` or the latest `update` has returned.
        round : int
            Number of this strategy's request, counted from 1.

        Returns
        -------
        Request
            The method to call, its arguments, and how to reduce the replies.
        """
        raise NotImplementedError

    def update(self, state: Any, replies: Replies) -> Any:
        """Compute the next state from the replies. Subclasses must implement it.

        Parameters
        ----------
        state : object
            The state from which the request was made. It may be modified in place.
        replies : Replies
            The reduced replies to that request.

        Returns
        -------
        object or Done
            The next state, or the result.

        Raises
        ------
        StrategyError
            Raise it to end the job with a message.
        """
        raise NotImplementedError

    def finish(self, state: Any) -> Done | None:  # noqa: ARG002 - for subclasses
        """Produce the result if ``spec.rounds`` is reached before `Done`.

        Parameters
        ----------
        state : object
            What `start` or the latest `update` has returned.

        Returns
        -------
        Done or None
            With None, the default, the result is the ``weights`` of the next request.

        Raises
        ------
        StrategyError
            Raise it if running out of rounds is a failure.
        """
        return None
