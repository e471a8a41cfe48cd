"""The server's side of SCAFFOLD. `fedcore.tasks.torch.scaffold` is the clients' side."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from pydantic import PositiveFloat  # noqa: TC002 - the annotations are read at run time

from fedcore.protocol.strategy import CONTROL_PREFIX, GENERATION
from fedcore.strategy.strategy import Replies, Request, Strategy, StrategyContext
from fedcore.tasks.parameters import parse_parameters

if TYPE_CHECKING:
    from fedcore.tasks.task import Weights

_PATIENCE = 2
"""A client is gone once it has missed this many rounds in a row, plus one for each reset so far.
Without that growth, clients that are often late would turn SCAFFOLD into FedAvg."""
_RESETS_FILE = "control_variate_resets.csv"


@dataclass(frozen=True)
class _ScaffoldSettings:
    learning_rate: PositiveFloat = 1.0


class Scaffold(Strategy):
    """SCAFFOLD: control variates keep clients with different data from drifting apart.

    It needs a `fedcore.tasks.TorchTask` or a PyTorch script with plain SGD, and doubles the
    traffic. With ``aggregation.weighting: equal``, this is the paper's algorithm 1 with option II.
    Otherwise, the models and the control variates are both weighted by samples.

    The server knows only the sum of the clients' control variates, and cannot take one out. So if a
    client is gone or has lost its state, all start again from zero, in a new *generation*. The
    result lists these resets.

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
        self._learning_rate = parse_parameters(_ScaffoldSettings, context.parameters).learning_rate

    def start(self, weights: Weights) -> Any:
        """Start from these arrays, with control variates of zero."""
        # For each trained tensor, the weighted sum of all clients' control variates.
        control_sums = {
            name: np.zeros(array.shape)
            for name, array in weights.items()
            if array.dtype.kind == "f" and name not in self.context.roles
        }
        return {
            "model": weights,
            "control_sums": control_sums,
            "round": 0,
            # The total weight and number of the replies since a client has last gone or returned.
            "weight": 0,
            "replies": 0,
            # By client: how many rounds it has missed since its last reply, whether it is gone, and
            # whether the sums include its control variate.
            "missed": np.zeros(self.context.clients, np.int32),
            "is_gone": np.zeros(self.context.clients, bool),
            "is_in_sums": np.zeros(self.context.clients, bool),
            "generation": 0,
            "resets": "after round,client,cause\n",
        }

    def request(self, state: Any, round: int) -> Request:  # noqa: A002, ARG002 - the signature of the method
        """Ask the clients to train, and to return the changes of their control variates too."""
        # Clients that have not been sampled yet are assumed to have the mean weight.
        mean_weight = state["weight"] / state["replies"] if state["replies"] else 1
        remaining_clients = np.count_nonzero(~state["is_gone"])
        total_weight = mean_weight * remaining_clients
        model = state["model"]
        controls = {}
        for name, control_sum in state["control_sums"].items():
            dtype = np.promote_types(model[name].dtype, np.float32)
            controls[CONTROL_PREFIX + name] = np.asarray(control_sum / total_weight, dtype)
        config = {GENERATION: state["generation"]}
        return Request("train", model, extra=controls, config=config, reply=model | controls)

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
        state["round"] += 1
        _track_attendance(state, replies)
        state["weight"] += replies.weight
        state["replies"] += replies.count
        self._reset_if_stale(state, replies)
        return state

    def _reset_if_stale(self, state: Any, replies: Replies) -> None:
        """Begin a new generation if the sums include a control variate that nobody will update."""
        gone = np.flatnonzero(state["is_gone"] & state["is_in_sums"])
        causes = dict.fromkeys(gone.tolist(), "stopped taking part")
        causes |= dict.fromkeys(replies.lost_state, "lost its client state")
        if not causes:
            return
        state["generation"] += 1
        state["is_in_sums"][:] = False
        for control_sum in state["control_sums"].values():
            control_sum.fill(0)
        for client, cause in causes.items():
            state["resets"] += f"{state['round']},{client},{cause}\n"
        self.context.files[_RESETS_FILE] = state["resets"]


def _track_attendance(state: Any, replies: Replies) -> None:
    """Note who has replied and who is gone. A simulation names no clients, and none leaves it."""
    present = list(replies.clients or ())
    state["is_in_sums"][present] = True
    state["missed"][present] = 0
    state["missed"][list(replies.absent)] += 1

    is_gone = state["missed"] >= _PATIENCE + state["generation"]
    # The mean weight must be that of the remaining clients.
    if not np.array_equal(is_gone, state["is_gone"]):
        state["weight"] = 0
        state["replies"] = 0
    state["is_gone"] = is_gone
