"""SCAFFOLD: control variates keep clients with unequal data from drifting apart.

Karimireddy et al., ICML 2020, arXiv:1910.06378, algorithm 1 with option II. Clients are weighted by
their samples.
"""

import numpy as np

from fedcore.strategy import Request, Strategy
from fedcore.tasks import Trained


class Scaffold(Strategy):
    def start(self, weights, generation=0):
        # The server's control variate is the weighted mean of those of all clients that have taken
        # part: total / samples.
        return {
            "w": weights["w"],
            "total": np.zeros_like(weights["w"]),
            "samples": 0.0,
            "generation": generation,
            "missed": np.zeros(self.context.clients),  # rounds in a row, by client
        }

    def request(self, state, round):
        control = state["total"] / max(state["samples"], 1)
        return Request(
            "train",
            {"w": state["w"]},
            extra={"control": control},
            config={"generation": state["generation"]},
            reply={"w": state["w"], "change": control, "new": 0.0},
        )

    def update(self, state, replies):
        missed = state["missed"]
        missed[list(replies.clients or ())] = 0
        missed[list(replies.absent)] += 1
        # The control variate of a client that has gone, or lost its state, would stay in the total
        # and push every later step. So all start again from zero, unless the absence is short.
        has_gone = any(missed[client] == 10 for client in replies.absent)
        if has_gone or replies.lost_state:
            return self.start(replies, state["generation"] + 1) | {"missed": missed}
        total = state["total"] + replies.samples * replies["change"]
        samples = state["samples"] + replies.samples * replies["new"]
        return state | {"w": replies["w"], "total": total, "samples": samples}


class Logistic:
    """Logistic regression with a ridge penalty. Each client has other features, and another
    relation to the label.
    """

    def __init__(self, context):
        random = np.random.default_rng(context.index)
        self.x = random.normal(random.normal(0, 0.5, 4), 1, (40 + 10 * context.index, 4))
        self.y = self.x @ random.normal(1, 1, 4) + random.logistic(size=len(self.x)) > 0
        self.state = context.state  # survives restarts, and changes only if the update counts

    def samples(self):
        return len(self.y)

    def initial_weights(self, seed):
        return {"w": np.zeros(4)}

    def gradient(self, w):
        return self.x.T @ (1 / (1 + np.exp(-self.x @ w)) - self.y) / len(self.y) + 0.1 * w

    def train(self, weights, work):
        w = weights["w"].copy()
        steps = max(round(work.epochs), 1)
        rate = 0.2
        # A client is new until it has taken part in the server's current generation.
        new = self.state.get("generation") != work.config["generation"]
        self.state["generation"] = np.array(work.config["generation"])
        client_control = 0.0 if new else self.state["control"]
        for _ in range(steps):
            w -= rate * (self.gradient(w) - client_control + work.extra["control"])
        change = (weights["w"] - w) / (steps * rate) - work.extra["control"]
        self.state["control"] = client_control + change
        loss = np.mean(np.logaddexp(0, self.x @ w) - self.y * (self.x @ w))
        return Trained({"w": w, "change": change, "new": np.float64(new)}, self.samples(), loss)
