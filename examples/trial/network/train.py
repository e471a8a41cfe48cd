"""Predict whose gums still bleed at the last visit.

It also runs alone: ``python train.py patients.csv``.
"""

import argparse

import polars as pl
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import fedcore
from fedcore import metrics

# Roughly the means and standard deviations from Table 1. Every clinic must use the same ones.
SCALES = {"age": (26, 5), "bleeding": (70, 17), "pocket_depth": (2.9, 0.6), "plaque": (1.3, 0.5)}

parser = argparse.ArgumentParser()
parser.add_argument("table")
parser.add_argument(
    "--evaluate-all",
    action="store_true",
    help="evaluate on all patients, for an external validation",
)
args = parser.parse_args()

table = pl.read_csv(args.table).drop_nulls()
features = table.select(
    pl.col("arm") == "treated", *((pl.col(name) - mean) / sd for name, (mean, sd) in SCALES.items())
)
x = torch.tensor(features.rows(), dtype=torch.float32)
y = torch.tensor((table["final_bleeding"] >= 50).to_list(), dtype=torch.float32)
held_out = torch.arange(len(y)) % 3 == 0
loader = DataLoader(TensorDataset(x[~held_out], y[~held_out]), batch_size=16, shuffle=True)
x_test, y_test = (x, y) if args.evaluate_all else (x[held_out], y[held_out])

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 1), nn.Flatten(0))
optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
criterion = nn.BCEWithLogitsLoss()


@torch.no_grad()
def evaluate():
    logits = model(x_test)
    return {
        "samples": len(y_test),
        "loss": criterion(logits, y_test).item(),
        "roc_auc": metrics.roc_auc(y_test, logits, from_logits=True),
    }


for _epoch in fedcore.epochs(20, model, optimizer, loader, evaluate=evaluate):
    for inputs, targets in loader:
        optimizer.zero_grad()
        criterion(model(inputs), targets).backward()
        optimizer.step()

print("AUC:", evaluate()["roc_auc"].value())
