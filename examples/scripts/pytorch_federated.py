import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import fedcore

torch.manual_seed(0)
x = torch.randn(200, 8)
y = (x[:, 0] * x[:, 1] > 0).long()
loader = DataLoader(TensorDataset(x, y), batch_size=20, shuffle=True)

model = nn.Sequential(
    nn.Linear(8, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Dropout(0.1), nn.Linear(32, 2)
)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 4)

for epoch in fedcore.epochs(4, model, optimizer, scheduler, loader):
    for inputs, targets in fedcore.batches(loader):
        loss = nn.functional.cross_entropy(model(inputs), targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    scheduler.step()
    print(f"epoch {epoch}: loss {loss.item():.4f}")

model.eval()
print(f"final loss: {nn.functional.cross_entropy(model(x), y).item():.8f}")
