"""A small transformer for `bench.stragglers.random_federations`."""

import torch
from torch import nn

_WIDTH = 16


class NextToken(nn.Module):
    """Maps tokens of shape (batch, length) to the next token's logits, of shape (batch, tokens)."""

    def __init__(self, tokens: int, length: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(tokens, _WIDTH)
        self.positions = nn.Parameter(torch.zeros(length, _WIDTH))
        self.layer = nn.TransformerEncoderLayer(
            _WIDTH, nhead=2, dim_feedforward=2 * _WIDTH, dropout=0, batch_first=True
        )
        self.head = nn.Linear(_WIDTH, tokens)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        hidden = self.layer(self.embedding(tokens) + self.positions)
        logits: torch.Tensor = self.head(hidden[:, -1])
        return logits
