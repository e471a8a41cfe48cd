"""Partial epochs for a script whose loop knows only whole ones."""

from __future__ import annotations

import math
from contextlib import ExitStack, contextmanager
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

from fedcore.integrations.scripts.state import is_torch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

ROUNDING = 1e-6


class EpochCounter:
    """Adds up partial epochs and their steps. It is part of the client state."""

    def __init__(self) -> None:
        self.epochs, self.steps = 0.0, 0

    @property
    def whole_epochs(self) -> int:
        """The number of whole epochs that the earlier ones add up to."""
        return math.floor(self.epochs + ROUNDING)

    def completes_epoch(self, fraction: float) -> bool:
        """Return whether this fraction of an epoch would increase `whole_epochs`."""
        return math.floor(self.epochs + fraction + ROUNDING) > self.whole_epochs

    def steps_for(self, fraction: float, steps_per_epoch: int) -> int:
        """Return the steps of the next fraction of an epoch. Rounding each on its own would add up to more than a schedule has."""
        return min(max(1, round((self.epochs + fraction) * steps_per_epoch) - self.steps), steps_per_epoch)

    def add(self, fraction: float, steps: int) -> None:
        """Count a fraction of an epoch that is done."""
        self.epochs, self.steps = self.epochs + fraction, self.steps + steps

    def state_dict(self) -> tuple[float, int]:
        """Return the epochs and steps that are done."""
        return self.epochs, self.steps

    def load_state_dict(self, state: tuple[float, int]) -> None:
        """Restore what `state_dict` has returned."""
        self.epochs, self.steps = state


class EpochLimiter(EpochCounter):
    """Ends the script's ``DataLoader`` early, and holds back schedules that count epochs until the parts add up to one.

    Parameters
    ----------
    loader : DataLoader or None
        The training data. Without it, all epochs are whole.
    schedulers : sequence of LRScheduler
    """

    def __init__(self, loader: Any, schedulers: Sequence[Any]) -> None:
        super().__init__()
        self._loader, self._schedulers = loader, schedulers
        self._in_batch = False

    @contextmanager
    def epoch(self, fraction: float, report: Callable[[float], bool]) -> Iterator[None]:
        """Limit the block to a fraction of an epoch. ``report`` gets the progress after each batch, and returns whether to go on."""
        count = 0
        with ExitStack() as stack:
            if self._loader is not None:
                length = len(self._loader)
                count = length if fraction == 1 else self.steps_for(fraction, length)
                stack.enter_context(_overriding(self._loader, "__iter__", lambda own: self._iterate(own, count, report)))
            if not self.completes_epoch(fraction):
                for scheduler in self._schedulers:
                    stack.enter_context(_overriding(scheduler, "step", self._step_in_batch))
            yield
        self.add(fraction, count)

    def _iterate(self, iterate: Callable[[], Iterator[Any]], count: int, report: Callable[[float], bool]) -> Iterator[Any]:
        length = len(self._loader)
        if count == length:
            batches = iterate()
        else:
            # These samplers repeat their order, so each part would otherwise have the same records.
            repeats = any(is_torch(self._loader.sampler, name, "torch.utils.data") for name in ("SequentialSampler", "DistributedSampler"))
            start = self.steps % length if repeats else 0
            batches = islice(chain.from_iterable(iterate() for _ in range(2)), start, start + count)
        try:
            for done, batch in enumerate(batches, 1):
                self._in_batch = True
                yield batch
                if not report(done / count):
                    return
        finally:
            self._in_batch = False

    def _step_in_batch(self, step: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if self._in_batch:
            step(*args, **kwargs)


@contextmanager
def _overriding(instance: Any, name: str, replacement: Callable[..., Any]) -> Iterator[None]:
    """Replace a method of one object by a function that gets the original method first.

    The object gets a subclass, because Python looks for ``__iter__`` only in the class, and a scheduler saves all its attributes.
    """
    own, original = type(instance), getattr(instance, name)
    instance.__class__ = type(own.__name__, (own,), {name: lambda _self, *args, **kwargs: replacement(original, *args, **kwargs)})
    try:
        yield
    finally:
        instance.__class__ = own
