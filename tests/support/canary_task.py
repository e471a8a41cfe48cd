"""A task that fails in another way on each worker, with a text that must never leave it.

The text is put together at run time, so that no source line that a traceback shows has it.
"""

from __future__ import annotations

import os

import numpy as np

from fedcore.tasks import Evaluated, Trained

CANARY = f"patient-{7**4}"
"""Letters, digits and a hyphen, which no encoding on the way changes."""
FAILURES = [
    ("initial_weights", "ValueError"),  # the first workers are asked for the initial weights
    ("roles", "ValueError"),
    ("import", "ValueError"),
    ("creation", "ValueError"),
    ("samples", "SystemExit"),
    ("eval_samples", "KeyboardInterrupt"),
    ("fingerprint", "RaggedError"),
    ("a long fingerprint", ""),
    ("train", "ValueError"),
    ("an unknown tensor", ""),
    ("samples that are no number", ""),
    ("evaluate", "RaggedError"),
    ("a metric that is no number", ""),
    ("finish", "ValueError"),
    ("", ""),  # this one works, so that the job goes on to its end
]
"""By index of the worker: the hook that fails and the type of its error, or what it returns."""
WHERE, ERROR = FAILURES[int(os.environ.get("FEDCORE_INDEX", "-1"))]


class RaggedError(Exception):
    """An error as libraries make them: with a second line, notes and a cause."""


def _fail():
    match ERROR:
        case "SystemExit":
            raise SystemExit(CANARY)
        case "KeyboardInterrupt":
            raise KeyboardInterrupt(CANARY)
        case "RaggedError":
            error = RaggedError(f"row 3\n{CANARY}")
            error.add_note(CANARY)
            raise error from KeyError(CANARY)
        case _:
            float(CANARY)


def _hook(name):
    if name == WHERE:
        _fail()


class Canary:
    def __init__(self, context):
        context.log(f"the row is {CANARY}")
        print(CANARY)
        _hook("creation")

    def samples(self):
        _hook("samples")
        return 10

    def eval_samples(self):
        _hook("eval_samples")
        return 10

    def fingerprint(self):
        _hook("fingerprint")
        return CANARY * 200 if WHERE == "a long fingerprint" else ""

    def initial_weights(self, seed):
        _hook("initial_weights")
        return {"w": np.full(100, float(seed % 7), np.float32)}

    def roles(self):
        _hook("roles")
        return {}

    def train(self, weights, work):
        _hook("train")
        match WHERE:
            case "an unknown tensor":
                return Trained({**weights, CANARY: weights["w"]}, 10)
            case "samples that are no number":
                return Trained(weights, CANARY)
        return Trained({"w": weights["w"] + 1}, 10, loss=1.0)

    def evaluate(self, weights):
        _hook("evaluate")
        return Evaluated(10, {"loss": CANARY if WHERE == "a metric that is no number" else 1.0})

    def finish(self, weights):
        _hook("finish")


_hook("import")
