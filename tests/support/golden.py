"""Compare what a protocol does with what it did when its number was set."""

import math

_RELATIVE_TOLERANCE = 1e-6
"""Processors and libraries round differently, and boosting computes in float32."""
_ABSOLUTE_TOLERANCE = 1e-8
"""At a fit's optimum, a score is nothing but rounding error."""


class ProtocolChangedError(AssertionError):
    """A transcript differs from its golden file, but has no new protocol number."""


def find_differences(place, recorded, current):
    """Yield where two JSON values differ."""
    match recorded, current:
        case dict(), dict():
            for key in recorded | current:
                yield from find_differences(
                    f"{place} / {key}", recorded.get(key, "absent"), current.get(key, "absent")
                )
        case list(), list() if len(recorded) == len(current):
            for old, new in zip(recorded, current, strict=True):
                yield from find_differences(place, old, new)
        case _ if not _is_same(recorded, current):
            yield f"{place} was {recorded}, and is now {current}"


def _is_same(recorded, current):
    if not isinstance(recorded, int | float) or not isinstance(current, int | float):
        return recorded == current
    if math.isnan(recorded):
        return math.isnan(current)
    return math.isclose(recorded, current, rel_tol=_RELATIVE_TOLERANCE, abs_tol=_ABSOLUTE_TOLERANCE)
