"""Read the number of samples and the random state of a ``DataLoader``, without changing it."""

from __future__ import annotations

import random
import sys
from copy import deepcopy
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.integrations.scripts.opacus import poisson_sampler
from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Sequence


def is_torch(value: object, name: str) -> bool:
    """Return whether a value is an instance of ``torch.NAME``, without importing PyTorch."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, attrgetter(name)(torch))


def is_loader(value: object) -> bool:
    """Return whether a value is a ``DataLoader``."""
    return is_torch(value, "utils.data.DataLoader")


def is_fastai_loader(value: object) -> bool:
    """Return whether a value is a loader of fastai, which does not derive from PyTorch's."""
    module = sys.modules.get("fastai.data.load")
    return module is not None and isinstance(value, module.DataLoader)


def unwrap_loader(value: Any) -> Any:
    """Return the ``DataLoader`` inside a wrapper, such as a prefetcher, or else the value."""
    # An object with a state of its own is restored through that state.
    if is_loader(value) or hasattr(value, "load_state_dict") or not hasattr(value, "__iter__"):
        return value
    attributes = getattr(value, "__dict__", {}).values()
    return next(filter(is_loader, attributes), value)


def unwrap_loaders(objects: Sequence[Any]) -> list[Any]:
    """Return a script's objects without None, and with loaders in place of their wrappers."""
    return [unwrap_loader(value) for value in objects if value is not None]


def site_samples(objects: Sequence[Any], processes: int) -> int | None:
    """Return the samples of all processes in an epoch of the ``DataLoader`` among the objects.

    Return None if there is no loader with a length. Raise `TaskRefusedError` if there are several.
    """
    loaders = [value for value in objects if is_loader(value) or is_fastai_loader(value)]
    if not loaders:
        return None
    if len(loaders) > 1:
        raise TaskRefusedError(
            "pass only the DataLoader of the training data; if there are several, pass samples=N"
        )
    samples = loader_samples(loaders[0])
    data = loaders[0].dataset
    if samples is None or not hasattr(data, "__len__"):
        return samples
    # This process has all the data, so it is not divided.
    if samples >= len(data):
        return samples
    # Any sampler may divide the data among the processes, and pad the shards with repeats.
    return min(samples * processes, len(data))


def site_batch_size(objects: Sequence[Any], processes: int) -> int:
    """Return the rows of all processes in a batch of the loader among the objects, or else 1."""
    for loader in filter(is_loader, objects):
        for part in (loader, *samplers_of(loader)):
            if getattr(part, "batch_size", None):
                return int(part.batch_size) * processes
    return 1


def loader_samples(loader: Any, batches: int | None = None) -> int | None:
    """Return the number of samples in one epoch of a ``DataLoader``, or None if it has no length.

    Parameters
    ----------
    loader : DataLoader or another iterable
    batches : int, optional
        Count only the first batches.
    """
    data = getattr(loader, "dataset", loader)
    # The size of a Poisson sample is random, and must stay secret.
    if poisson_sampler(loader) is not None:
        return len(data)
    samplers = samplers_of(loader)
    batch_sampler = getattr(loader, "batch_sampler", None)
    has_standard_batches = any(is_torch(sampler, "utils.data.BatchSampler") for sampler in samplers)

    # Find what an epoch iterates over. The last of the samplers is the innermost.
    is_stream = is_torch(data, "utils.data.IterableDataset")
    if is_stream or not samplers or not hasattr(samplers[-1], "__len__"):
        source = data
    elif batch_sampler is not None and not has_standard_batches:
        # A custom batch sampler may yield batches of any size, so count their rows.
        return _count_indices(batch_sampler, data, batches)
    else:
        source = samplers[-1]
    if not hasattr(source, "__len__"):
        return None

    # The batch size is that of the outermost part that has one.
    for part in (loader, *samplers):
        if batches is not None and getattr(part, "batch_size", None):
            return min(len(source), batches * int(part.batch_size))
    return len(source)


def loader_objects(loader: Any) -> list[Any]:
    """Return the objects that decide a loader's next order, apart from the global generators."""
    samplers = samplers_of(loader)
    # A loader of Accelerate has the generator of an inner one, and not as its own attribute.
    objects = [] if loader.generator is None else [loader.generator]
    for part in (*samplers, *datasets_of(loader.dataset)):
        objects += generators_of(part)
    objects += [sampler for sampler in samplers if hasattr(sampler, "load_state_dict")]
    if hasattr(loader, "iteration"):
        objects.append(_Iteration(loader))
    return objects


def generators_of(owner: Any) -> list[Any]:
    """Return the random number generators among the attributes of an object and of its classes."""
    attributes: dict[str, Any] = {}
    for holder in (*reversed(type(owner).__mro__), owner):
        attributes.update(getattr(holder, "__dict__", {}))
    return list(filter(is_generator, attributes.values()))


def is_generator(value: object) -> bool:
    """Return whether a value is a random number generator with a state."""
    if isinstance(value, random.SystemRandom):
        return False  # it has no state
    is_plain = isinstance(value, random.Random | np.random.Generator | np.random.RandomState)
    return is_plain or is_torch(value, "Generator")


def datasets_of(outer: Any) -> list[Any]:
    """Return a dataset, followed by those that it wraps, as ``Subset`` and ``ConcatDataset`` do."""
    attributes = getattr(outer, "__dict__", {})
    parts = attributes.get("datasets")
    if isinstance(parts, dict):  # a StackDataset with names
        parts = list(parts.values())
    # Any other iterable might be used up by looking at it.
    inner = [attributes.get("dataset"), *(parts if isinstance(parts, list | tuple) else ())]

    found = [outer]
    for dataset in inner:
        if dataset is not None and dataset is not outer:
            found += datasets_of(dataset)
    return found


class _Iteration:
    """The number of epochs of a loader from Accelerate, which may seed its order."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def get_state(self) -> int:
        return int(self._loader.iteration)

    def set_state(self, state: int) -> None:
        self._loader.iteration = state


def samplers_of(outer: Any) -> list[Any]:
    """Return the sampler that a loader iterates over, followed by those that it wraps."""
    for name in ("batch_sampler", "sampler"):
        inner = getattr(outer, name, None)
        if inner is not None:
            return [inner, *samplers_of(inner)]
    return []


def _count_indices(batch_sampler: Any, data: Any, batches: int | None) -> int | None:
    """Iterate over a copy of a custom batch sampler, whose batches may have any sizes.

    The global generators keep their state.
    """
    if not hasattr(batch_sampler, "__len__"):
        return None
    if batches is None:
        batches = len(batch_sampler)
    sampler_copy = deepcopy(batch_sampler, {id(data): data})  # but not of the data
    python_state = random.getstate()
    numpy_state = np.random.get_state()  # noqa: NPY002 - a sampler may draw from it
    with sys.modules["torch"].random.fork_rng(devices=[]):
        count = sum(map(len, islice(sampler_copy, batches)))
    random.setstate(python_state)
    np.random.set_state(numpy_state)  # noqa: NPY002 - as above
    return count
