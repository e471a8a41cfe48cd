"""The strategies of the random jobs. model.py describes their results without them."""

import numpy as np

from fedcore.strategy import FedAvg, Request


class Scheduled(FedAvg):
    """Only trains, but with a config that changes from round to round."""

    def request(self, state, round_number):
        return Request("train", state, config={"shift": float(self.context.parameters.get("scale", 1)) / round_number})


class Drifting(FedAvg):
    """Has a state besides the model, sends extra arrays and a config, and mixes a mean with a sum over whoever answers."""

    def start(self, weights):
        return {"model": weights, "visits": np.zeros(2, np.int64), "scale": float(self.context.parameters.get("scale", 1))}

    def request(self, state, round_number):
        model, visits = state["model"], state["visits"]
        reduce = dict.fromkeys(model, "mean") | {"visits": "sum"}
        config = {"shift": state["scale"] / round_number}
        return Request(
            "train", model, extra={"visits": visits}, config=config, reply={**model, "visits": visits}, reduce=reduce, partial=True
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
