"""The Gaussian mechanism on a lattice, without the leaks of floating-point noise.

Adding a floating-point sample to a sum is not private: the set of possible results depends on the
sum, so the last bits of a result can rule out a dataset (Mironov 2012). `add_noise` therefore
rounds the sum to multiples of a power of two, and adds an integer number of them.

The integer is distributed exactly as ``round(s * Z)`` for a real-valued standard normal ``Z``. For
an integer ``n``, ``n + round(s * Z)`` equals ``round(n + s * Z)``, so the result is post-processing
of the ordinary Gaussian mechanism, applied to the rounded sum. Every bound for that mechanism holds
as it stands, with or without Poisson sampling, once `sensitivity` includes the rounding. This is
not the discrete Gaussian distribution, which would need an accountant of its own. Scaling the
result or storing it in any dtype is post-processing too.

References
----------
Mironov, On Significance of the Least Significant Bits for Differential Privacy, CCS 2012.

Kinderman and Monahan, Computer Generation of Random Variables Using the Ratio of Uniform Deviates,
ACM TOMS 3(3), 1977.
"""

from __future__ import annotations

import decimal
import itertools
import math
import os
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from fractions import Fraction
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

if TYPE_CHECKING:
    from numpy.typing import NDArray

RandomBytes: TypeAlias = Callable[[int], bytes]
"""Returns this many random bytes. Tests pass ``np.random.default_rng(seed).bytes``."""

_ROUNDING_SHARE = 2.0**-10
"""Maximum sensitivity that rounding to the lattice adds, relative to the clipping norm."""
_ARITHMETIC_SHARE = 2.0**-11
"""Allowance for the rounding errors of clipping and summing in float64, relative to the clipping
norm.

A sum of n terms is off by less than n^2 * 2^-53 clipping norms, so this covers two neighboring sums
of a million terms each. That leaves another 2^-14 clipping norms for each sum, which ghost clipping
uses for terms that cancel within a gradient.
"""
_MAX_V = 0.875
"""Half the width of the rectangle that the sampler draws from. It must be at least sqrt(2 / e) =
0.858."""
_BLOCK = 8192
"""Number of candidates drawn at once, so that all temporary arrays fit into the processor's
cache."""
_VALUES_AT_ONCE = 2**16
"""Number of values that get their noise at once, for the same reason."""


def secure_bytes(count: int) -> bytes:
    """Return cryptographically secure random bytes.

    They are the output of AES-256 in counter mode, with a new key from the operating system.
    """
    cipher = Cipher(algorithms.AES(os.urandom(32)), modes.CTR(bytes(16)))
    return cipher.encryptor().update(bytes(count))


def lattice_spacing(clip: float, size: int) -> float:
    """Return the power of two to whose multiples `add_noise` rounds a sum.

    The sum has ``size`` values, and its terms have the L2 clipping norm ``clip``.
    """
    if not 1e-100 <= clip <= 1e100:
        raise ValueError(f"the clipping norm must be between 1e-100 and 1e100, not {clip}")
    # Rounding adds spacing * sqrt(size) to the sensitivity, which must stay within its share.
    largest_spacing = clip * _ROUNDING_SHARE / math.sqrt(max(size, 1))
    _, exponent = math.frexp(largest_spacing)
    return math.ldexp(0.5, exponent)


def sensitivity(clip: float, size: int) -> float:
    """Return how far one term can move a rounded sum of ``size`` values: at most 1.0015 ``clip``.

    The term has an L2 norm of at most ``clip``. Rounding moves each value of each of the two
    neighboring sums by at most half the spacing.
    """
    return clip * (1 + _ARITHMETIC_SHARE) + lattice_spacing(clip, size) * math.sqrt(size)


def add_noise(
    total: NDArray[Any],
    clip: float,
    noise_multiplier: float,
    *,
    size: int | None = None,
    source: RandomBytes = secure_bytes,
) -> NDArray[np.float64]:
    """Round a sum of clipped terms to the lattice, and add Gaussian noise on that lattice.

    Parameters
    ----------
    total : float64 ndarray
        A sum of at most a million terms, each clipped to the L2 norm ``clip``. Clip and add in
        float64.
    clip : float
    noise_multiplier : float
        Standard deviation of the noise, divided by `sensitivity`. Give the accountant this same
        number.
    size : int, optional
        Number of values that were clipped together, if ``total`` is only a part of them. By
        default, ``total.size``.
    source : RandomBytes

    Returns
    -------
    float64 ndarray of the shape of ``total``
        Multiples of ``lattice_spacing(clip, size)``.

    Raises
    ------
    ValueError
        ``total`` is not float64, is not finite, or has more than ``size`` values.
    """
    size = total.size if size is None else size
    noise = _draw_noise(total.size, _deviation(size, clip, noise_multiplier), source)
    return _add_to_noise(total, noise, clip, size)


