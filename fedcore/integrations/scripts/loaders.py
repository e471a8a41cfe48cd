"""Read the number of samples and the random state of a ``DataLoader``, without changing it."""

from __future__ import annotations

import random
import sys
from copy import deepcopy
from itertools import islice
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.integrations.scripts.opacus import poisson_sampler
from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Sequence


def is_loader(value: object) -> bool:
    """Return whether a value is a ``DataLoader``."""
    return _is(value, "DataLoader")


def unwrap_loader(value: Any) -> Any:
    """Return the ``DataLoader`` inside a wrapper, such as a prefetcher, or else the value."""
    # An object with a state of its own is restored through that state.
    if is_loader(value) or hasattr(value, "load_state_dict") or not hasattr(value, "__iter__"):
        return value
    attributes = getattr(value, "__dict__", {}).values()
    return next(filter(is_loader, attributes), value)


def unwrap_loaders(objects: Sequence[Any]) -> tuple[list[Any], Any]:
    """Return a script's objects without None and without wrapped loaders, and its loader or None.

    Raise `TaskRefusedError` if there are several loaders.
    """
    unwrapped = [unwrap_loader(value) for value in objects if value is not None]
    loaders = list(filter(is_loader, unwrapped))
    if len(loaders) > 1:
        raise TaskRefusedError("pass only the DataLoader of the training data")
    return unwrapped, next(iter(loaders), None)


def loader_samples(
    loader: Any, batches: int | None = None, *, all_ranks: bool = False
) -> int | None:
    """Return the number of samples in one epoch of a ``DataLoader``, or None if it has no length.

    Parameters
    ----------
    loader : DataLoader or another iterable
    batches : int, optional
        Count only the first batches.
    all_ranks : bool
        Whether to include the samples that a ``DistributedSampler`` gives to other processes.
    """
    data, samplers = getattr(loader, "dataset", loader), _samplers(loader)
    # The size of a Poisson sample is random, and must stay secret.
    if poisson_sampler(loader) is not None:
        return len(data)
    size = next(
        (one.batch_size for one in (loader, *samplers) if getattr(one, "batch_size", None)), None
    )
    if _is(data, "IterableDataset") or not samplers or not hasattr(samplers[-1], "__len__"):
        source = data
    elif (own := getattr(loader, "batch_sampler", None)) is not None and not any(
        _is(one, "BatchSampler") for one in samplers
    ):
        return _count_indices(own, data, batches)
    else:
        source = (
            samplers[-1].dataset
            if all_ranks and _is(samplers[-1], "DistributedSampler")
            else samplers[-1]
        )
    if not hasattr(source, "__len__"):
        return None
    return min(len(source), batches * size) if size and batches is not None else len(source)


def loader_objects(loader: Any) -> list[Any]:
    """Return the objects, other than the global generators, on whose state the order of a loader's
    next epoch depends.
    """
    samplers = _samplers(loader)
    generators = [getattr(one, "generator", None) for one in (loader, *samplers)]
    stateful = [one for one in samplers if hasattr(one, "load_state_dict")]
    return [
        *(one for one in generators if one is not None),
        *stateful,
        *([_Iteration(loader)] if hasattr(loader, "iteration") else []),
    ]


class _Iteration:
    """The number of epochs of a loader from Accelerate, which may seed its order."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def state_dict(self) -> int:
        return int(self._loader.iteration)

    def load_state_dict(self, state: int) -> None:
        self._loader.iteration = state


def _is(value: object, name: str) -> bool:
    return "torch.utils.data" in sys.modules and isinstance(
        value, getattr(sys.modules["torch.utils.data"], name)
    )


def _samplers(outer: Any) -> list[Any]:
    """Return the sampler that a loader iterates over, followed by those that it wraps."""
    for name in ("batch_sampler", "sampler"):
        if (inner := getattr(outer, name, None)) is not None:
            return [inner, *_samplers(inner)]
    return []


def _count_indices(batch_sampler: Any, data: Any, batches: int | None) -> int | None:
    """Iterate over a copy of a custom batch sampler, whose batches may have any sizes.

    The global generators keep their state.
    """
    if not hasattr(batch_sampler, "__len__"):
        return None
    states = random.getstate(), np.random.get_state()  # noqa: NPY002 - a sampler may draw from it
    with sys.modules["torch"].random.fork_rng(devices=[]):
        count = sum(
            map(
                len,
                islice(
                    deepcopy(batch_sampler, {id(data): data}),
                    len(batch_sampler) if batches is None else batches,
                ),
            )
        )
    random.setstate(states[0])
    np.random.set_state(states[1])  # noqa: NPY002 - as above
    return count
