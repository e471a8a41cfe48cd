"""A small network whose steps take about 5 ms. It writes their mean duration in each epoch."""

import json
import sys
import time
from pathlib import Path

import torch
from torch import nn

import fedcore

BUSY_SECONDS = 0.003

epochs, output = int(sys.argv[1]), Path(sys.argv[2])
data = torch.utils.data.TensorDataset(torch.randn(8000, 20), torch.randn(8000, 1))
loader = torch.utils.data.DataLoader(data, 8, shuffle=True)
model = nn.Sequential(nn.Linear(20, 32), nn.ReLU(), nn.Linear(32, 32), nn.ReLU(), nn.Linear(32, 1))
optimizer = torch.optim.Adam(model.parameters())

durations = []
for _epoch in fedcore.epochs(epochs, model, optimizer, loader):
    began = time.perf_counter()
    for inputs, targets in fedcore.batches(loader):
        # A fixed amount of time varies less than a fixed amount of arithmetic.
        busy_until = time.perf_counter() + BUSY_SECONDS
        while time.perf_counter() < busy_until:
            pass
        loss = nn.functional.mse_loss(model(inputs), targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        fedcore.log(loss=loss)
    durations.append((time.perf_counter() - began) / len(loader))
output.write_text(json.dumps(durations))
