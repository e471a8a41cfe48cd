"""Exact Poisson sampling, in a time that grows with the size of the sample and not with that of the
dataset.

If each unit is drawn independently with probability q, the gaps between drawn units are independent
and geometric:
``floor(ln U / ln(1 - q))`` for a real-valued ``U`` that is uniform in (0, 1). The first 53 bits of
``U`` almost always settle that integer, with a wide margin for floating-point errors. Where they do
not, further bits are drawn.

References
----------
Devroye, Non-Uniform Random Variate Generation, Springer 1986, section X.2.
"""

from __future__ import annotations

import decimal
import math
from fractions import Fraction
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable

    from numpy.typing import NDArray

_MARGIN = 2.0**-44
"""Allowance for the relative error of two logarithms and a division: hundreds of times what they
need."""


def poisson_sample(units: int, rate: float, source: Callable[[int], bytes]) -> NDArray[np.int64]:
    """Draw each of ``range(units)`` with the probability ``rate``, and return a sorted int64 array
    of shape (drawn,).

    ``source`` returns a given number of random bytes.
    """
    if rate >= 1:
        return np.arange(units, dtype=np.int64)
    parts, last = [np.zeros(0, np.int64)], -1
    while rate > 0 and last < units - 1:
        expected = (units - 1 - last) * rate
        parts.append(
            last
            + np.cumsum(_gaps(int(expected + 2 * math.sqrt(expected)) + 1, rate, units, source) + 1)
        )
        last = int(parts[-1][-1])
    drawn = np.concatenate(parts)
    return drawn[drawn < units]


def _gaps(count: int, rate: float, limit: int, source: Callable[[int], bytes]) -> NDArray[np.int64]:
    """Return geometric gaps. Those above ``limit`` become ``limit``."""
    leading = np.frombuffer(source(8 * count), "<u8") >> np.uint64(11)
    with np.errstate(divide="ignore", over="ignore"):
        longest, shortest = np.log((leading + np.array([[0.0], [1.0]])) * 2.0**-53) / math.log1p(
            -rate
        )
        gaps: NDArray[np.int64] = np.minimum(shortest * (1 - _MARGIN), limit).astype(np.int64)
        unsettled = gaps != np.minimum(longest * (1 + _MARGIN), limit).astype(np.int64)
    for index in np.flatnonzero(unsettled):
        gaps[index] = _resolve(int(leading[index]), rate, limit, source)
    return gaps


def _resolve(leading: int, rate: float, limit: int, source: Callable[[int], bytes]) -> int:
    """Return the gap for these leading bits.

    Draws bits until all their continuations give the same answer.
    """
    bits = 53
    while True:
        leading, bits = (leading << 64) + int.from_bytes(source(8)), bits + 64
        if not leading:
            continue
        # The arguments of the logarithms are exact, and their results are correctly rounded, to far
        # less than the margin.
        exact, rounded, margin = (
            decimal.Context(prec=bits + 1100),
            decimal.Context(prec=bits),
            Fraction(1, 2**bits),
        )
        unit = Fraction(rounded.ln(exact.subtract(1, decimal.Decimal(rate))))
        longest, shortest = (
            Fraction(rounded.ln(exact.divide(end, 2**bits))) / unit
            for end in (leading, leading + 1)
        )
        gap = min(int(shortest * (1 - margin)), limit)
        if gap == min(int(longest * (1 + margin)), limit):
            return gap
