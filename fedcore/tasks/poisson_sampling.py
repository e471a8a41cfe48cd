"""Exact Poisson sampling, in a time that grows with the sample and not with the dataset.

If each unit is drawn independently with probability q, the gaps between drawn units are independent
and geometric: ``floor(ln U / ln(1 - q))`` for a real-valued ``U`` that is uniform in (0, 1). The
first 53 bits of ``U`` almost always settle that integer, with a wide margin for floating-point
errors. Where they do not, further bits are drawn.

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
_FLOAT_BITS = 53
"""Significant bits of a float64."""
_MAX_FLOAT_DIGITS = 1100
"""More than the decimal places of any float64."""


def poisson_sample(units: int, rate: float, source: Callable[[int], bytes]) -> NDArray[np.int64]:
    """Draw each of ``range(units)`` with the probability ``rate``.

    ``source`` returns a given number of random bytes. The result is a sorted int64 array of shape
    (drawn,).
    """
    if rate >= 1:
        return np.arange(units, dtype=np.int64)

    # Jump from one drawn unit to the next, until the end is reached.
    parts = [np.zeros(0, np.int64)]
    last_drawn = -1
    while rate > 0 and last_drawn < units - 1:
        # Two standard deviations more gaps than expected almost always get there in one pass.
        expected = (units - 1 - last_drawn) * rate
        count = int(expected + 2 * math.sqrt(expected)) + 1
        gaps = _draw_gaps(count, rate, units, source)
        positions = last_drawn + np.cumsum(gaps + 1)
        parts.append(positions)
        last_drawn = int(positions[-1])
    drawn = np.concatenate(parts)
    return drawn[drawn < units]


def _draw_gaps(
    count: int, rate: float, limit: int, source: Callable[[int], bytes]
) -> NDArray[np.int64]:
    """Return geometric gaps. Those above ``limit`` become ``limit``."""
    # The leading bits confine each U to an interval. Its ends give the longest and shortest gap.
    leading = np.frombuffer(source(8 * count), "<u8") >> np.uint64(64 - _FLOAT_BITS)
    width = 2.0**-_FLOAT_BITS
    log_miss = math.log1p(-rate)
    with np.errstate(divide="ignore", over="ignore"):
        longest = np.log(leading * width) / log_miss
        shortest = np.log((leading + 1.0) * width) / log_miss
        gaps: NDArray[np.int64] = np.minimum(shortest * (1 - _MARGIN), limit).astype(np.int64)
        upper_bounds = np.minimum(longest * (1 + _MARGIN), limit).astype(np.int64)

    # ``gaps`` holds lower bounds so far. Where the upper bound differs, draw more bits of U.
    for index in np.flatnonzero(gaps != upper_bounds):
        gaps[index] = _settle_gap(int(leading[index]), rate, limit, source)
    return gaps


def _settle_gap(leading: int, rate: float, limit: int, source: Callable[[int], bytes]) -> int:
    """Return the gap for these leading bits of U, by drawing more bits until it is certain."""
    bits = _FLOAT_BITS
    while True:
        # Append 64 bits. U is then between leading / 2**bits and (leading + 1) / 2**bits.
        leading = (leading << 64) + int.from_bytes(source(8))
        bits += 64
        if leading == 0:  # U may still be 0, which has no logarithm
            continue

        # The arguments of the logarithms are exact, and their results are correctly rounded, to far
        # less than the margin.
        exact = decimal.Context(prec=bits + _MAX_FLOAT_DIGITS)
        rounded = decimal.Context(prec=bits)
        margin = Fraction(1, 2**bits)
        # The gap is ln U / log_miss, where log_miss = ln(1 - rate). Both logarithms are negative,
        # so the lowest possible U gives the longest gap.
        log_miss = Fraction(rounded.ln(exact.subtract(1, decimal.Decimal(rate))))
        longest = Fraction(rounded.ln(exact.divide(leading, 2**bits))) / log_miss
        shortest = Fraction(rounded.ln(exact.divide(leading + 1, 2**bits))) / log_miss

        lower_bound = min(int(shortest * (1 - margin)), limit)
        upper_bound = min(int(longest * (1 + margin)), limit)
        if lower_bound == upper_bound:
            return lower_bound
