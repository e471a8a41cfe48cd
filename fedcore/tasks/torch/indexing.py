"""Replacements for the functions that let an index reach another sample under `torch.func.vmap`.

For these functions, ``vmap`` concatenates the samples' tensors and adds an offset to each index, so
an index that is out of range selects another record's or client's row. Functions such as
``gather``, ``scatter`` and ``index_select`` keep the samples on an axis of their own.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.nn import functional

if TYPE_CHECKING:
    from collections.abc import Callable


def _checked(indices: Tensor, size: int) -> Tensor:
    """Replace the indices outside [0, size) with one that is still out of range after an offset is
    added.
    """
    return torch.where((indices >= 0) & (indices < size), indices, -(2**31))


def _embedding(
    indices: Tensor, weight: Tensor, padding_idx: int | None = None, *others: Any, **options: Any
) -> Tensor:
    output = functional.embedding(_checked(indices, len(weight)), weight, None, *others, **options)
    if padding_idx is None:  # vmap would apply it only to the first table
        return output
    return torch.where(
        (indices == padding_idx % len(weight)).unsqueeze(-1), output.detach(), output
    )


def _torch_embedding(
    weight: Tensor, indices: Tensor, padding_idx: int = -1, *others: Any, **options: Any
) -> Tensor:
    return _embedding(
        indices, weight, None if padding_idx < 0 else padding_idx, None, 2.0, *others, **options
    )


def _index_fill(
    fill: Callable[..., Tensor],
    input: Tensor,  # noqa: A002 - PyTorch's name
    dim: int,
    index: Tensor,
    value: Any,
) -> Tensor:
    size = input.size(dim) if input.dim() else 1
    return fill(input, dim, _checked(torch.where(index < 0, index + size, index), size), value)


CHECKED_INDEXING: dict[Any, Callable[..., Tensor]] = {
    functional.embedding: _embedding,
    torch.embedding: _torch_embedding,
    **{
        fill: partial(_index_fill, fill)
        for fill in (torch.index_fill, Tensor.index_fill, Tensor.index_fill_)
    },
}
"""For each such function, one with the same arguments that behaves under ``vmap`` as the original
does outside."""
