"""The messages of a sum across sites (`fedcore.sums`), and the exact form of its values.

A worker's values travel as one long integer, in which each has `_ENTRY_BYTES` in fixed point.
Adding such integers adds the values without any rounding, with or without masks. The last entry is
zero, so that it shows whether the masks have canceled.
"""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Self

from pydantic import Field, TypeAdapter, model_validator
from pydantic_core import from_json

from fedcore._util.json_size import has_more_collections, has_more_values
from fedcore.protocol.format_1 import upgrade_totals
from fedcore.protocol.messages import SumAnswer, SumOrder  # noqa: TC001 - pydantic reads the annotations
from fedcore.protocol.wire import Message

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

MAX_VALUES = 10_000
"""In all sums of a job together, so that any message about them fits into one call."""
MAX_SUMS = 32
MAX_PARTS = 256
MAX_NAME_CHARS = 80
MAX_TOTALS_COLLECTIONS = 20_000
"""Lists and objects in the JSON of totals. `MAX_SUMS` with `MAX_PARTS` each have 16,545."""
MAX_TOTALS_VALUES = 500_000
"""All values in that JSON. Each sum lists its workers: this is enough for 32 sums of 14,000."""
LARGEST_VALUE = 2.0**170
"""About 1.5e51. That leaves room for a million workers."""
_ENTRY_BYTES = 48
_FRACTION_BITS = 192
"""A float64 is exact from 2**-140 on, which is about 7e-43."""


class SumPart(Message):
    """One array of a sum, without its values."""

    shape: tuple[Annotated[int, Field(ge=0, le=MAX_VALUES)], ...] = Field(
        max_length=32, fail_fast=True
    )

    @property
    def size(self) -> int:
        """The number of its values."""
        return math.prod(self.shape)


class SumLayout(Message):
    """What all workers have to agree on. It leaves unmasked, so it has no labels and no dtypes."""

    name: str = Field(min_length=1, max_length=MAX_NAME_CHARS)
    parts: tuple[SumPart, ...] = Field(min_length=1, max_length=MAX_PARTS, fail_fast=True)

    @property
    def size(self) -> int:
        """The number of values in all its parts."""
        return sum(part.size for part in self.parts)

    @model_validator(mode="after")
    def _check_size(self) -> Self:
        if self.size > MAX_VALUES:
            raise ValueError(f"a sum may have at most {MAX_VALUES} values")
        return self

    def __str__(self) -> str:
        shapes = ", ".join(str(list(part.shape)) for part in self.parts)
        return f"{self.name!r} of shape {shapes}"


class Total(Message):
    """A sum that has been made."""

    layout: SumLayout
    values: tuple[int | float, ...] = Field(fail_fast=True)
    """Those of all parts in turn, each in row-major order. Whole numbers are integers."""
    workers: tuple[str, ...] = Field(fail_fast=True)
    """Whose data is in it."""

    @model_validator(mode="after")
    def _check_values(self) -> Self:
        if len(self.values) != self.layout.size:
            raise ValueError("the number of values does not fit the shapes")
        return self


@dataclass(frozen=True, slots=True)
class Addend:
    """One worker's part of a sum."""

    packed: bytes
    """The result of `pack_values`."""
    basis: str
    """The result of `hash_basis`. Masks cancel only among addends that have the same."""


class TotalRequest(Message):
    """Parameter of ``fedcore.sum``. At first it has only the layout, and so no value leaves."""

    layout: SumLayout
    attempt: int = 0
    """That of the `TotalReply` which this answers."""
    values: str | None = None
    """Without secure aggregation: the result of `pack_values`, in base64."""
    sum: SumAnswer | None = None
    """With it: an offer of keys, and later the masked values."""


class TotalReply(Message):
    """Result of ``fedcore.sum``. If nothing is set, the worker asks again a little later."""

    total: str | None = None
    """The result of `dump_totals` for this one sum."""
    refusal: str | None = None
    """Why there will be no total."""
    attempt: int = 0
    wants_contribution: bool = False
    """Whether all workers have asked for the same sum, and now have to send values or keys."""
    order: SumOrder | None = None
    """With secure aggregation, once all have sent keys: for whom to mask the values."""


_TOTALS: TypeAdapter[list[Total]] = TypeAdapter(Annotated[list[Total], Field(fail_fast=True)])


