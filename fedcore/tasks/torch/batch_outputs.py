"""Keep the outputs and targets of batches, and join them for metrics that need all samples.

A list of two may hold two images or the outputs of two heads. The batches show which: only what
stands for the samples has the length of the batch in batches of different sizes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import is_dataclass
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedcore.tasks.errors import TaskSetupError
from fedcore.tasks.torch.devices import CPU, map_tensors, parts_of, to_device, with_parts


class BatchOutput(NamedTuple):
    """What the model has made of one batch."""

    samples: int
    output: Any
    target: Any


def copy_to_cpu(value: Any) -> Any:
    """Copy all tensors in a nested structure, because a model may reuse its output's memory."""
    return map_tensors(lambda tensor: tensor.detach().clone(), to_device(value, CPU))


def cut_batches(samples: int, batch_size: int, *, for_joining: bool) -> list[int]:
    """Return the first sample of each batch after the first.

    `join_batches` needs batches of different sizes, so a full last batch is halved for it.
    """
    cuts = list(range(batch_size, samples, batch_size))
    are_all_full = samples % batch_size == 0
    if for_joining and cuts and are_all_full and batch_size > 1:
        cuts.append(samples - batch_size // 2)
    return cuts


def join_batches(batches: Sequence[BatchOutput]) -> tuple[Any, Any]:
    """Return the output and the target of all samples, in the structure of one batch.

    Nothing is padded: tensors whose samples differ in shape become a list with one for each sample.
    Raise `TaskSetupError` if the batches do not fit together.
    """
    sizes = [batch.samples for batch in batches]
    if len(batches) == 1 and sizes[0] > 1:
        return batches[0].output, batches[0].target
    output = _join([batch.output for batch in batches], sizes)
    target = _join([batch.target for batch in batches], sizes)
    return output, target


def _join(batches: Sequence[Any], sizes: Sequence[int]) -> Any:
    """Join the same part of the outputs or the targets of batches of these sizes."""
    first = batches[0]
    if any((batch is None) != (first is None) for batch in batches):
        raise _cannot_join("a value is None in only some batches")
    if first is None:
        return None
    if isinstance(first, Tensor | np.ndarray):
        return _join_arrays(batches, sizes)
    if isinstance(first, Mapping):
        return _join_mappings(batches, sizes)
    if is_dataclass(first):
        return with_parts(first, _join(list(map(parts_of, batches)), sizes))
    if isinstance(first, tuple | list):
        return _join_sequences(batches, sizes)
    return list(batches)


def _join_mappings(batches: Sequence[Any], sizes: Sequence[int]) -> Any:
    first = batches[0]
    if any(set(batch) != set(first) for batch in batches):
        raise _cannot_join("the keys of a dict differ between batches")
    joined = {name: _join([batch[name] for batch in batches], sizes) for name in first}
    # Keep the class of a Hugging Face output, so that ``output.logits`` works.
    return type(first)(**joined) if is_dataclass(type(first)) else joined


def _join_sequences(batches: Sequence[Any], sizes: Sequence[int]) -> Any:
    """Join lists or tuples, which have either an item for each sample or the parts of a batch."""
    lengths = [len(batch) for batch in batches]
    is_named_tuple = hasattr(batches[0], "_fields")
    items = list(chain.from_iterable(batches))
    if lengths == list(sizes) and not is_named_tuple:
        return items

    # Plain values, such as the words of all texts, have no parts that could be joined.
    containers = (Tensor, np.ndarray, Mapping, tuple, list)
    has_parts = any(isinstance(item, containers) or is_dataclass(item) for item in items)
    if not has_parts and not is_named_tuple:
        return items

    if len(set(lengths)) > 1:
        raise _cannot_join("a list has neither one item for each sample nor a fixed length")
    parts = [_join(part, sizes) for part in zip(*batches, strict=True)]
    return with_parts(batches[0], dict(enumerate(parts)))


def _join_arrays(batches: Sequence[Any], sizes: Sequence[int]) -> Any:
    """Join tensors or arrays along the axis of their samples."""
    # A scalar for a batch of several samples, such as a loss, is a mean over them.
    if all(batch.ndim == 0 for batch in batches) and max(sizes) > 1:
        total = sum(float(batch) * size for batch, size in zip(batches, sizes, strict=True))
        return torch.tensor(total / sum(sizes), dtype=torch.float64)

    batches = _undo_squeeze(batches, sizes)
    sample_axis = _find_sample_axis(batches, sizes)

    # Without an axis of samples, the rows are something else, such as tokens or a graph's nodes.
    axis = sample_axis or 0
    other_axes = {(*batch.shape[:axis], *batch.shape[axis + 1 :]) for batch in batches}
    if len(other_axes) == 1:
        concatenate: Any = torch.cat if isinstance(batches[0], Tensor) else np.concatenate
        return concatenate(batches, axis)
    if sample_axis is None:
        raise _cannot_join("tensors differ in shape, and have no axis for the samples")

    # The samples differ in shape, as images of several sizes do.
    earlier_axes = (slice(None),) * axis
    return [batch[*earlier_axes, row] for batch in batches for row in range(batch.shape[axis])]


def _undo_squeeze(batches: Sequence[Any], sizes: Sequence[int]) -> list[Any]:
    """Give batches of one sample their first axis back, if the model has dropped it."""
    if max(sizes) == 1:
        has_first_axis = all(batch.shape[:1] == (1,) for batch in batches)
        return [batch if has_first_axis else batch[None] for batch in batches]
    rank = max(batch.ndim for batch in batches)
    return [
        batch[None] if size == 1 and batch.ndim < rank else batch
        for batch, size in zip(batches, sizes, strict=True)
    ]


def _find_sample_axis(batches: Sequence[Any], sizes: Sequence[int]) -> int | None:
    """Return the first axis whose length is the size of the batch, in every batch."""
    for axis in range(min(batch.ndim for batch in batches)):
        if [batch.shape[axis] for batch in batches] == list(sizes):
            return axis
    return None


def _cannot_join(reason: str) -> TaskSetupError:
    return TaskSetupError(
        f"the outputs or targets of the batches cannot be joined for the metrics: {reason}; let "
        "forward return tensors with a row for each sample, or lists with an item for each"
    )
