"""DiLoCo: a language model on streamed text, with Nesterov momentum at the server.

Douillard et al., 2023, arXiv:2311.08105, algorithm 1. Each worker takes many steps of AdamW in a
round, and keeps its moments. The outer step is `serverOptimizer` in job.yaml.
"""

import argparse
import itertools
import random
from pydoc_data.topics import topics

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import fedcore

CONTEXT = 32


class Windows(IterableDataset):
    """An endless stream of passages from some texts, with one token for each byte."""

    def __init__(self, texts, seed):
        self.tokens = torch.tensor(list(" ".join(" ".join(texts).split()).encode()))
        self.seed = seed

    def __iter__(self):
        generator = random.Random(self.seed)
        while True:
            start = generator.randrange(len(self.tokens) - CONTEXT)
            yield self.tokens[start : start + CONTEXT + 1]


class LanguageModel(nn.Module):
    def __init__(self, width=64):
        super().__init__()
        self.tokens = nn.Embedding(256, width)
        self.positions = nn.Parameter(torch.randn(CONTEXT, width))
        self.block = nn.TransformerEncoderLayer(width, 4, 4 * width, dropout=0.0, batch_first=True)
        self.head = nn.Linear(width, 256)

    def forward(self, windows):
        """Return the mean loss of predicting each token from the earlier ones."""
        causal = torch.ones(CONTEXT, CONTEXT, dtype=torch.bool).triu(1)
        hidden = self.block(self.tokens(windows[:, :-1]) + self.positions, causal)
        return nn.functional.cross_entropy(self.head(hidden).transpose(1, 2), windows[:, 1:])


def load_text(site, sites):
    """Return a site's training stream, and a batch for validation. Load your own text here."""
    chapters = sorted(set(topics.values()))  # Python's language reference
    held_out = chapters[::10]
    own = [text for text in chapters if text not in held_out][site::sites]
    validation = torch.stack(list(itertools.islice(Windows(held_out, site), 128)))
    return DataLoader(Windows(own, site), batch_size=16), validation


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--site", type=int, default=0)
    parser.add_argument("--sites", type=int, default=1)
    parser.add_argument("--steps", type=int, default=300)
    args = parser.parse_args()

    train, validation = load_text(args.site, args.sites)
    torch.manual_seed(0)
    model = LanguageModel()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)

    @torch.no_grad()
    def evaluate():
        return {"samples": len(validation), "loss": model(validation).item()}

    # The stream never ends, so there is only one epoch. A round is a number of its batches.
    for _epoch in fedcore.epochs(1, model, optimizer, train, evaluate=evaluate):
        for step, windows in fedcore.batches(train).enumerate(start=1):
            loss = model(windows)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            fedcore.log(loss=loss)
            if step == args.steps:
                break

    print(evaluate())
    torch.save(model.state_dict(), f"model-{args.site}.pt")  # in a job, the final global model


if __name__ == "__main__":
    main()
