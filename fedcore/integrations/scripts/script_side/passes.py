"""Begin a pass over a script's data at a later batch, and count the rows that passes read.

A loader's own saved position often repeats or loses rows (docs/reference/known-faults.md). So a
pass is begun again from its start, with the same generators, and the earlier batches are left out.
"""

from __future__ import annotations

import random
import sys
from array import array
from collections.abc import Mapping, Sized
from contextlib import contextmanager, suppress
from itertools import islice
from typing import TYPE_CHECKING, Any

import numpy as np
from xxhash import xxh3_64

from fedcore.integrations.scripts.checks.replayed_data import plain_bytes
from fedcore.integrations.scripts.opacus import poisson_sampler
from fedcore.integrations.scripts.script_side.loaders import (
    generators_of,
    is_loader,
    is_torch,
    samplers_of,
)
from fedcore.tasks.stall_clock_reset import report_progress

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

_RANDOM_SAMPLERS = ("RandomSampler", "SubsetRandomSampler", "WeightedRandomSampler")


class TrainingData:
    """The batches that a script iterates over in an epoch.

    Parameters
    ----------
    batches : iterable
    loader : object, optional
        Yields the same batches, one for one. By default, that is ``batches`` without any tqdm.
    is_shuffled : bool, optional
        Whether each pass has a new order. By default, if the loader has a random sampler.
    """

    def __init__(
        self, batches: Iterable[Any], loader: Any = None, *, is_shuffled: bool | None = None
    ) -> None:
        self._batches = batches
        self.loader = _without_progress_bar(batches) if loader is None else loader
        self.length = _find_length(batches)
        """The number of batches, or None for a stream."""
        self.last_replayed: Any = None
        """The last batch that `after` has read again. None if a sampler did the skipping, or if
        that batch is random, and so depends on what the training had drawn before it."""
        self._sampler: _WatchedSampler | None = None
        """That of the latest pass."""
        self.can_resume = True
        """Whether a new process can begin at a later batch. A trainer may fetch its own."""
        self._is_shuffled = _has_random_sampler(self.loader) if is_shuffled is None else is_shuffled

    def after(self, count: int) -> Iterator[Any]:
        """Return a pass in the state that it has after its first ``count`` batches."""
        # The batches of Opacus are independent, and leaving some out would upset its steps.
        if poisson_sampler(self.loader) is not None:
            return iter(self._batches)
        if not count:
            return self._begin_pass()
        # Skip all but the last of these batches without loading them. That one is loaded, because a
        # sampler draws its seed only when the first batch is fetched.
        sampler = self._sampler = _WatchedSampler(self.loader, to_skip=count - 1)
        with sampler.installed():
            batches = iter(self._batches)
            batch = next(batches, None)
        sampler.to_skip = 0  # a loader with persistent workers reuses it in later passes
        # Read and discard those that the sampler could not skip, as in a stream.
        is_random = False
        for batches_left in range(count - 1 - sampler.skipped, 0, -1):
            generators = _read_generators() if batches_left == 1 else None
            batch = next(batches, None)
            is_random = batches_left == 1 and generators != _read_generators()
            report_progress()
        self.last_replayed = None if sampler.is_in_use or is_random else batch
        return batches

    def _begin_pass(self) -> Iterator[Any]:
        """Return a whole pass, whose indices are noted."""
        sampler = self._sampler = _WatchedSampler(self.loader, to_skip=0)
        with sampler.installed():
            batches = iter(self._batches)

        def fetch() -> Iterator[Any]:
            # A progress bar begins its loader's pass only with the first batch.
            with sampler.installed():
                first = list(islice(without_restart(batches), 1))
            if first:
                yield first.pop()
                yield from without_restart(batches)

        return fetch()

    def hash_indices(self, first: int, done: int) -> int | None:
        """Return a hash of the indices that lead up to the latest batch; None if they are unknown.

        The arguments are those of `rotated`.
        """
        count = done if self._is_shuffled else first + done
        if self.length is not None and count > self.length:
            count -= self.length  # the second pass has begun
        if self._sampler is None or not 0 < count <= len(self._sampler.digests):
            return None
        return self._sampler.digests[count - 1]

    def rotated(self, first: int, done: int = 0) -> Iterator[Any]:
        """Return a pass that begins with the batch ``first``, and ends with those before it.

        Otherwise a worker that always stops early would never reach its last rows. The pass is in
        the state that it has after ``done`` batches.
        """
        if self._is_shuffled or not first:
            return self.after(done)
        assert self.length is not None
        next_batch = first + done
        if next_batch > self.length:
            # Only batches from before `first` are left.
            next_batch -= self.length
            return islice(without_restart(self.after(next_batch)), first - next_batch)
        return self._wrap_around(self.after(next_batch), first)

    def _wrap_around(self, batches: Iterator[Any], first: int) -> Iterator[Any]:
        """Yield the rest of a pass, and then the batches before ``first`` from a second pass."""
        yield from without_restart(batches)
        yield from islice(self._begin_pass(), first)

    def abandon(self) -> None:
        """Note that a pass will not reach its end."""
        # A loader of Accelerate counts its passes only there, and may seed its order by the count.
        if is_loader(self.loader) and hasattr(self.loader, "iteration"):
            self.loader.iteration += 1

    def count_rows(self, batch: Any) -> int:
        """Return the number of rows in a batch, judged by its first array."""
        rows = count_rows(batch)
        # The first axis may be time instead of rows, so the loader's batch size is the limit.
        batch_size = getattr(self.loader, "batch_size", None)
        return min(rows, batch_size) if isinstance(batch_size, int) else rows


