"""Keep the position of a script's data, such as a stream or a sampler.

Loading a position is not neutral. Many libraries then resume the next *pass*, or iteration, at that
position, although the script alone would start it at the first row.
"""

from __future__ import annotations

import gc
import inspect
import pickle
import sys
from collections.abc import Iterable
from copy import deepcopy
from typing import Any

from fedcore.integrations.scripts.script_side.loaders import is_torch

_HUGGING_FACE_STREAMS = "datasets.iterable_dataset"


def find_position(value: Any) -> DataPosition | None:
    """Return the position of an iterable that has a ``state_dict``, and None for other values."""
    streams = sys.modules.get(_HUGGING_FACE_STREAMS)
    if streams is not None and isinstance(value, streams.IterableDataset):
        return _StreamPosition(value)
    # A container of layers is iterable too.
    if not isinstance(value, Iterable) or is_torch(value, "nn.Module"):
        return None
    if hasattr(value, "state_dict") and hasattr(value, "load_state_dict"):
        return DataPosition(value)
    return None


class DataPosition:
    """The state of an iterable."""

    def __init__(self, data: Any) -> None:
        self._data = data

    def save(self) -> Any:
        """Return the state."""
        return self._data.state_dict()

    def restore(self, state: Any) -> None:
        """Go to a state from `save`, unless the data is already there."""
        if not _is_equal(state, self.save()):
            self._resume(state)

    def _resume(self, position: Any) -> None:
        # If the position is at the end of a pass, asking for a row finishes that pass. Otherwise
        # the script's next epoch would get its empty rest.
        self._load(deepcopy(position))
        has_rows_left = any(True for _ in self._data)
        # Put back the row that was taken.
        if has_rows_left:
            self._load(position)

    def _load(self, position: Any) -> None:
        self._data.load_state_dict(position)


class _StreamPosition(DataPosition):
    """The state of a Hugging Face ``IterableDataset``.

    Each of its passes starts at the first row, so its position matters only to a script that keeps
    an iterator from one round to the next.
    """

    def save(self) -> Any:
        position = self._data.state_dict() if self._is_in_pass() else None
        return self._data.epoch, position

    def restore(self, state: Any) -> None:
        epoch, position = state
        self._data.set_epoch(epoch)
        # Only a restarted script, which has no iterator yet, needs the position. A running iterator
        # cannot be moved: the position would apply to the pass after it.
        if position is not None and not self._is_in_pass():
            self._resume(position)

    def _load(self, position: Any) -> None:
        self._data.load_state_dict(_SingleUsePosition(position))

    def _is_in_pass(self) -> bool:
        """Return whether one of the stream's own generators has begun, and can still go on."""
        generators = filter(inspect.isgenerator, gc.get_referrers(self._data))
        library_file = sys.modules[_HUGGING_FACE_STREAMS].__file__
        return any(
            generator.gi_suspended and generator.gi_code.co_filename == library_file
            for generator in generators
        )


class _SingleUsePosition(dict[str, Any]):
    """Empties itself once a pass has read it. datasets 5.2 would start every later pass there."""

    def __getitem__(self, key: str) -> Any:
        value = super().__getitem__(key)
        if key == "examples_iterable":
            self.clear()
        return value


def _is_equal(first: Any, second: Any) -> bool:
    """Compare two states. Equal tensors and containers may have different pickles."""
    if type(first) is not type(second):
        return False
    if isinstance(first, dict):
        return _is_equal(list(first.items()), list(second.items()))
    if isinstance(first, list | tuple):
        return len(first) == len(second) and all(map(_is_equal, first, second))
    if is_torch(first, "Tensor"):
        return bool(first.cpu().equal(second.cpu()))
    return pickle.dumps(first) == pickle.dumps(second)
