"""Formatting helpers shared by messages."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence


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
    shown = f"{number:g}" if isinstance(number, float) else format(number, "," if commas else "")
    return f"{shown} {singular}" if shown == "1" else f"{shown} {plural or singular + 's'}"


def first_names(names: Sequence[str], limit: int) -> str:
    """Join names with commas.

    If there are more than ``limit``, list the first few and count the rest: ``a, b and 7 more``.
    """
    return ", ".join(names[:limit]) + (
        f" and {len(names) - limit} more" if len(names) > limit else ""
    )


def printable(text: str) -> str:
    """Escape control characters, because untrusted text could contain terminal escape sequences."""
    return (
        text
        if text.isprintable()
        else "".join(sign if sign.isprintable() else ascii(sign)[1:-1] for sign in text)
    )


def one_line(text: str) -> str:
    """Make untrusted text safe for a status, an event or a terminal: remove line breaks and escape
    other control characters.
    """
    return printable(" ".join(text.split()))


def metric_value(value: float) -> str:
    """Format a metric with three decimals, or with significant digits if it is very small or large:
    ``0.635``, ``2.5e-05``.
    """
    return f"{value:.3f}" if value == 0 or 0.0005 <= abs(value) < 1e6 else f"{value:.3g}"


def natural_order(name: str) -> tuple[str, int, str]:
    """Return a key that sorts worker-10 after worker-9."""
    match = re.fullmatch(r"(.*?)(\d*)", name, re.DOTALL)
    assert match is not None
    return match[1], int(match[2] or -1), name
