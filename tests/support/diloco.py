"""Plain loops for the model and the text of the template ``diloco``."""

from __future__ import annotations

import copy
from itertools import islice
from typing import TYPE_CHECKING, Any

import torch

from fedcore.cli.templates.diloco import train

if TYPE_CHECKING:
    from collections.abc import Iterator

SCRIPT: Any = train
"""The template has no types."""
SITES = 4


def train_diloco(rounds: int, round_steps: int) -> Any:
    """Return the model after DiLoCo with PyTorch's own optimizers."""
    model = create_model()
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    replicas = [copy.deepcopy(model) for _ in range(SITES)]
    optimizers = [_create_optimizer(replica) for replica in replicas]
    streams = _open_streams(SITES)
    for _ in range(rounds):
        for replica, optimizer, stream in zip(replicas, optimizers, streams, strict=True):
            replica.load_state_dict(model.state_dict())
            for windows in islice(stream, round_steps):
                _take_step(replica, optimizer, windows)
        for name, parameter in model.named_parameters():
            trained = torch.stack([replica.get_parameter(name).double() for replica in replicas])
            parameter.grad = (parameter - trained.mean(0).float()).detach()
        outer.step()
    return model


def train_together(sites: int, steps: int) -> Any:
    """Return a model whose every step has had one batch from each of so many shares of the text."""
    model = create_model()
    optimizer = _create_optimizer(model)
    for batches in islice(zip(*_open_streams(sites), strict=True), steps):
        _take_step(model, optimizer, torch.cat(batches))
    return model


def create_model() -> Any:
    torch.manual_seed(0)
    return SCRIPT.LanguageModel()


def _create_optimizer(model: Any) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=0.003)


def _open_streams(sites: int) -> list[Iterator[torch.Tensor]]:
    loaders = [SCRIPT.load_text(site, sites)[0] for site in range(sites)]
    return [iter(loader) for loader in loaders]


def _take_step(model: Any, optimizer: torch.optim.Optimizer, windows: torch.Tensor) -> None:
    optimizer.zero_grad()
    model(windows).backward()
    optimizer.step()
