#!/bin/sh
# Opacus 1.6.0 on PyTorch 2.15.0, seen on 2026-12-31: for some lengths of the loader, make_private_with_epsilon chooses the noise for one step fewer
# than training takes, because epochs / (1 / batches) falls just below a whole number and is cut off. Three epochs of 75 batches are 225 steps, but
# get the noise for 224, and the engine then reports an epsilon above the target. With 76 batches it stays below. The guess was that the target always
# holds. The excess is one step's worth, and the default epsilon_tolerance of 0.01 can hide it, so it is 0.0001 here.
# get_noise_multiplier with steps instead of epochs avoids it.
# Needs python3. Prints what was seen; fails if the behaviour has changed.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv environment
environment/bin/pip install --quiet --disable-pip-version-check uv==0.13.15
environment/bin/uv pip install --quiet --python environment/bin/python opacus==1.6.0 torch==2.15.0 numpy==2.4.6
cat > spend.py <<'PY'
import torch
from opacus import PrivacyEngine
from opacus.accountants.utils import get_noise_multiplier
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
budget = {"target_epsilon": 3.0, "target_delta": 1e-5, "epsilon_tolerance": 1e-4}
for batches in (75, 76):
    engine, model = PrivacyEngine(accountant="rdp"), torch.nn.Linear(1, 1)
    loader = DataLoader(TensorDataset(torch.ones(20 * batches, 1)), batch_size=20)
    model, optimizer, loader = engine.make_private_with_epsilon(
        module=model, optimizer=torch.optim.SGD(model.parameters(), lr=0.1), data_loader=loader, epochs=3, max_grad_norm=1.0, **budget
    )
    for _ in range(3):
        for (rows,) in loader:
            optimizer.zero_grad()
            model(rows).mean().backward()
            optimizer.step()
    [(noise, rate, steps)] = engine.accountant.history
    planned = next(count for count in (steps - 1, steps) if get_noise_multiplier(sample_rate=rate, steps=count, **budget) == noise)
    print(f"{batches} batches: {steps} steps, noise for {planned}, epsilon {engine.get_epsilon(1e-5):.3f}")
PY
environment/bin/python -W ignore spend.py | tee seen
cat > expected <<'TEXT'
75 batches: 225 steps, noise for 224, epsilon 3.003
76 batches: 228 steps, noise for 228, epsilon 3.000
TEXT
diff expected seen
