"""Fed-Heart-Disease from FLamby: Ogier du Terrail et al., NeurIPS 2022, arXiv:2210.04620.

FEDCORE_DATA names a folder with the four files of the UCI Heart Disease dataset, such as
processed.cleveland.data. See docs/guides/sweeps.md.
"""

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch

from fedcore.tasks import TorchTask, parse_parameters

SITES = ("cleveland", "hungarian", "switzerland", "va")
NUMERIC = [0, 1, 3, 4, 5, 7, 8, 9]
CHEST_PAIN = 2
RESTING_ECG = 6
MOSTLY_MISSING = [10, 11, 12]  # slope, ca and thal


def read_site(folder, site):
    """Return the features, of shape (n, 13), and the diagnoses of a site's complete rows."""
    names = (f"processed.{site}.data", f"{site}.csv")
    files = [folder / name for name in names if (folder / name).exists()]
    if not files:
        raise FileNotFoundError(f"set FEDCORE_DATA to a folder with {names[0]}")
    # UCI has two formats: commas with ? for a missing value, and spaces with -9.
    text = files[0].read_text().replace(",", " ").replace("?", "-9")
    table = np.delete(np.loadtxt(text.splitlines()), MOSTLY_MISSING, axis=1)
    table = table[(table != -9).all(axis=1)]
    dummies = [table[:, [CHEST_PAIN]] == [2, 3, 4], table[:, [RESTING_ECG]] == [1, 2]]
    return np.hstack([table[:, NUMERIC], *dummies]), table[:, -1] > 0


@dataclass
class Settings:
    learning_rate: float = 0.001


def task(context):
    from sklearn.model_selection import train_test_split  # slow, and only workers need it

    rate = parse_parameters(Settings, context.parameters).learning_rate

    site = SITES[context.index]
    features, labels = read_site(context.data_dir or Path(), site)
    strata = None if site == "switzerland" else labels  # it has only one healthy patient
    train, test = train_test_split(
        np.arange(len(labels)), train_size=0.66, random_state=43, stratify=strata
    )
    deviations = features[train].std(axis=0, ddof=1) + 1e-9
    inputs = torch.tensor((features - features[train].mean(axis=0)) / deviations).float()
    targets = torch.tensor(labels).float().unsqueeze(1)

    def module():
        torch.manual_seed(context.seed)  # gives the paper's initial weights
        return torch.nn.Linear(13, 1)

    def accuracy(logits, targets):
        return {"accuracy": ((logits > 0) == targets).double().mean()}

    return TorchTask(
        module=module,
        optimizer=lambda weights: torch.optim.SGD(weights, lr=rate),
        loss=torch.nn.BCEWithLogitsLoss(),
        train_data=(inputs[train], targets[train]),
        eval_data=(inputs[test], targets[test]),
        batch_size=4,
        eval_batch_size=128,
        metrics=accuracy,
    )
