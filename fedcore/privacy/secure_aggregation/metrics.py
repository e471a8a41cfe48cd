"""Secure aggregation of loss and metrics: the coordinator learns only their weighted means.

Not every worker has every metric, so each metric is summed separately among the workers that have
it, its *holders*. Each pair of holders has a pairwise mask whose keys are not secret-shared. The
sum is therefore unmasked only when all holders have responded.

The statistic of a pooled metric is masked in the same way, as one long integer in which each entry
has a fixed number of bytes.
"""

from __future__ import annotations

import base64
import hashlib
from typing import TYPE_CHECKING

import numpy as np

from fedcore.metrics.registry import KINDS, MEANS
from fedcore.metrics.statistic import TRAILING_ENTRIES, Statistic, reveals_scores
from fedcore.protocol.cohort import SumContext
from fedcore.protocol.sums import add_entries, wrap

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from fedcore.metrics.registry import Entries, StatisticKind


TRAIN_LOSS = "train_loss"
METRIC = "metrics."
"""Prefix of a validation metric's name, which distinguishes it from `TRAIN_LOSS`."""
TRAIN_METRIC = "train."
STATISTIC = "statistics."
"""Prefix of a statistic's name. Its shape follows, so that only statistics of one shape are added:
``statistics.f1/2/NAME``."""
TOTAL = "total"
"""The name under which the values of a sum across sites are added up, as if they were a metric."""
FAILURE = "failed."
"""Prefix of a metric that has failed at a worker. Nothing is summed for it: like the other names
that a worker offers, it is not hidden."""
LARGEST_VALUE = 2.0**100
"""Up to this magnitude, the weighted values of a group fit in one ring element."""
_MODULUS = 2**256
_ONE = 2**96
"""The ring element that stands for 1. Values are fixed-point numbers with 96 fractional bits."""


def hide_metric(
    value: float, weight: int, added: Iterable[bytes], subtracted: Iterable[bytes]
) -> str:
    """Return the weighted value as a masked 256-bit ring element in hex. Each mask is 32 bytes."""
    masks = sum(map(int.from_bytes, added)) - sum(map(int.from_bytes, subtracted))
    element = (round(value * _ONE) * weight + masks) % _MODULUS
    return f"{element:064x}"


def unmask_metric(elements: Iterable[str], weight: int) -> float:
    """Return the mean from the masked values of all holders, whose weights add up to ``weight``."""
    total = sum(int(element, 16) for element in elements)
    # The upper half of the ring stands for negative numbers.
    signed_total = (total + _MODULUS // 2) % _MODULUS - _MODULUS // 2
    return signed_total / (weight * _ONE)


def name_statistic(name: str, statistic: Statistic) -> str:
    """Return the name under which a statistic is added up."""
    return f"{STATISTIC}{statistic.shape}/{name}"


def metric_name(summed: str) -> str:
    """Return the name that the task gave to a statistic."""
    return summed.split("/", 2)[2]  # it follows the kind and the number of classes


def is_histogram(summed: str) -> bool:
    """Return whether this is the name of a histogram of scores."""
    return summed.startswith(STATISTIC) and reveals_scores(summed.removeprefix(STATISTIC))


def name_sums(names: Collection[str]) -> dict[str, str]:
    """Map each of a worker's metrics to its name in the `SumHistory`.

    The history allows one set of holders per name and global model. Statistics overlap: F1 and
    recall share the same counts, which also determine accuracy. Summing two of them over different
    holders would reveal the difference, so all statistics share one name, unless all are plain
    means.
    """
    history_names = {name: name for name in names}
    statistics = [name for name in names if name.startswith(STATISTIC)]
    kinds = [name.removeprefix(STATISTIC).partition("/")[0] for name in statistics]
    if any(kind not in MEANS for kind in kinds):
        history_names |= dict.fromkeys(statistics, STATISTIC)
    return history_names


def hide_statistic(
    statistic: Statistic, added: Iterable[bytes], subtracted: Iterable[bytes]
) -> str:
    """Return a valid statistic as a masked little-endian integer in base64.

    Each mask is the SHAKE-256 of a key.
    """
    entry_bytes = KINDS[statistic.kind].entry_bytes
    length = entry_bytes * (statistic.size + TRAILING_ENTRIES)

    # 1. Form the sum of entry * 256**offset. Writing the magnitudes into two byte strings is much
    # faster than adding long integers one by one.
    positive = bytearray(length)
    negative = bytearray(length)
    for index, entry in statistic.sent_entries.items():
        target = positive if entry > 0 else negative
        offset = index * entry_bytes
        target[offset : offset + entry_bytes] = abs(entry).to_bytes(entry_bytes, "little")
    total = int.from_bytes(positive, "little") - int.from_bytes(negative, "little")

    # 2. Apply the masks.
    return hide_integer(wrap(total, length), added, subtracted)


def hide_integer(number: bytes, added: Iterable[bytes], subtracted: Iterable[bytes]) -> str:
    """Return a little-endian integer of unchanged length under these keys' masks, in base64."""
    length = len(number)
    total = int.from_bytes(number, "little")
    total += sum(_expand_mask(key, length) for key in added)
    total -= sum(_expand_mask(key, length) for key in subtracted)
    return base64.b64encode(wrap(total, length)).decode()


def context_of_total(run: str, terms: str) -> SumContext:
    """Return what the keys of a sum across sites are bound to.

    A constant stands in for the model, so the `SumHistory` allows one set of members for all such
    sums: an imputer's and a scaler's could otherwise be subtracted. They belong to round 1, so a
    member that has unmasked an update offers no keys for them.
    """
    base = hashlib.sha256(b"sums across sites").hexdigest()
    return SumContext(run=run, round=1, base=base, terms=terms)


def _expand_mask(key: bytes, length: int) -> int:
    return int.from_bytes(hashlib.shake_256(key).digest(length), "little")


def unmask_statistic(summed: str, elements: Iterable[str]) -> Statistic | None:
    """Return the sum of the masked statistics of all holders.

    ``summed`` is the name from `name_statistic`, and ``elements`` has each holder's result of
    `hide_statistic`. Return None if any of these is malformed, or if the sum is out of range.
    """
    try:
        kind, classes, _ = summed.removeprefix(STATISTIC).split("/", 2)
        empty = Statistic.from_text(f"{kind}/{classes}/")
        terms = [base64.b64decode(element, validate=True) for element in elements]
        entries = _add_masked(terms, empty.size + TRAILING_ENTRIES, KINDS[kind])
    except ValueError:
        return None
    statistic = empty.with_sent_entries(entries)
    return statistic if statistic.is_valid else None


def _add_masked(terms: Sequence[bytes], count: int, kind: StatisticKind) -> Entries:
    """Return the entries of the sum of masked statistics. Raise ValueError for a wrong length."""
    if kind.is_real:
        return dict(enumerate(add_entries(terms, count, kind.entry_bytes)))

    # A histogram can have millions of counts, most of which are 0. None is negative, so each can be
    # read from its own bytes.
    length = count * kind.entry_bytes
    if any(len(term) != length for term in terms):
        raise ValueError("a statistic has the wrong length")
    total = wrap(sum(int.from_bytes(term, "little") for term in terms), length)
    words = np.zeros((count, 8), np.uint8)
    words[:, : kind.entry_bytes] = np.frombuffer(total, np.uint8).reshape(count, -1)
    counts = words.view("<u8")[:, 0]
    indexes = np.flatnonzero(counts)
    return dict(zip(indexes.tolist(), counts[indexes].tolist(), strict=True))
