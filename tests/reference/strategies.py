"""The strategies of the random jobs. model.py describes their results without them."""

import numpy as np

from fedcore.strategy import FedAvg, Request


class Scheduled(FedAvg):
    """Only trains, but with a config that changes, stays the same in round 3, and is missing in
    round 4.
    """

    def request(self, state, round_number):
        if round_number == 4:
            return Request("train", state)
        round_number -= round_number == 3
        return Request(
            "train",
            state,
            config={"shift": float(self.context.parameters.get("scale", 1)) / round_number},
        )


class Steered(FedAvg):
    """Only trains, but two of three requests have a config, and an extra array whose
    length grows.
    """

    def request(self, state, round_number):
        if round_number % 3 == 0:
            return Request("train", state)
        return Request(
            "train",
            state,
            extra={"pull": np.arange(round_number + 1) / 7},
            config={"shift": 1 / round_number},
        )


class Drifting(FedAvg):
    """Has a state besides the model, sends extra arrays and a config, and mixes a mean with a sum
    over whoever answers.
    """

    def start(self, weights):
        return {
            "model": weights,
            "visits": np.zeros(2, np.int64),
            "scale": float(self.context.parameters.get("scale", 1)),
        }

    def request(self, state, round_number):
        model, visits = state["model"], state["visits"]
        reduce = dict.fromkeys(model, "mean") | {"visits": "sum"}
        config = {"shift": state["scale"] / round_number}
        return Request(
            "train",
            model,
            extra={"visits": visits},
            config=config,
            reply={**model, "visits": visits},
            reduce=reduce,
            partial=True,
        )

    def update(self, state, replies):
        state["visits"] += replies["visits"] + replies.samples
        return state | {"model": {name: replies[name] for name in state["model"]}}


class Maximum(FedAvg):
    """Needs each reply."""

    needs_each_reply = True

    def request(self, state, round_number):
        return Request("train", state, reduce="each")

    def update(self, state, replies):
        return {name: replies[name].max(axis=0) for name in state}
