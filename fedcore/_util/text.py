"""Formatting helpers shared by messages."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


def count(
    number: int | float,  # noqa: PYI041
    singular: str,
    plural: str | None = None,
    *,
    commas: bool = False,
) -> str:
    """Return a number with the words that agree with it: ``1 round``, ``0.5 epochs``.

    ``commas`` separates thousands.
    """
    if isinstance(number, float):
        digits = f"{number:g}"
    elif commas:
        digits = f"{number:,}"
    else:
        digits = f"{number}"
    if digits == "1":
        return f"1 {singular}"
    return f"{digits} {plural or singular + 's'}"


def first_names(names: Sequence[str], limit: int) -> str:
    """Join names with commas.

    If there are more than ``limit``, list the first few and count the rest: ``a, b and 7 more``.
    """
    listed = ", ".join(names[:limit])
    if len(names) > limit:
        return f"{listed} and {len(names) - limit} more"
    return listed


def join_names(names: Sequence[str]) -> str:
    """Join up to five names as ``a, b and c``. Of more, list the first four and count the rest."""
    if len(names) > 5:
        return first_names(names, 4)
    if len(names) > 1:
        return f"{', '.join(names[:-1])} and {names[-1]}"
    return "".join(names)


def whole_percent(done: float) -> int:
    """Round a fraction of some work to percent. Only work that is complete gives 100."""
    percent = round(100 * done)
    return min(percent, 99) if done < 1 else percent


def printable(text: str) -> str:
    """Escape control characters, because untrusted text could contain terminal escape sequences."""
    if text.isprintable():
        return text
    return "".join(map(_escape_unprintable, text))


def _escape_unprintable(character: str) -> str:
    if character.isprintable():
        return character
    return ascii(character).strip("'")


def printable_lines(text: str) -> list[str]:
    """Return the lines of an untrusted log, with tabs as spaces and control characters escaped."""
    return [printable(line.expandtabs()) for line in text.splitlines()]


def one_line(text: str) -> str:
    """Return untrusted text without line breaks, and with other control characters escaped."""
    return printable(" ".join(text.split()))


def shorten(text: str, max_chars: int) -> str:
    """Cut untrusted text, which may be megabytes long, and end it with "…" if so."""
    if len(text) <= max_chars:
        return text
    return f"{text[: max_chars - 1]}…"


def metric_value(value: float) -> str:
    """Format a metric for display: ``0.635``, or ``2.5e-05`` if it is very small or large."""
    fits_three_decimals = value == 0 or 0.0005 <= abs(value) < 1e6
    return f"{value:.3f}" if fits_three_decimals else f"{value:.3g}"


def validation_message(details: Mapping[str, Any]) -> str:
    """Return the message of one of pydantic's errors. A validator's own words get no prefix."""
    if details["type"] == "value_error":
        return str(details["ctx"]["error"])
    return str(details["msg"])


def natural_order(name: str) -> tuple[str, int, str]:
    """Return a key that sorts worker-10 after worker-9."""
    match = re.fullmatch(r"(.*?)(\d*)", name, re.DOTALL)
    assert match is not None
    stem, digits = match.groups()
    number = int(digits) if digits else -1
    return stem, number, name
