"""Refuse a model that changes its own tensors in private training, which adds no noise to them."""

from __future__ import annotations

from contextlib import contextmanager
from itertools import chain
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from fedcore.tasks.errors import NotPrivateError
from fedcore.tasks.torch.state import hash_tensors, list_names

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


@contextmanager
def unchanged(
    module: nn.Module, *, trainable: bool = False, frozen: bool = False
) -> Iterator[None]:
    """Raise `NotPrivateError` if the block changes any bit of some of the module's tensors.

    ``trainable`` watches the trainable parameters, and ``frozen`` the other ones and the buffers.
    """

    def watched() -> dict[str, Tensor]:
        tensors = {}
        for name, tensor in chain(module.named_buffers(), module.named_parameters()):
            is_watched = trainable if tensor.requires_grad else frozen
            if is_watched:
                tensors[name] = tensor
        return tensors

    before = watched()
    summaries = _summarize(before)
    copies = {name: _bytes(tensor).clone() for name, tensor in before.items() if _is_copied(tensor)}
    yield
    after = watched()
    changed = {name for name, _ in summaries ^ _summarize(after)}
    if copies and not changed:
        changed = _compare_on_device(copies, after)
    if changed:
        raise NotPrivateError(
            f"the model changes tensors without noise: {list_names(changed)}; only the optimizer "
            "may change a tensor"
        )


def _is_copied(tensor: Tensor) -> bool:
    """Return whether to compare a tensor with a copy on its device, instead of hashing it.

    A hash takes no memory, but is computed on the host. That suits frozen tensors, which may be
    large and are checked once in a round, whereas trainable ones are checked in every step.
    """
    return tensor.requires_grad and not tensor.is_cpu


def _summarize(tensors: Mapping[str, Tensor]) -> set[tuple[str, str]]:
    """Return each name with the tensor's hash, or with what the copy of its bytes leaves out."""
    summaries = set()
    for name, tensor in tensors.items():
        if _is_copied(tensor):
            summaries.add((name, f"{tensor.dtype} {tensor.shape} {tensor.device}"))
        else:
            summaries.add((name, hash_tensors({name: tensor})))
    return summaries


def _compare_on_device(copies: Mapping[str, Tensor], tensors: Mapping[str, Tensor]) -> set[str]:
    """Return the names of the tensors that differ from their copies, after a single wait."""
    flags = [copy.ne(_bytes(tensors[name])).any() for name, copy in copies.items()]
    differences = torch.stack(flags).cpu().tolist()
    return {name for name, differs in zip(copies, differences, strict=True) if differs}


def _bytes(tensor: Tensor) -> Tensor:
    # As numbers, NaN would differ from itself, and the two zeros would be equal.
    return tensor.detach().contiguous().reshape(-1).view(torch.uint8)
