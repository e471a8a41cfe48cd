"""Run a strategy of ``flwr.server.strategy``, which a ``server_fn`` returns for ``NumPyClient``s.

Flower's own server gives each client a thread. This loop makes the same calls of the strategy, and
sends the messages of a round together.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

from flwr.app import Message
from flwr.common import Code, EvaluateRes, FitRes, Status, ndarrays_to_parameters
from flwr.compat.common import recorddict_compat as compat
from flwr.server import ServerConfig, SimpleClientManager
from flwr.server.client_proxy import ClientProxy
from flwr.server.strategy import FedAvg

from fedcore.integrations.flower.records import APP_LOSS, numeric_metrics, to_weights

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from flwr.app import RecordDict

    from fedcore.tasks.task import Weights

WEIGHTED_BY = "num_examples"


class _Run(Protocol):
    """What the loop needs of `fedcore.integrations.flower.server_app.ServerRun`."""

    node_ids: range
    initial: Weights
    metrics: dict[str, float]

    def refuse(self, problem: str) -> NoReturn: ...

    def announce(
        self, strategy: Any, rounds: int, timeout: float | None, **changes: Any
    ) -> None: ...

    def exchange(self, messages: Iterable[Message]) -> list[Message]: ...

    def evaluate_on_server(
        self, server_round: int, evaluate: Callable[[], Mapping[str, Any] | None]
    ) -> dict[str, Any] | None: ...


class _NodeProxy(ClientProxy):  # type: ignore[misc]  # Flower is not installed where types are checked
    """Stands for a node in the strategy's samples. It cannot be called."""

    def __init__(self, run: _Run, node_id: int) -> None:
        super().__init__(str(node_id))
        self.node_id = node_id
        self._run = run

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        self._run.refuse(
            "the strategy calls a ClientProxy directly; it can only return them from "
            "configure_fit() and configure_evaluate()"
        )

    get_properties = get_parameters = fit = evaluate = reconnect = _refuse


def run_legacy_strategy(
    run: _Run, server: Any, config: Any, strategy: Any, client_manager: Any
) -> Weights:
    """Run the components that a ``server_fn`` has returned, any of which may be None.

    Return the final arrays, named ``0``, ``1`` and so on.
    """
    if server is not None:
        run.refuse(
            "a ServerApp with its own Server is not supported; pass strategy= and client_manager= "
            "instead"
        )
    config = config or ServerConfig()
    strategy = strategy or FedAvg()
    manager = SimpleClientManager() if client_manager is None else client_manager
    for node_id in run.node_ids:
        manager.register(_NodeProxy(run, node_id))

    # Tell the caller's thread about the strategy, and wait until it lets the app continue. If the
    # strategy has no initial parameters, those of a node are used.
    parameters = strategy.initialize_parameters(client_manager=manager)
    settings: dict[str, Any] = {"node_initializes": parameters is None}
    if type(manager) is not SimpleClientManager:
        settings["each_reply_reason"] = f"its {type(manager).__name__} selects the nodes"
    run.announce(strategy, config.num_rounds, config.round_timeout, **settings)
    if parameters is None:
        parameters = ndarrays_to_parameters(list(run.initial.values()))

    _evaluate_on_server(run, strategy, 0, parameters)
    for server_round in range(1, config.num_rounds + 1):
        parameters = _train(run, strategy, manager, server_round, parameters)
        _evaluate_on_server(run, strategy, server_round, parameters)
        _evaluate_on_nodes(run, strategy, manager, server_round, parameters)
    return to_weights(compat.parameters_to_arrayrecord(parameters, keep_input=True))


def _train(run: _Run, strategy: Any, manager: Any, server_round: int, parameters: Any) -> Any:
    """Return the parameters after a round, which are the same if the strategy gives no others."""
    instructions = strategy.configure_fit(
        server_round=server_round, parameters=parameters, client_manager=manager
    )
    if not instructions:
        return parameters
    results, failures = _exchange(run, "train", server_round, instructions)
    aggregated = strategy.aggregate_fit(server_round, results, failures)[0]  # without the metrics
    return aggregated or parameters


def _evaluate_on_server(run: _Run, strategy: Any, server_round: int, parameters: Any) -> None:
    def evaluate() -> dict[str, float] | None:
        result = strategy.evaluate(server_round, parameters=parameters)
        if result is None:
            return None
        loss, metrics = result[:2]
        return numeric_metrics({**metrics, "loss": loss})

    run.evaluate_on_server(server_round, evaluate)


def _evaluate_on_nodes(
    run: _Run, strategy: Any, manager: Any, server_round: int, parameters: Any
) -> None:
    instructions = strategy.configure_evaluate(
        server_round=server_round, parameters=parameters, client_manager=manager
    )
    if not instructions:
        return
    results, failures = _exchange(run, "evaluate", server_round, instructions)
    loss, metrics = strategy.aggregate_evaluate(server_round, results, failures)
    run.metrics |= numeric_metrics({**metrics, "loss": loss})


def _exchange(
    run: _Run, method: str, server_round: int, instructions: Sequence[tuple[Any, Any]]
) -> tuple[list[Any], list[Any]]:
    """Send pairs of a client's proxy and its instruction, and return the results and failures."""
    encode = compat.fitins_to_recorddict if method == "train" else compat.evaluateins_to_recorddict
    contents: dict[int, RecordDict] = {}
    proxies = {}
    messages = []
    for proxy, instruction in instructions:
        # Usually all clients get the same instruction, which is then encoded only once.
        if id(instruction) not in contents:
            contents[id(instruction)] = encode(instruction, keep_input=True)
        content = contents[id(instruction)]
        proxies[proxy.node_id] = proxy
        messages.append(Message(content, proxy.node_id, method, group_id=str(server_round)))

    results: list[Any] = []
    failures: list[Any] = []
    for reply in run.exchange(messages):
        if reply.has_error():
            failures.append(ValueError(reply.error.reason))
            continue
        if method == "train":
            result = compat.recorddict_to_fitres(reply.content, keep_input=False)
        else:
            result = compat.recorddict_to_evaluateres(reply.content)
        proxy = proxies[reply.metadata.src_node_id]
        if result.status.code == Code.OK:
            results.append((proxy, result))
        else:
            failures.append((proxy, result))
    return results, failures


def legacy_reply(
    method: str, weights: Weights, samples: int, metrics: Mapping[str, Any]
) -> RecordDict:
    """Return the reply of a ``NumPyClient`` with these metrics.

    After training, it also has the arrays in ``weights``.
    """
    status = Status(Code.OK, "")
    client_metrics = legacy_metrics(method, metrics)
    if method == "train":
        parameters = ndarrays_to_parameters(list(weights.values()))
        trained = FitRes(status, parameters, samples, client_metrics)
        return compat.fitres_to_recorddict(trained, keep_input=True)
    evaluated = EvaluateRes(status, metrics.get("loss", math.nan), samples, client_metrics)
    return compat.evaluateres_to_recorddict(evaluated)


def legacy_metrics(method: str, reported: Mapping[str, Any]) -> dict[str, Any]:
    """Return the dict of metrics that a ``NumPyClient`` has returned."""
    if method == "train":
        return dict(reported)
    # ``evaluate`` returns its loss beside that dict, which may have another metric of that name.
    metrics = {}
    for name, value in reported.items():
        if name == APP_LOSS:
            metrics["loss"] = value
        elif name != "loss":
            metrics[name] = value
    return metrics
