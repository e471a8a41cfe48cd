"""What one worker has done in each round, for the report's heatmaps and its table of workers."""

from __future__ import annotations

import math
import struct
from array import array
from bisect import bisect_left
from collections.abc import Iterator, MutableMapping
from typing import NamedTuple

_RECORD = struct.Struct("dd???")
"""The fields of a `WorkerRound`, with NaN for None."""


class WorkerRound(NamedTuple):
    """One worker in one round. Unknown values are None."""

    epochs: float | None = None
    trip_s: float | None = None
    """Round trip of the accepted update, otherwise of a late one."""
    accepted: bool = False
    late: bool = False
    pending: bool = False
    """Whether the round is still open, so that the update may still arrive."""

    @property
    def missing(self) -> bool:
        """Whether there was no update."""
        return not (self.accepted or self.late or self.pending)

    @property
    def only_late(self) -> bool:
        """Whether there was a late update, and no accepted one."""
        return self.late and not self.accepted


class WorkerRounds(MutableMapping[int, WorkerRound]):
    """One worker's rounds by their number, in ascending order.

    A run may have millions of them, so each is packed into 27 bytes. As an object, it takes 200.
    """

    def __init__(self) -> None:
        self._numbers = array("q")
        self._records = bytearray()

    def __len__(self) -> int:
        return len(self._numbers)

    def __iter__(self) -> Iterator[int]:
        return iter(self._numbers)

    def __contains__(self, number: object) -> bool:
        if not isinstance(number, int):
            return False
        position = bisect_left(self._numbers, number)
        return position < len(self) and self._numbers[position] == number

    def __getitem__(self, number: int) -> WorkerRound:
        epochs, trip_s, *flags = _RECORD.unpack(self._records[self._span(number)])
        return WorkerRound(_none_for_nan(epochs), _none_for_nan(trip_s), *flags)

    def __setitem__(self, number: int, entry: WorkerRound) -> None:
        epochs, trip_s, *flags = entry
        record = _RECORD.pack(_nan_for_none(epochs), _nan_for_none(trip_s), *flags)
        self.pop(number, None)
        position = bisect_left(self._numbers, number)
        self._numbers.insert(position, number)
        start = position * _RECORD.size
        self._records[start:start] = record

    def __delitem__(self, number: int) -> None:
        del self._records[self._span(number)]
        del self._numbers[bisect_left(self._numbers, number)]

    def _span(self, number: int) -> slice:
        """Return where the record of a round lies. Raise KeyError if there is none."""
        if number not in self:
            raise KeyError(number)
        start = bisect_left(self._numbers, number) * _RECORD.size
        return slice(start, start + _RECORD.size)


def _nan_for_none(value: float | None) -> float:
    return math.nan if value is None else value


def _none_for_nan(value: float) -> float | None:
    return None if math.isnan(value) else value
