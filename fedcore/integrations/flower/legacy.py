"""Run a strategy of ``flwr.server.strategy``, which a ``server_fn`` returns for ``NumPyClient``s.

Flower's own server gives each client a thread. This loop makes the same calls of the strategy, and
sends the messages of a round together.
"""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

from flwr.app import Message
from flwr.common import Code, EvaluateRes, FitRes, Status, ndarrays_to_parameters
from flwr.compat.common import recorddict_compat as compat
from flwr.server import ServerConfig, SimpleClientManager
from flwr.server.client_proxy import ClientProxy
from flwr.server.strategy import FedAvg

from fedcore.integrations.flower.records import OWN_LOSS, numbers, to_weights

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from flwr.app import RecordDict

    from fedcore.integrations.flower.server_app import ServerRun
    from fedcore.tasks.task import Weights

WEIGHTED_BY = "num_examples"


class _NodeProxy(ClientProxy):  # type: ignore[misc]  # Flower is not installed where types are checked
    def __init__(self, run: ServerRun, node_id: int) -> None:
        super().__init__(str(node_id))
        self.node_id, self._run = node_id, run

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        self._run.refuse(
            "the strategy calls a ClientProxy directly; it can only return them from "
            "configure_fit() and configure_evaluate()"
        )

    get_properties = get_parameters = fit = evaluate = reconnect = _refuse


def run_legacy_strategy(
    run: ServerRun, server: Any, config: Any, strategy: Any, client_manager: Any
) -> Weights:
    """Run the components of a ServerApp, and return the final arrays, of any shape and dtype, named
    ``0``, ``1`` and so on.
    """
    if server is not None:
        run.refuse(
            "a ServerApp with its own Server is not supported; pass strategy= and client_manager= "
            "instead"
        )
    config, strategy = config or ServerConfig(), strategy or FedAvg()
    manager = SimpleClientManager() if client_manager is None else client_manager
    own = (
        {}
        if type(manager) is SimpleClientManager
        else {"needs_each_reply": f"its {type(manager).__name__} selects the nodes"}
    )
    for node_id in run.node_ids:
        manager.register(_NodeProxy(run, node_id))
    parameters = strategy.initialize_parameters(client_manager=manager)
    run.announce(
        strategy,
        config.num_rounds,
        config.round_timeout,
        node_initializes=parameters is None,
        **own,
    )
    if parameters is None:
        parameters = ndarrays_to_parameters(list(run.initial.values()))

    def test(server_round: int) -> dict[str, float] | None:
        result = strategy.evaluate(server_round, parameters=parameters)
        return None if result is None else numbers({**result[1], "loss": result[0]})

    run.test(0, partial(test, 0))
    for number in range(1, config.num_rounds + 1):
        if orders := strategy.configure_fit(
            server_round=number, parameters=parameters, client_manager=manager
        ):
            parameters = (
                strategy.aggregate_fit(number, *_exchange(run, "train", number, orders))[0]
                or parameters
            )
        run.test(number, partial(test, number))
        if orders := strategy.configure_evaluate(
            server_round=number, parameters=parameters, client_manager=manager
        ):
            loss, metrics = strategy.aggregate_evaluate(
                number, *_exchange(run, "evaluate", number, orders)
            )
            run.metrics |= numbers({**metrics, "loss": loss})
    return to_weights(compat.parameters_to_arrayrecord(parameters, keep_input=True))


def _exchange(
    run: ServerRun, method: str, number: int, orders: Sequence[tuple[Any, Any]]
) -> tuple[list[Any], list[Any]]:
    """Send instructions to clients, and return their results and failures."""
    encode = compat.fitins_to_recorddict if method == "train" else compat.evaluateins_to_recorddict
    contents = {
        key: encode(order, keep_input=True)
        for key, order in {id(order): order for _, order in orders}.items()
    }
    proxies = {proxy.node_id: proxy for proxy, _ in orders}
    results: list[Any] = []
    failures: list[Any] = []
    for reply in run.exchange(
        Message(contents[id(order)], proxy.node_id, method, group_id=str(number))
        for proxy, order in orders
    ):
        if reply.has_error():
            failures.append(ValueError(reply.error.reason))
            continue
        content = reply.content
        result = (
            compat.recorddict_to_fitres(content, keep_input=False)
            if method == "train"
            else compat.recorddict_to_evaluateres(content)
        )
        (results if result.status.code == Code.OK else failures).append(
            (proxies[reply.metadata.src_node_id], result)
        )
    return results, failures


def legacy_reply(
    method: str, weights: Weights, samples: int, metrics: Mapping[str, Any]
) -> RecordDict:
    """Return what a ``NumPyClient`` replies with these metrics and, after training, these arrays of
    any shape and dtype.
    """
    status, others = Status(Code.OK, ""), legacy_metrics(method, metrics)
    if method == "train":
        return compat.fitres_to_recorddict(
            FitRes(status, ndarrays_to_parameters(list(weights.values())), samples, others),
            keep_input=True,
        )
    return compat.evaluateres_to_recorddict(
        EvaluateRes(status, metrics.get("loss", math.nan), samples, others)
    )


def legacy_metrics(method: str, reported: Mapping[str, Any]) -> dict[str, Any]:
    """Return the dict of metrics that a ``NumPyClient`` has returned.

    That of an evaluation is separate from its loss.
    """
    if method == "train":
        return dict(reported)
    return {
        "loss" if name == OWN_LOSS else name: value
        for name, value in reported.items()
        if name != "loss"
    }