class GaussianMechanism:
    """`add_noise` for the steps of a training, which can draw the noise before the sum is known.

    The noise does not depend on the sum, so its distribution is the same. It exists only in this
    object's memory, and serves at most one sum.
    """

    def __init__(self, source: RandomBytes = secure_bytes) -> None:
        self._source = source
        self._prepared: dict[tuple[int, float, float], Future[NDArray[np.float64]]] = {}
        """The noise of the latest `prepare`, by its arguments, until it is used."""

    def prepare(self, size: int, clip: float, noise_multiplier: float) -> None:
        """Start to draw the noise for a sum of ``size`` values, in another thread."""
        deviation = _deviation(size, clip, noise_multiplier)
        executor = ThreadPoolExecutor(1, "fedcore-noise")
        noise = executor.submit(_draw_noise, size, deviation, self._source)
        executor.shutdown(wait=False)
        self._prepared = {(size, clip, noise_multiplier): noise}

    def __call__(
        self, total: NDArray[Any], clip: float, noise_multiplier: float
    ) -> NDArray[np.float64]:
        """Do what `add_noise` does to a float64 sum."""
        noise = self._prepared.pop((total.size, clip, noise_multiplier), None)
        if noise is None:
            return add_noise(total, clip, noise_multiplier, source=self._source)
        return _add_to_noise(total, noise.result(), clip, total.size)


def _deviation(size: int, clip: float, noise_multiplier: float) -> float:
    """Return the standard deviation of the noise, in lattice points."""
    return noise_multiplier * sensitivity(clip, size) / lattice_spacing(clip, size)


def _draw_noise(count: int, deviation: float, source: RandomBytes) -> NDArray[np.float64]:
    """Return a vector of integers, as the float64 array that will hold the noisy sum."""
    noise = np.zeros(count)
    if deviation:
        for start in range(0, count, _VALUES_AT_ONCE):
            chunk = noise[start : start + _VALUES_AT_ONCE]
            chunk[:] = rounded_gaussian(deviation, len(chunk), source)
    return noise


def _add_to_noise(
    total: NDArray[Any], noise: NDArray[np.float64], clip: float, size: int
) -> NDArray[np.float64]:
    """Return the noisy sum, which overwrites the noise."""
    refusal = f"the sum must consist of at most {size} finite float64 values"
    if total.dtype != np.float64 or total.size > size:
        raise ValueError(refusal)
    spacing = lattice_spacing(clip, size)
    values = total.reshape(-1)
    for start in range(0, total.size, _VALUES_AT_ONCE):
        chunk = slice(start, start + _VALUES_AT_ONCE)
        # 1. Round to the lattice. The scaling is exact, because the spacing is a power of two.
        points = values[chunk] * (1 / spacing)
        if not np.isfinite(points).all():
            raise ValueError(refusal)
        np.rint(points, out=points)
        # 2. Add integer noise. The addition also removes negative zeros, whose sign would reveal
        # that of the unrounded value, so it is needed even if the noise is 0.
        points += noise[chunk]
        # 3. Return to the original unit.
        np.multiply(points, spacing, out=noise[chunk])
    return noise.reshape(total.shape)


