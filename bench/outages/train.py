"""A regression whose steps sleep. It appends a line to a file for each step that it has taken."""

import sys
import time
from pathlib import Path

import numpy as np

import fedcore

index = int(sys.argv[1])
steps = int(sys.argv[2].split(",")[index])
step_seconds = float(sys.argv[3])
log = Path(f"steps-{index}")

generator = np.random.default_rng(index)
inputs = generator.normal(size=(steps, 8, 5))
targets = inputs @ generator.normal(size=5)
model = {"w": np.zeros(5)}
batches = getattr(fedcore, "batches", iter)  # so that it runs on checkouts without that function

for _epoch in fedcore.epochs(3, model, generator, samples=8 * steps):
    for batch in batches(generator.permutation(steps)):
        time.sleep(step_seconds)
        errors = inputs[batch] @ model["w"] - targets[batch]
        model["w"] -= 0.01 * errors @ inputs[batch] + generator.normal(0, 0.001, 5)
        fedcore.log()
        with log.open("a") as file:
            print(batch, file=file)
