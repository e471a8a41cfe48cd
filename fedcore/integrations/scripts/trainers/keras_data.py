"""The training data of a Keras model, whose epochs begin and end where the job says."""

# Keras has no public interface for the counter that orders the data.
# ruff: noqa: SLF001

from __future__ import annotations

import math
import sys
from itertools import islice
from typing import TYPE_CHECKING, Any

import keras
from keras.src.trainers.data_adapters.data_adapter import DataAdapter

from fedcore.integrations.scripts.script_side.passes import Lookahead, TrainingData
from fedcore.integrations.scripts.trainers.training import trainer_job
from fedcore.tasks.stall_clock_reset import report_progress

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.integrations.scripts.trainers.training import Training

_GETTERS = {"jax": "get_jax_iterator", "torch": "get_torch_dataloader"}
"""For each backend that iterates over batches in Python, the adapter's method that yields them."""


class JobAdapter(DataAdapter):  # type: ignore[misc]  # Keras is not installed for the type checker
    """Wraps the adapter that ``fit`` would create.

    A callback calls `begin_epoch`, `end_batch` and `end_epoch`, and stops each epoch itself.
    """

    def __init__(self, adapter: Any, steps_per_epoch: int | None, steps_per_execution: int) -> None:
        self._adapter = adapter
        self._steps_per_execution = steps_per_execution
        self.is_stream = adapter.num_batches is None
        self.batches_per_epoch: int | None = steps_per_epoch or adapter.num_batches
        self._slices = None
        """Cuts the data into epochs; None if an epoch is exactly one pass over it."""
        if steps_per_epoch is not None and steps_per_epoch != adapter.num_batches:
            self._slices = _EpochSlices(self, steps_per_epoch, pass_length=adapter.num_batches)
        self.can_position = keras.backend.backend() in _GETTERS and steps_per_execution == 1
        """Whether an epoch can begin at any batch."""
        self.needs_position = trainer_job().steps is not None or self._slices is not None
        """Whether the job has to begin epochs in the middle of the data."""
        self._epoch_batches: _Feed | None = None
        """The batches of the current epoch; None before the first one."""
        self._feed: _Feed | None = None
        """The same object if Keras trains on it; None if Keras fetches its own batches."""

    # -- what Keras calls --------------------------------------------------------------------------

    def get_jax_iterator(self, **options: Any) -> Any:
        """Return the current epoch's batches; before the first epoch, a pass to build the model."""
        return self._feed or self._adapter.get_jax_iterator(**options)

    def get_torch_dataloader(self) -> Any:
        """Return what `get_jax_iterator` does, for PyTorch."""
        return self._feed or self._adapter.get_torch_dataloader()

    def get_numpy_iterator(self) -> Any:
        """Return a whole pass."""
        return self._adapter.get_numpy_iterator()

    def get_tf_dataset(self) -> Any:
        """Return the whole data."""
        return self._adapter.get_tf_dataset()

    @property
    def num_batches(self) -> int:
        """An upper limit. For None, Keras would take the first epoch's length for that of all."""
        return self.batches_per_epoch or sys.maxsize

    @property
    def batch_size(self) -> Any:
        """The rows of a batch, or None if they are unknown."""
        return self._adapter.batch_size

    @property
    def has_partial_batch(self) -> Any:
        """Whether the last batch is shorter."""
        return self._adapter.has_partial_batch

    @property
    def partial_batch_size(self) -> Any:
        """The rows of that batch."""
        return self._adapter.partial_batch_size

    def on_epoch_end(self) -> None:
        """Pass on only the call before the first epoch, which changes the order of the data."""
        if self._epoch_batches is None:
            self._adapter.on_epoch_end()

    # -- what the callback calls -------------------------------------------------------------------

    @property
    def order(self) -> int:
        """The adapter's counter of epochs, which seeds the order of the data."""
        return int(getattr(self._adapter, "_epoch", 0))

    @order.setter
    def order(self, number: int) -> None:
        self._adapter._epoch = number

    def begin_pass(self) -> Iterator[Any]:
        """Return an iterator over all the data."""
        read = getattr(self._adapter, _GETTERS[keras.backend.backend()])
        batches: Iterator[Any] = iter(read())
        return batches

    def begin_epoch(self, training: Training) -> bool:
        """Go to the next batch of the job's current epoch, and return whether there is one."""
        self._adapter.on_epoch_begin()
        data = self._describe_epoch(training.position.epoch)
        data.can_resume = self.can_position
        feed = self._epoch_batches = _Feed(training.batches.begin(data), data)
        if self.can_position:
            self._feed = feed
        has_batch = feed.has_untrained()
        if not has_batch:
            self.end_epoch()
        return has_batch

    def _describe_epoch(self, epoch: int) -> TrainingData:
        """Return the batches of an epoch, in the form in which the job's loop counts them."""
        is_shuffled = bool(getattr(self._adapter, "_shuffle", False))
        if not self.can_position:
            # Keras fetches the batches itself, so the loop counts placeholders. An epoch that was
            # cut short cannot go on with the rows it has missed. Unshuffled data is therefore given
            # as an iterator: without a length, the loop does not cut its epochs short.
            executions = range(math.ceil(self.num_batches / self._steps_per_execution))
            return TrainingData(executions if is_shuffled else iter(executions), is_shuffled=True)
        if self._slices is not None:
            # Each epoch has other batches, so like shuffled data, it always begins with its first.
            return TrainingData(self._slices.at(epoch), is_shuffled=True)
        return TrainingData(_Passes(self), is_shuffled=is_shuffled)

    def end_batch(self, training: Training) -> bool:
        """Count a batch that has been trained on, and return whether the epoch goes on."""
        assert self._epoch_batches is not None
        rows = self._epoch_batches.untrained_rows.pop(0)
        if not self.can_position:
            next(self._epoch_batches)  # drop the placeholder, since Keras fetched its own batch
        if not training.batches.end_batch(rows):
            return False
        if self._epoch_batches.has_untrained():
            return True
        training.batches.end()
        return False

    def end_epoch(self) -> None:
        """Let the next pass have another order."""
        self._adapter.on_epoch_end()


