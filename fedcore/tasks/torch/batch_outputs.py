"""Keep the outputs and targets of batches, and join them for metrics that need all samples."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import is_dataclass
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from fedcore.metrics.inputs import IGNORED_LABEL
from fedcore.tasks.torch.devices import CPU, map_tensors, parts_of, to_device, with_parts


class BatchOutput(NamedTuple):
    """What the model has made of one batch."""

    samples: int
    output: Any
    target: Any


def copy_to_cpu(value: Any) -> Any:
    """Copy all tensors in a nested structure, because a model may reuse its output's memory."""
    return map_tensors(lambda tensor: tensor.detach().clone(), to_device(value, CPU))


def _rebuild(like: Any, parts: Any) -> Any:
    """Put ``parts`` into a container like ``like``, so that ``output.logits`` keeps working."""
    if hasattr(like, "__dataclass_fields__"):
        return type(like)(**parts)
    if not isinstance(like, tuple):
        return parts
    if hasattr(like, "_fields"):  # a named tuple
        return type(like)(*parts)
    return tuple(parts)


def join_batches(batches: Sequence[BatchOutput]) -> tuple[Any, Any]:
    """Return the output and the target of all samples."""
    sizes = [batch.samples for batch in batches]
    output = _concatenate([batch.output for batch in batches], sizes)
    target = _concatenate([batch.target for batch in batches], sizes)
    return output, target


def _concatenate(batches: Sequence[Any], sizes: Sequence[int]) -> Any:
    """Join the outputs or the targets of batches of these sizes, and keep their structure."""
    first = batches[0]
    if first is None:
        return None
    if isinstance(first, Tensor):
        return _concatenate_tensors(batches, sizes)
    if isinstance(first, Mapping):
        joined = {}
        for name in first:
            joined[name] = _concatenate([batch[name] for batch in batches], sizes)
        return _rebuild(first, joined)
    if is_dataclass(first):
        return with_parts(first, _concatenate(list(map(parts_of, batches)), sizes))
    if not isinstance(first, tuple | list):
        return list(batches)

    # A sequence has either the parts of a batch, or one item for each sample, such as a text.
    has_parts = any(isinstance(part, Tensor | Mapping | tuple | list) for part in first)
    if has_parts:
        return _rebuild(first, [_concatenate(part, sizes) for part in zip(*batches, strict=True)])
    return list(chain.from_iterable(batches))


def _concatenate_tensors(batches: Sequence[Tensor], sizes: Sequence[int]) -> Any:
    """Join tensors along their first axis, and pad the others to the same length."""
    # A scalar for a batch of several samples, such as a loss, is a mean over them.
    if all(batch.ndim == 0 for batch in batches) and max(sizes) > 1:
        total = sum(batch.double() * size for batch, size in zip(batches, sizes, strict=True))
        return total / sum(sizes)

    # A model that calls `squeeze` drops the first axis of a last batch with one sample.
    rank = max(1, *(batch.ndim for batch in batches))
    tensors = [batch[None] if batch.ndim < rank else batch for batch in batches]

    # Integers are padded with the label that metrics ignore.
    is_integer = batches[0].dtype in {torch.int16, torch.int32, torch.int64}
    fill = IGNORED_LABEL if is_integer else 0
    sample_shape = [max(tensor.shape[axis] for tensor in tensors) for axis in range(1, rank)]
    return torch.cat([_pad(tensor, sample_shape, fill) for tensor in tensors])


def _pad(batch: Tensor, sample_shape: Sequence[int], fill: int) -> Tensor:
    """Extend each sample of a batch to this shape."""
    # PyTorch takes the padding before and after each axis, starting with the last axis.
    padding: list[int] = []
    for size, full_size in zip(reversed(batch.shape[1:]), reversed(sample_shape), strict=True):
        padding += [0, full_size - size]
    return functional.pad(batch, padding, value=fill) if any(padding) else batch
