"""A script that takes one real step of AdamW in a round, and sleeps for the rest of its training.

Its arguments are the model's MB, and the seconds of a round's training and of an evaluation.
"""

import json
import math
import os
import sys
import time
from pathlib import Path

import torch

import fedcore

LAYERS = 32
BYTES_PER_VALUE = 4
STEPS_PER_ROUND = 20
MAX_EPOCHS = 1000

megabytes, train_seconds, evaluate_seconds = map(float, sys.argv[1:])
width = math.isqrt(int(megabytes * 1e6 / BYTES_PER_VALUE / LAYERS))
model = torch.nn.ModuleList(torch.nn.Linear(width, width, bias=False) for _ in range(LAYERS))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
records = torch.utils.data.TensorDataset(torch.randn(STEPS_PER_ROUND, width))
loader = torch.utils.data.DataLoader(records)


def mark(activity: str, began: float, round_number: int | None = None) -> None:
    line = {"activity": activity, "round": round_number, "began": began, "ended": time.time()}
    with Path(os.environ["BENCH_MARKS"]).open("a", encoding="utf-8") as marks:
        print(json.dumps(line), file=marks)


def sleep_through_evaluation() -> dict[str, float]:
    began = time.time()
    time.sleep(evaluate_seconds)
    mark("evaluate", began)
    return {"samples": 1, "loss": 1.0}


evaluate = sleep_through_evaluation if evaluate_seconds else None
for epoch in fedcore.epochs(MAX_EPOCHS, model, optimizer, loader, evaluate=evaluate):
    for step, (inputs,) in enumerate(fedcore.batches(loader)):
        step_began = time.time()
        # One real step changes all weights, and all of the optimizer's state.
        if step == 0:
            loss = torch.stack([layer(inputs).square().mean() for layer in model]).sum()
            torch.autograd.backward(loss)
        optimizer.step()  # without gradients, it takes no time
        optimizer.zero_grad()
        step_ends = step_began + train_seconds / STEPS_PER_ROUND
        time.sleep(max(step_ends - time.time(), 0))
        mark("train", step_began, round_number=epoch + 1)
