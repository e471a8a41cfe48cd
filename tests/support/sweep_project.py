"""A project for sweeps, whose final loss at client i is rounds * step + seed + i."""

JOB = """
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: count}
spec:
  rounds: 2
  workers: {replicas: 1}
  simulation: {clients: 3}
  task: {entrypoint: "task:Count", parameters: {step: "1"}}
"""
TASK = """
import os, signal
from pathlib import Path
import numpy as np
from dataclasses import dataclass
from pydantic import PositiveFloat
from fedcore.tasks import Evaluated, Trained, parse_parameters

@dataclass
class Settings:
    step: PositiveFloat = 1

class Count:
    def __init__(self, context):
        self.step = parse_parameters(Settings, context.parameters).step
        self.seed, self.index = context.seed, context.index

    def samples(self):
        return 1 + self.index

    eval_samples = samples

    def initial_weights(self, seed):
        return {"w": np.full(1, float(self.seed))}

    def train(self, weights, work):
        if "HOLD" in os.environ and (self.seed, work.round) == (1, 2):
            Path(os.environ["HOLD"]).touch()
            signal.pause()
        return Trained({"w": weights["w"] + self.step}, self.samples())

    def evaluate(self, weights):
        return Evaluated(self.samples(), {"loss": weights["w"][0] + self.index})
"""


def write_project(folder):
    folder.mkdir()
    (folder / "job.yaml").write_text(JOB)
    (folder / "task.py").write_text(TASK)
    return folder
