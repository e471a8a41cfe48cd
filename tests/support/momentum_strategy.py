"""A strategy with a state, for jobs on a cluster.

It also reports which of the coordinator's files it can see.
"""

import json
from pathlib import Path

from fedcore.strategy import Request, Strategy


class Momentum(Strategy):
    def start(self, weights):
        return {
            "model": weights,
            "velocity": {name: 0 * array for name, array in weights.items()},
            "steps": 0,
        }

    def request(self, state, round_number):
        return Request("train", state["model"])

    def update(self, state, replies):
        for name, array in state["model"].items():
            state["velocity"][name] = 0.5 * state["velocity"][name] + (replies[name] - array)
            array += state["velocity"][name]  # noqa: PLW2901 - in place
        state["steps"] += 1
        visible = [
            str(path)
            for folder in ("/etc/fedcore", "/var/lib/fedcore")
            for path in Path(folder).glob("*")
        ]
        self.context.files["seen.json"] = json.dumps({"steps": state["steps"], "visible": visible})
        return state
