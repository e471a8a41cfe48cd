"""Secure aggregation of loss and metrics: the coordinator learns their weighted means, but no
individual worker's values.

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

from fedcore.metrics.registry import KINDS, MEANS
from fedcore.metrics.statistic import Statistic, reveals_scores

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable


TRAIN_LOSS = "train_loss"
METRIC = "metrics."
"""Prefix of a validation metric's name, which distinguishes it from `TRAIN_LOSS`."""
TRAIN_METRIC = "train."
STATISTIC = "statistics."
"""Prefix of a statistic's name. Its shape follows, so that only statistics of one shape are added:
``statistics.f1/2/NAME``."""
FAILURE = "failed."
"""Prefix of a metric that has failed at a worker. Nothing is summed for it: like the other names
that a worker offers, it is not hidden."""
LARGEST_VALUE = 2.0**100
"""Up to this magnitude, the weighted values of a group fit in one ring element."""
_MODULUS = 2**256
_ONE = 2**96


def hide_metric(
    value: float, weight: int, added: Iterable[bytes], subtracted: Iterable[bytes]
) -> str:
    """Return the weighted value as a masked 256-bit ring element in hex. Each mask is 32 bytes."""
    masks = sum(map(int.from_bytes, added)) - sum(map(int.from_bytes, subtracted))
    return f"{(round(value * _ONE) * weight + masks) % _MODULUS:064x}"


def unmask_metric(elements: Iterable[str], weight: int) -> float:
    """Return the mean from the masked values of all holders, whose weights add up to ``weight``."""
    total = sum(int(element, 16) for element in elements)
    return ((total + _MODULUS // 2) % _MODULUS - _MODULUS // 2) / (weight * _ONE)


def name_statistic(name: str, statistic: Statistic) -> str:
    """Return the name under which a statistic is added up."""
    return f"{STATISTIC}{statistic.shape}/{name}"


def metric_name(summed: str) -> str:
    """Return the name that the task gave to a statistic."""
    return summed.split("/", 2)[2]


def is_histogram(summed: str) -> bool:
    """Return whether this is the name of a histogram of scores."""
    return summed.startswith(STATISTIC) and reveals_scores(summed.removeprefix(STATISTIC))


def name_sums(names: Collection[str]) -> dict[str, str]:
    """Map each of a worker's metrics to its name in the `SumHistory`, which allows one set of
    holders per name and global model.

    Statistics overlap: F1 and recall share the same counts, which also determine accuracy. Summing
    two of them over different holders would reveal the difference, so all statistics share one
    name, unless all are plain means.
    """
    overlap = any(
        name.startswith(STATISTIC) and name.removeprefix(STATISTIC).partition("/")[0] not in MEANS
        for name in names
    )
    return {name: STATISTIC if overlap and name.startswith(STATISTIC) else name for name in names}


def hide_statistic(
    statistic: Statistic, added: Iterable[bytes], subtracted: Iterable[bytes]
) -> str:
    """Return a valid statistic as a masked little-endian integer in base64.

    Each mask is the SHAKE-256 of a key.
    """
    width = KINDS[statistic.kind].entry_bytes
    length = width * (statistic.size + 1)
    positive, negative = bytearray(length), bytearray(length)
    for index, entry in statistic.sent_entries.items():
        (positive if entry > 0 else negative)[index * width : (index + 1) * width] = abs(
            entry
        ).to_bytes(width, "little")
    plus, minus = (
        sum(
            int.from_bytes(part, "little")
            for part in (own, *(hashlib.shake_256(key).digest(length) for key in keys))
        )
        for own, keys in ((positive, added), (negative, subtracted))
    )
    return base64.b64encode(
        ((plus - minus) & ((1 << 8 * length) - 1)).to_bytes(length, "little")
    ).decode()


def unmask_statistic(summed: str, elements: Iterable[str]) -> Statistic | None:
    """Return the sum of the masked statistics of all holders; None if its name or an element is
    malformed, or the sum is out of range.
    """
    try:
        kind, classes, _ = summed.removeprefix(STATISTIC).split("/", 2)
        empty = Statistic.from_text(f"{kind}/{classes}/")
        parts = [base64.b64decode(element, validate=True) for element in elements]
    except ValueError:
        return None
    width = KINDS[kind].entry_bytes
    length, half = width * (empty.size + 1), 1 << 8 * width - 1
    if any(len(part) != length for part in parts):
        return None
    # So that a negative entry does not borrow from the next one.
    parts.append(half.to_bytes(width, "little") * (empty.size + 1))
    data = (
        sum(int.from_bytes(part, "little") for part in parts) & ((1 << 8 * length) - 1)
    ).to_bytes(length, "little")
    *entries, dependent = (
        int.from_bytes(data[start : start + width], "little") - half
        for start in range(0, length, width)
    )
    statistic = Statistic(
        kind,
        empty.classes,
        {index: entry for index, entry in enumerate(entries) if entry},
        bool(dependent),
    )
    return statistic if statistic.is_valid else None
