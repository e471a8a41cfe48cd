"""Format the durations in explanations, such as ``1 h 30 min``."""

from __future__ import annotations

_MINUTE = 60
_HOUR = 60 * _MINUTE
_DAY = 24 * _HOUR
_SECONDS_PER_UNIT = {"s": 1, "min": _MINUTE, "h": _HOUR, "d": _DAY}


def span(seconds: float) -> str:
    """Format a duration, for example ``1 h 30 min``."""
    whole = int(seconds)
    if whole >= _DAY:
        return _in_two_units(whole, "d", "h")
    if whole >= _HOUR:
        return _in_two_units(whole, "h", "min")
    if whole >= 2 * _MINUTE:
        return _in_two_units(whole, "min", "s")
    return f"{whole} s"


def stopwatch(seconds: float, decimals: int) -> str:
    """Format a duration that a view counts up: ``1.4 s``, or from two minutes on as `span`."""
    return f"{seconds:.{decimals}f} s" if seconds < 2 * _MINUTE else span(seconds)


def countdown(seconds: float) -> str:
    """Format a duration that a view counts down: ``2:05``, or from an hour on as `span`."""
    if seconds >= _HOUR:
        return span(seconds)
    minutes, rest = divmod(int(seconds), _MINUTE)
    return f"{minutes}:{rest:02d}"


def _in_two_units(seconds: int, unit: str, smaller_unit: str) -> str:
    number, rest = divmod(seconds, _SECONDS_PER_UNIT[unit])
    smaller_number = rest // _SECONDS_PER_UNIT[smaller_unit]
    if smaller_number and number < 10:  # beyond that, the rest hardly matters
        return f"{number} {unit} {smaller_number} {smaller_unit}"
    return f"{number} {unit}"
