"""The server's side of SCAFFOLD. `fedcore.tasks.torch.scaffold` is the clients' side."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.protocol.strategy import CONTROL_PREFIX
from fedcore.strategy.strategy import Replies, Request, Strategy, StrategyContext
from fedcore.tasks.parameters import Parameters

if TYPE_CHECKING:
    from fedcore.tasks.task import Weights


class Scaffold(Strategy):
    """SCAFFOLD: control variates keep clients with different data from drifting apart.

    It needs a `fedcore.tasks.TorchTask` with plain SGD, and doubles the traffic. With
    ``aggregation.weighting: equal``, this is the paper's algorithm 1 with option II. Otherwise, the
    models and the control variates are both weighted by samples.

    Parameters
    ----------
    context : StrategyContext
        Its only parameter is ``learningRate``, the server's step size, which is 1 by default.

    Raises
    ------
    InvalidParameterError
        A parameter is unknown or out of bounds.

    References
    ----------
    Karimireddy, Kale, Mohri, Reddi, Stich and Suresh, SCAFFOLD: Stochastic Controlled Averaging for
    Federated Learning, ICML 2020, arXiv:1910.06378.
    """

    def __init__(self, context: StrategyContext) -> None:
        super().__init__(context)
        parameters = Parameters(context.parameters)
        self._learning_rate = parameters.number("learningRate", 1.0, above=0)
        parameters.finish()

    def start(self, weights: Weights) -> Any:
        """Start from arrays of any shape and dtype, with control variates of zero."""
        # For each trained tensor, the weighted sum of all clients' control variates.
        control_sums = {
            name: np.zeros(array.shape)
            for name, array in weights.items()
            if array.dtype.kind == "f" and name not in self.context.roles
        }
        return {"model": weights, "control_sums": control_sums, "weight": 0, "replies": 0}

    def request(self, state: Any, round: int) -> Request:  # noqa: A002, ARG002 - the signature of the method
        """Ask the clients to train, and to return the changes of their control variates too."""
        # Clients that have not been sampled yet are assumed to have the mean weight.
        mean_weight = state["weight"] / state["replies"] if state["replies"] else 1
        total_weight = mean_weight * self.context.clients
        model = state["model"]
        controls = {}
        for name, control_sum in state["control_sums"].items():
            dtype = np.promote_types(model[name].dtype, np.float32)
            controls[CONTROL_PREFIX + name] = np.asarray(control_sum / total_weight, dtype)
        return Request("train", model, extra=controls, reply=model | controls)

    def update(self, state: Any, replies: Replies) -> Any:
        """Step towards the mean of the models, and add the changes of the control variates."""
        model = {name: replies[name] for name in state["model"]}
        for name, control_sum in state["control_sums"].items():
            previous = state["model"][name].astype(np.float64)
            step = self._learning_rate * (model[name] - previous)
            model[name] = np.asarray(previous + step, model[name].dtype)
            change = replies.weight * replies[CONTROL_PREFIX + name].astype(np.float64)
            state["control_sums"][name] = np.asarray(control_sum + change)
        state["model"] = model
        state["weight"] += replies.weight
        state["replies"] += replies.count
        return state
