"""Strategies and a task for the tests: least squares on rows that depend on the client's index."""

import math
import os
import threading

import numpy as np

from fedcore.strategy import Done, FedAvg, Request, Strategy, StrategyError, chain
from fedcore.tasks import DeclinedError, Evaluated, Trained, client_method
from tests.reference import task as reference

FEATURES = 3
METHODS = ["train", "moments", "derivatives", "rows"]


def rows(index, count=None):
    generator = np.random.default_rng(index)
    x = generator.normal(index, 1 + index, (count or 10 + 7 * index, FEATURES))
    return x, x @ [1.0, -2.0, 0.5] + generator.normal(size=len(x))


def pooled(clients):
    return tuple(map(np.concatenate, zip(*map(rows, clients), strict=True)))


class Regression:
    def __init__(self, context):
        self.context, (self.x, self.y) = context, rows(context.index)

    def samples(self):
        return len(self.y)

    def eval_samples(self):
        return len(self.y)

    @client_method
    def moments(self, weights, work):
        self._begin(work)
        return {"count": len(self.y), "total": self.x.sum(axis=0)}

    @client_method
    def derivatives(self, weights, work):
        self._begin(work)
        x = self.x - weights["center"]
        reply = {"gradient": x.T @ (self.y - x @ weights["beta"]), "hessian": x.T @ x}
        return Trained(reply, len(self.y) - self._is("shrinks", work))

    @client_method
    def rows(self, weights, work):
        self._begin(work)
        return dict.fromkeys(work.config["names"], self.y if work.config["all"] else self.y[:2])

    def train(self, weights, work):
        self._begin(work)
        x = self.x - weights["center"]
        weights["beta"] += work.config.get("rate", 0.01) * x.T @ (
            self.y - x @ weights["beta"]
        ) / len(x) + work.extra.get("shift", 0)
        return Trained(weights, len(x), loss=1.0 + self.context.index)

    def evaluate(self, weights):
        assert set(weights) == {"center", "beta"}
        return Evaluated(
            len(self.y),
            {
                "loss": float(
                    np.mean((self.y - (self.x - weights["center"]) @ weights["beta"]) ** 2)
                )
            },
        )

    def finish(self, weights):
        if (process := reference.process.get()) is not None:
            process.record.finished[self.context.index] = dict(weights)

    def secret(self, weights, work):
        raise AssertionError("this method is not marked")

    def _is(self, habit, work):
        return (
            f"{self.context.index}@{work.round}" in self.context.parameters.get(habit, "").split()
        )

    def _begin(self, work):
        if (process := reference.process.get()) is not None:
            process.train(self.context.index, work)
        if self._is("declines", work):
            raise DeclinedError(f"only {len(self.y)} rows")
        if self._is("diverges", work):
            self.x[:] = math.nan


class Center(Strategy):
    def request(self, state, round_number):
        return Request("moments", reply={"count": 0, "total": np.zeros(FEATURES)}, reduce="sum")

    def update(self, state, replies):
        self.context.files["rows.txt"] = f"{replies['count']} rows of {replies.count} clients"
        return Done({"center": replies["total"] / replies["count"], "beta": np.zeros(FEATURES)})


class Newton(Strategy):
    def request(self, state, round_number):
        return Request(
            "derivatives",
            {name: state[name] for name in ("center", "beta")},
            reply={"gradient": np.zeros(FEATURES), "hessian": np.eye(FEATURES)},
            reduce="sum",
        )

    def update(self, state, replies):
        step = np.linalg.solve(replies["hessian"], replies["gradient"])
        state["beta"] += step
        self.context.metrics["step"] = abs(step).max()
        return Done(state, "converged") if abs(step).max() < 1e-10 else state


class Shifted(FedAvg):
    def request(self, state, round_number):
        return Request(
            "train",
            state,
            extra={"shift": np.random.normal(0, 1e-3, FEATURES)},  # noqa: NPY002
            config={"rate": 0.02 / round_number},
        )


class Noisy(Strategy):
    def start(self, weights):
        return Done({"noise": np.random.normal(size=4)}, evaluate=False)  # noqa: NPY002

    def request(self, state, round_number):
        raise AssertionError

    update = request


class Descent(FedAvg):
    """Only trains, until round 2. There it does what its parameter ``then`` names."""

    def start(self, weights):
        return {"center": np.zeros(FEATURES), "beta": np.zeros(FEATURES)}

    def request(self, state, round_number):
        match self.context.parameters["then"] if round_number == 2 else None:
            case "sum":
                return Request("train", state, reduce="sum")
            case "all":
                return Request("train", state, partial=False)
            case "part":
                return Request("train", state, reply={"beta": state["beta"]})
            case "config":
                return Request("train", state, config={"rate": 0.02})
            case "extra":
                return Request("train", state, extra={"control": state["beta"]})
            case "grow":
                return Request("train", state | {"center": np.zeros((1, FEATURES))})
        return Request("train", state)

    def update(self, state, replies):
        is_done = self.context.parameters["then"] == "done" and state["beta"].any()
        return (
            Done({"center": np.arange(FEATURES) / 7, "beta": replies["beta"]})
            if is_done
            else dict(replies)
        )


class Collect(Strategy):
    needs_each_reply = True

    def request(self, state, round_number):
        kinds, clients = (
            self.context.parameters["reduce"].split(),
            self.context.parameters.get("clients"),
        )
        config, reply = (
            {"names": kinds, "all": kinds == ["concat"]},
            dict.fromkeys(kinds, np.zeros(2)),
        )
        reduce, clients = {kind: kind for kind in kinds}, clients and [*map(int, clients)]
        return Request("rows", config=config, reply=reply, reduce=reduce, clients=clients)

    def update(self, state, replies):
        return Done({**replies, "clients": np.array(replies.clients)}, evaluate=False)


class Mistaken(Newton):
    """Makes the mistake that the variable MISTAKE names, in its second update."""

    def update(self, state, replies):
        match os.environ.get("MISTAKE") if state["beta"].any() else None:
            case "exception":
                return 1 / 0
            case "state":
                return state | {"solver": {np.linalg.solve}}
            case "nan":
                return Done({"beta": np.full(2, math.nan)})
            case "none":
                return None
            case "error":
                raise StrategyError("the columns are collinear")
        return super().update(state, replies)


class Hangs(Strategy):
    def start(self, weights):
        threading.Event().wait()


class Exits(Strategy):
    def start(self, weights):
        os._exit(1)


class Empty(Strategy):
    def start(self, weights):
        self.context.files["answer.txt"] = "42"
        return Done()


least_squares, descent, mistaken = (
    chain(Center, Newton),
    chain(Center, Shifted),
    chain(Center, Mistaken),
)