def dump_totals(totals: Iterable[Total]) -> str:
    """Return totals as JSON, or an empty string if there are none."""
    listed = list(totals)
    return _TOTALS.dump_json(listed).decode() if listed else ""


def parse_totals(text: str | None) -> dict[str, Total]:
    """Undo `dump_totals`, and return the totals by name. Raise ValueError."""
    if not text:
        return {}
    # The text may fill the header of a model, so measure it before it is parsed.
    if has_more_collections(text, MAX_TOTALS_COLLECTIONS):
        raise ValueError(f"the totals have more than {MAX_TOTALS_COLLECTIONS} lists and objects")
    if has_more_values(text, MAX_TOTALS_VALUES):
        raise ValueError(f"the totals have more than {MAX_TOTALS_VALUES} JSON values")
    # With `validate_json`, each error would have its own copy of the input.
    totals = _TOTALS.validate_python(upgrade_totals(from_json(text)))
    return {total.layout.name: total for total in totals}


def hash_basis(layout: SumLayout, earlier: Iterable[Total]) -> str:
    """Return a SHA-256 of what the values of a sum can depend on, apart from the worker's data.

    A variance, for example, is computed around the pooled mean. If one worker had been given a huge
    mean, its part would stand out in the next total.
    """
    return hashlib.sha256(f"{layout.model_dump_json()}{dump_totals(earlier)}".encode()).hexdigest()


def pack_values(values: Sequence[float]) -> bytes:
    """Return finite values below `LARGEST_VALUE` and the check entry as a little-endian integer."""
    bias = _bias(_ENTRY_BYTES)
    entries = []
    for value in [*values, 0]:
        if isinstance(value, int):
            fixed_point = value << _FRACTION_BITS
        else:
            fixed_point = round(math.ldexp(value, _FRACTION_BITS))
        # With a bias, no entry is negative, so that their bytes can simply be joined.
        entries.append((fixed_point + bias).to_bytes(_ENTRY_BYTES, "little"))
    biased = int.from_bytes(b"".join(entries), "little")
    packed = biased - _pack_biases(len(entries), _ENTRY_BYTES)
    return wrap(packed, _ENTRY_BYTES * len(entries))


def add_packed(terms: Sequence[bytes], count: int) -> list[int | float]:
    """Add results of `pack_values` with ``count`` values each.

    A whole total is an exact integer, and any other is rounded only once. Raise ValueError if a
    term has the wrong length, or if the masks do not cancel.
    """
    *entries, check_entry = add_entries(terms, count + 1, _ENTRY_BYTES)
    if check_entry:
        raise ValueError(
            "its masks do not cancel, as happens if the workers were given different totals of an "
            "earlier sum; start a new run"
        )
    one = 1 << _FRACTION_BITS
    return [entry / one if entry % one else entry // one for entry in entries]


def add_entries(terms: Sequence[bytes], count: int, entry_bytes: int) -> list[int]:
    """Add little-endian integers, which cancels their masks, and return the signed entries.

    Raise ValueError unless each term has ``count`` entries of ``entry_bytes``.
    """
    length = entry_bytes * count
    if any(len(term) != length for term in terms):
        raise ValueError("the values do not fit the shapes")

    # 1. Add a bias to each entry of the sum, so that a negative one does not borrow from the next.
    packed = sum(int.from_bytes(term, "little") for term in terms)
    total = wrap(packed + _pack_biases(count, entry_bytes), length)

    # 2. Cut the sum into its entries, and remove the bias.
    bias = _bias(entry_bytes)
    return [
        int.from_bytes(total[offset : offset + entry_bytes], "little") - bias
        for offset in range(0, length, entry_bytes)
    ]


def wrap(number: int, length: int) -> bytes:
    """Return ``number`` modulo ``256**length``, in little-endian bytes."""
    all_bits = (1 << (8 * length)) - 1
    return (number & all_bits).to_bytes(length, "little")


def _bias(entry_bytes: int) -> int:
    """Return half the range of an entry."""
    return 1 << (8 * entry_bytes - 1)


def _pack_biases(count: int, entry_bytes: int) -> int:
    """Return the integer whose ``count`` entries all hold the bias."""
    entry = _bias(entry_bytes).to_bytes(entry_bytes, "little")
    return int.from_bytes(entry * count, "little")
