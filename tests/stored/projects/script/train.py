"""A script with every kind of client state. Its arithmetic is the same on all processors."""

import sys

import torch
from hold import hold
from safetensors.torch import save_file
from torch.utils.data import DataLoader, TensorDataset

import fedcore

index = int(sys.argv[1])
torch.manual_seed(0)
model = torch.nn.ParameterDict({"w": torch.zeros(2048), "small": torch.zeros(1).half()})
optimizer = torch.optim.SGD(model.values(), lr=0.5, momentum=0.5)
schedule = torch.optim.lr_scheduler.MultiStepLR(optimizer, [1, 3], 0.5)
rows = TensorDataset(torch.arange(8.0) + index)
loader = DataLoader(rows, batch_size=2, shuffle=True, generator=torch.Generator().manual_seed(1))


def evaluate():
    return {"samples": 8, "loss": model["w"][0].abs().item()}


for epoch in fedcore.epochs(4, model, optimizer, schedule, loader, evaluate=evaluate):
    for (batch,) in fedcore.batches(loader):
        optimizer.zero_grad()
        shift = batch[0] + torch.randint(4, ())
        ((model["w"] * shift).sum() + model["small"].sum()).backward()
        optimizer.step()
    if index == 0:
        hold("training", epoch + 1)
    fedcore.sync(model)
    schedule.step()

save_file(model.state_dict(), "final.safetensors")
