"""Shamir's secret sharing: any ``threshold`` shares reconstruct the secret; fewer reveal nothing.

The secret is the value at 0 of a polynomial over GF(2**255 - 19), and a share is its value at
another point. This field holds the private keys of X25519.

References
----------
Shamir, How to Share a Secret, Communications of the ACM 22, 1979.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence


PRIME = 2**255 - 19


def split(secret: int, coefficients: Sequence[int], indexes: Iterable[int]) -> dict[int, int]:
    """Return the share of each index, which is the value at ``index + 1``.

    The threshold is the number of random coefficients plus one.
    """
    shares = {}
    for index in indexes:
        # Horner's rule. The secret is the constant term.
        value = 0
        for coefficient in reversed((secret, *coefficients)):
            value = (value * (index + 1) + coefficient) % PRIME
        shares[index] = value
    return shares


def combine(shares: Mapping[int, int]) -> int:
    """Reconstruct the secret from shares keyed by index, by Lagrange interpolation at 0."""
    secret = 0
    for index, share in shares.items():
        # The weight of a share is the product of x_other / (x_other - x), where x is index + 1.
        numerator = 1
        denominator = 1
        for other in shares:
            if other != index:
                numerator = numerator * (other + 1) % PRIME
                denominator = denominator * (other - index) % PRIME
        secret += share * numerator * pow(denominator, -1, PRIME)
    return secret % PRIME