class _Feed(Lookahead):
    """Hands out batches, and knows whether any is left, however far ahead Keras fetches them."""

    def __init__(self, batches: Iterator[Any], data: TrainingData) -> None:
        super().__init__(map(self._note_rows, batches))
        self._data = data
        self.untrained_rows: list[int] = []
        """The size of each batch that has been fetched, but not trained on."""

    def _note_rows(self, batch: Any) -> Any:
        self.untrained_rows.append(self._data.count_rows(batch))
        return batch

    def has_untrained(self) -> bool:
        """Return whether a batch is left to train on, fetched or not."""
        return bool(self.untrained_rows) or not self.is_used_up()


class _Passes:
    """All the data, as an iterable with the length of the adapter."""

    def __init__(self, adapter: JobAdapter) -> None:
        self._adapter = adapter

    def __iter__(self) -> Iterator[Any]:
        return self._adapter.begin_pass()

    def __len__(self) -> int:
        if self._adapter.batches_per_epoch is None:
            raise TypeError("a stream has no length")
        return self._adapter.batches_per_epoch


class _EpochSlices:
    """With ``steps_per_epoch``, each epoch takes the next batches of one long pass over the data.

    `at` selects an epoch, and iterating then yields its batches. The pass stays open between
    epochs. ``pass_length`` is its number of batches, or None for a stream.
    """

    def __init__(self, adapter: JobAdapter, steps_per_epoch: int, pass_length: int | None) -> None:
        self._adapter = adapter
        self._steps_per_epoch = steps_per_epoch
        self._pass_length = pass_length
        self._open_pass: Iterator[Any] = iter(())
        self._open_pass_epoch = -1
        """The epoch with which the open pass begins; -1 if there is none yet."""
        self._batches_read = 0
        """How many batches have been taken from the open pass."""

    def at(self, epoch: int) -> _EpochSlices:
        """Select an epoch, and return its batches."""
        epochs_into_pass = epoch
        if self._pass_length is not None:
            epochs_per_pass = math.ceil(self._pass_length / self._steps_per_epoch)
            epochs_into_pass %= epochs_per_pass
        self._wanted_pass_epoch = epoch - epochs_into_pass  # the epoch with which its pass begins
        self._first_batch = epochs_into_pass * self._steps_per_epoch  # an index into that pass
        return self

    def __len__(self) -> int:
        batches_left = (self._pass_length or sys.maxsize) - self._first_batch
        return min(self._steps_per_epoch, batches_left)

    def __iter__(self) -> Iterator[Any]:
        """Yield the batches of the selected epoch, skipping those of the pass that come before."""
        # An iterator cannot go back, so begin again if the open pass has gone too far.
        batches_read = self._batches_read
        is_other_pass = self._open_pass_epoch != self._wanted_pass_epoch
        if is_other_pass or batches_read > self._first_batch:
            self._open_pass = self._begin_pass()
            batches_read = 0

        end_batch = self._first_batch + len(self)
        batches = islice(self._open_pass, end_batch - batches_read)
        for index, batch in enumerate(batches, start=batches_read):
            self._open_pass_epoch = self._wanted_pass_epoch
            self._batches_read = index + 1
            if index >= self._first_batch:
                yield batch
            else:
                report_progress()  # skipping many batches must not look like a stall

    def _begin_pass(self) -> Iterator[Any]:
        """Yield all the data, shuffled as it was in the first epoch of this pass."""
        # The counter that seeds the order has gone up with each epoch since then. Turn it back
        # until the first batch has been fetched, which is when the adapter reads it.
        current_order = self._adapter.order
        epochs_into_pass = self._first_batch // self._steps_per_epoch
        self._adapter.order = current_order - epochs_into_pass
        batches = self._adapter.begin_pass()
        first = list(islice(batches, 1))
        self._adapter.order = current_order
        yield from first
        yield from batches