def rounded_gaussian(
    scale: float, count: int, source: RandomBytes = secure_bytes
) -> NDArray[np.int64]:
    """Return independent samples of ``round(scale * Z)``, as int64 of shape (count,).

    ``Z`` is standard normal.

    The distribution is exact, tails included. If u is uniform in (0, 1) and v in (-0.875, 0.875),
    then z = v / u is standard normal given that z^2 <= -4 ln u. The first 53 bits of u and v almost
    always settle both this test and the rounding, with a wide margin for floating-point errors.
    Where they do not, `_resolve` draws further bits.

    Raises
    ------
    ValueError
        ``scale`` is negative or above 2^44.
    """
    if not 0 <= scale <= 2.0**44:
        raise ValueError(
            f"the standard deviation must be between 0 and 2^44 lattice points, not {scale}"
        )
    samples = np.empty(count, np.int64)
    filled = 0
    while filled < count:
        missing = count - filled
        candidates = min(_BLOCK, missing * 3 // 2 + 8)  # 72 % are accepted
        accepted = _try_candidates(candidates, scale, source)[:missing]
        samples[filled : filled + len(accepted)] = accepted
        filled += len(accepted)
    return samples


def _try_candidates(candidates: int, scale: float, source: RandomBytes) -> NDArray[np.float64]:
    """Draw pairs (u, v), and return ``round(scale * v / u)`` for those that are accepted."""
    # 1. Draw the first 53 bits of u in (0, 1), and of v in (-0.875, 0.875) with its sign. Each has
    # a signed 64-bit word: u takes the low bits, and v the high bits, which include the sign.
    words = np.frombuffer(source(16 * candidates), "<i8").reshape(2, candidates)
    u_bits = words[0] & (2**53 - 1)
    v_bits = words[1] >> 11
    u = np.maximum(u_bits * 2.0**-53, 2.0**-53)
    z = v_bits * (_MAX_V * 2.0**-52) / u  # v / u, since v_bits runs from -2^52 to 2^52

    # 2. In floating point, test whether z^2 <= -4 ln u, and round. The z that pass this test are
    # standard normal (the ratio of uniforms of Kinderman and Monahan).
    excess = z * z + 4 * np.log(u)
    accepted = excess < 0
    scaled = z * scale
    rounded: NDArray[np.float64] = np.rint(scaled)

    # 3. Find the candidates for which either result could be wrong. For u >= 2^-30 and |z| <= 15,
    # the undrawn bits and all rounding move z by less than `error`, and `excess` by less than 32
    # times that; the rest of its margin is for the logarithm. A larger |z| is rejected in any case.
    error = 2.0**-46 / u
    is_test_unsure = (np.abs(excess) <= 256 * error) | (u < 2.0**-30)
    is_rounding_unsure = accepted & (np.abs(scaled - rounded) >= 0.5 - scale * error)

    # 4. Decide those in exact arithmetic.
    for index in np.flatnonzero(is_test_unsure | is_rounding_unsure):
        sample = _resolve(int(u_bits[index]), int(v_bits[index]), scale, source)
        accepted[index] = sample is not None
        if sample is not None:
            rounded[index] = sample
    return rounded.compress(accepted)


def _resolve(u_bits: int, v_bits: int, scale: float, source: RandomBytes) -> int | None:
    """Return the sample of a candidate, or None if it is rejected.

    The bits drawn so far confine (u, v) to a small rectangle. More bits are drawn until all points
    of the rectangle give the same answer.
    """
    bits = 53
    while True:
        # 1. Shrink the rectangle by 64 bits in each direction.
        u_bits = (u_bits << 64) + int.from_bytes(source(8))
        v_bits = (v_bits << 64) + int.from_bytes(source(8))
        bits += 64
        if not u_bits:
            continue  # v / u is still unbounded

        # 2. Compute z = v / u at its corners, where z has its extremes. The range of v is
        # 2 * _MAX_V times as wide as that of u, and both have the same number of bits.
        corners = [
            Fraction(2 * _MAX_V) * Fraction(v, u)
            for v, u in itertools.product((v_bits, v_bits + 1), (u_bits, u_bits + 1))
        ]
        squares = [z * z for z in corners]

        # 3. Bound -4 ln u over the rectangle. The logarithm of `decimal` is correctly rounded. With
        # this many digits, its error is far below the width of u's interval.
        context = decimal.Context(prec=bits // 3 + 10)
        limit = -4 * Fraction(context.ln(context.divide(u_bits, 2**bits)))
        # -4 ln u varies by at most 4 / u_bits over the interval. Twice that also covers the error.
        margin = Fraction(8, u_bits)

        # 4. Reject if all points fail the test. Accept if all pass it and round to one integer.
        if min(squares) > limit + margin:
            return None
        samples = {round(z * Fraction(scale)) for z in corners}
        if max(squares) < limit - margin and len(samples) == 1:
            return samples.pop()