class Lookahead:
    """An iterator that can tell whether it has ended. It reads ahead only when it is asked."""

    def __init__(self, batches: Iterator[Any]) -> None:
        self._batches = batches
        self._waiting: list[Any] = []

    def __iter__(self) -> Lookahead:
        return self

    def __next__(self) -> Any:
        if self.is_used_up():
            raise StopIteration
        return self._waiting.pop()

    def is_used_up(self) -> bool:
        """Return whether there is no further batch."""
        if not self._waiting:
            self._waiting = list(islice(self._batches, 1))
        return not self._waiting


class RowCount:
    """The rows that one round has read."""

    def __init__(self) -> None:
        self.different = 0
        """A lower bound on the number of distinct rows: those of the longest pass."""
        self.per_step = 0
        """The rows of the largest step."""
        self._in_pass = 0
        self._in_step = 0

    def begin_pass(self) -> None:
        """Note that the rows may repeat from here on."""
        self._in_pass = 0

    def add(self, rows: int, *, ends_step: bool) -> None:
        """Count a batch."""
        self._in_pass += rows
        self._in_step += rows
        self.different = max(self.different, self._in_pass)
        self.per_step = max(self.per_step, self._in_step)
        if ends_step:
            self._in_step = 0


def start_persistent_workers(objects: Sequence[Any]) -> None:
    """Begin a pass of each loader that keeps its processes, as the job's first epoch has done.

    Only the first pass draws a seed for them, which would otherwise shift the order of a later one.
    """
    for loader in filter(is_loader, objects):
        if loader.persistent_workers:
            iter(loader)


class _WatchedSampler:
    """Stands in for a loader's sampler. It notes the indices of a pass, and leaves out its first.

    Parameters
    ----------
    loader : object
        Unless it is a ``DataLoader`` that loads by index, this sampler is never in use.
    to_skip : int
        The number of batches to leave out without loading them.
    """

    def __init__(self, loader: Any, to_skip: int) -> None:
        # Accelerate iterates over an inner loader.
        if type(loader).__name__ == "DataLoaderShard":
            loader = loader.base_dataloader
        self._loader = loader
        self._sampler: Any = None
        self.to_skip = to_skip
        self.skipped = 0
        self.is_in_use = False
        """Whether the loader has iterated over this sampler, and so has let it do the skipping."""
        self.digests = array("Q")
        """For each batch, a hash of all indices of the pass up to its own."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Let a pass that begins in this block use this sampler, if it can."""
        if not _loads_by_index(self._loader):
            yield
            return
        name = "sampler" if self._loader.batch_sampler is None else "batch_sampler"
        attributes = vars(self._loader)  # a loader does not let its samplers be assigned
        self._sampler = attributes[name]
        attributes[name] = self
        try:
            yield
        finally:
            attributes[name] = self._sampler

    def __iter__(self) -> Iterator[Any]:
        self.is_in_use = True
        self.digests = array("Q")
        # A sampler may draw its order at once, before the loader draws a seed for its processes.
        return self._watch(iter(self._sampler))

    def _watch(self, items: Iterator[Any]) -> Iterator[Any]:
        digest = xxh3_64()
        for indices in without_restart(items):
            digest.update(plain_bytes(indices))
            self.digests.append(digest.intdigest())
            if self.skipped < self.to_skip:
                self.skipped += 1
            else:
                yield indices

    def __len__(self) -> int:
        return len(self._sampler)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sampler, name)


def _read_generators() -> list[Any]:
    """Return the states of the global generators, as values that can be compared."""
    _, words, position, *_ = np.random.get_state()  # noqa: NPY002 - transforms draw from it
    torch = sys.modules.get("torch")
    torch_state = None if torch is None else torch.get_rng_state().tolist()
    return [random.getstate(), list(words), position, torch_state]


def _loads_by_index(loader: Any) -> bool:
    """Return whether a loader yields one batch for each item of its sampler."""
    if not is_loader(loader) or is_torch(loader.dataset, "utils.data.IterableDataset"):
        return False
    return type(loader).__iter__ is sys.modules["torch"].utils.data.DataLoader.__iter__


def without_restart(batches: Iterator[Any]) -> Iterator[Any]:
    """Go on with an iterator whose ``__iter__`` may begin a new pass."""
    with suppress(StopIteration):
        while True:
            yield next(batches)


def _without_progress_bar(batches: Any) -> Any:
    is_bar = type(batches).__module__.startswith("tqdm")
    return batches.iterable if is_bar else batches


def _has_random_sampler(loader: Any) -> bool:
    for sampler in samplers_of(loader):
        is_known = any(is_torch(sampler, f"utils.data.{name}") for name in _RANDOM_SAMPLERS)
        if is_known or generators_of(sampler):
            return True
    return False


def _find_length(batches: Any) -> int | None:
    """Return the number of batches, or None for a stream."""
    # A loader or a progress bar around a stream has `__len__`, but it raises.
    with suppress(TypeError, NotImplementedError):
        return len(batches)
    return None


def count_rows(batch: Any) -> int:
    """Return the length of the first array in a batch, or of a list of records."""
    if hasattr(batch, "shape"):
        return int(batch.shape[0]) if len(batch.shape) else 1
    if isinstance(batch, Mapping):
        columns = [column for column in batch.values() if isinstance(column, Sized)]
        return count_rows(columns[0]) if columns else 1
    if not isinstance(batch, list | tuple):
        return 1
    # A list or tuple holds either columns, such as (inputs, labels), of which the first is counted,
    # or one record or text for each row.
    is_pair_with_dict = isinstance(batch, tuple) and batch and isinstance(batch[0], Mapping)
    has_columns = batch and (hasattr(batch[0], "shape") or isinstance(batch[0], list | tuple))
    return count_rows(batch[0]) if has_columns or is_pair_with_dict else len(batch)
