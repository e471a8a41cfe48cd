"""Tasks for the tests of the worker, imported through their entrypoints."""

from __future__ import annotations

import os
import signal
import threading
from dataclasses import make_dataclass
from pathlib import Path

import numpy as np

from fedcore.tasks import Evaluated, Trained, parse_parameters

TRAINED: list[int] = []
BATCHES: list[float] = []
FINISHED: list[list[float]] = []
GO_ON = threading.Event()


class Toy:
    """Adds 1 to each value, in place."""

    def __init__(self, context):
        self.context = context

    def samples(self):
        return 10

    def initial_weights(self, seed):
        return {"w": np.full(4, seed, np.float32)}

    def train(self, weights, work):
        TRAINED.append(work.round)
        weights["w"] += 1
        work.report(1.0)
        return Trained(weights, 10, 0.5)


class Drifting(Toy):
    """Gives another update each time. From the second one on, it waits for `GO_ON`."""

    def train(self, weights, work):
        TRAINED.append(work.round)
        if len(TRAINED) > 1:
            GO_ON.wait()
        return Trained({"w": weights["w"] + len(TRAINED)}, 10)


class Distinctive(Toy):
    """Changes one value by a number that is easy to recognize."""

    def train(self, weights, work):
        weights["w"][0] += 437.25
        return Trained(weights, 10)


class Evaluating(Toy):
    """Also evaluates."""

    def eval_samples(self):
        return 5

    def evaluate(self, weights):
        return Evaluated(5, {"accuracy": float(weights["w"][0]), "broken": None})


class Finishing(Toy):
    """Keeps the final model, but not one with negative values."""

    def finish(self, weights):
        FINISHED.append(weights["w"].tolist())
        if weights["w"][0] < 0:
            raise ValueError("patient 7")


class HalfDone(Toy):
    """Does half of the work, then waits until it is superseded."""

    def train(self, weights, work):
        work.report(0.5)
        while not work.superseded():
            threading.Event().wait(0.01)
        return Trained(weights, 10)


class Endless(Toy):
    """Trains until it is superseded."""

    def train(self, weights, work):
        TRAINED.append(work.round)
        while not work.superseded():
            BATCHES.append(0.0)
            threading.Event().wait(0.005)
            work.report(0.5)
        return Trained(weights, 10)


class Interruptible(Toy):
    """Stays at half of its work until it should stop."""

    partial_work = True

    def train(self, weights, work):
        work.report(0.5)
        while not work.should_stop():
            threading.Event().wait(0.005)
        return Trained(weights, 10)


class Saving(Endless):
    """Offers its state once it is superseded."""

    def train(self, weights, work):
        work.checkpoints.restore()
        trained = super().train(weights, work)
        work.checkpoints.offer(lambda: {"step": np.array(3)})
        return trained


class Unresponsive(Toy):
    """Never asks whether it is superseded."""

    def train(self, weights, work):
        work.report(0.5)
        TRAINED.append(work.round)
        threading.Event().wait()


class Interrupted(Toy):
    """Handles signals itself while it trains, as Lightning does, and raises."""

    def train(self, weights, work):
        def interrupt(*_):
            raise SystemExit

        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, interrupt)
        work.report(0.5)
        threading.Event().wait()


class StopsEarly(Toy):
    """Returns without training if it gets SIGTERM, as a task that saves a checkpoint may."""

    def train(self, weights, work):
        seen = []
        signal.signal(signal.SIGTERM, lambda *_: seen.append(True))
        work.report(0.5)
        Path(os.environ["GO_ON_PIPE"]).read_bytes()
        return Trained(weights, 10, 9.0) if seen else super().train(weights, work)


class Crashing(Toy):
    """Raises an error."""

    def train(self, weights, work):
        raise ZeroDivisionError("too small a batch")


class ReturnsAnotherShape(Toy):
    """Returns less than it was given."""

    def train(self, weights, work):
        return Trained({"w": weights["w"][:1]}, 10)


def WithoutParameters(context):
    """Refuse all parameters."""
    parse_parameters(make_dataclass("NoSettings", []), context.parameters)
    return Toy(context)


class Large(Toy):
    """Has a model of 4 MB."""

    def initial_weights(self, seed):
        return {"w": np.zeros(1_000_000, np.float32)}


class Huge(Toy):
    """Has a model of 96 MB: more than a coordinator reads of an update that it has refused."""

    def initial_weights(self, seed):
        return {"w": np.zeros(24_000_000, np.float32)}


class Remembering(Toy):
    """Counts its trainings in the client state."""

    def train(self, weights, work):
        state = self.context.state
        state["trainings"] = np.array(state.get("trainings", 0) + 1)
        return super().train(weights, work)
