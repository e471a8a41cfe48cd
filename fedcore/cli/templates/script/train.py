"""A plain PyTorch script with its own training loop and evaluation, which also runs alone."""

import argparse

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import fedcore

parser = argparse.ArgumentParser()
parser.add_argument("--site", type=int, default=0)
parser.add_argument("--epochs", type=int, default=10)
args = parser.parse_args()

# This site's points, and whether each is above a curve. Load your own data here.
x = torch.randn(300, 2, generator=torch.Generator().manual_seed(args.site)) + 0.3 * args.site
y = (x[:, 1] > x[:, 0].square() - 1).long()
train = DataLoader(TensorDataset(x[:100], y[:100]), batch_size=20, shuffle=True)
validation = DataLoader(TensorDataset(x[100:], y[100:]), batch_size=64)

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 2))
optimizer = torch.optim.Adam(model.parameters(), lr=0.02)


@torch.no_grad()
def evaluate():
    model.eval()
    samples, loss, correct = 0, 0.0, 0
    for inputs, targets in validation:
        logits = model(inputs)
        samples += len(targets)
        loss += nn.functional.cross_entropy(logits, targets, reduction="sum").item()
        correct += (logits.argmax(1) == targets).sum().item()
    return {"samples": samples, "loss": loss / samples, "accuracy": correct / samples}


# Alone, this is range(args.epochs). In a job, the sites' models are averaged between rounds, and
# evaluate() is called on the result.
for _epoch in fedcore.epochs(args.epochs, model, optimizer, train, evaluate=evaluate):
    model.train()
    for inputs, targets in fedcore.batches(train):  # lets a round end within an epoch
        loss = nn.functional.cross_entropy(model(inputs), targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        fedcore.log(loss=loss)

print(evaluate())
torch.save(model.state_dict(), f"model-{args.site}.pt")  # in a job, the final global model
