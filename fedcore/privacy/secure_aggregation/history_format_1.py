"""Find what format 1 has recorded in a history of sums, so that its refusals still hold."""

from __future__ import annotations

import hashlib
import re

# No line of format 2 fits, whose checksum has 16 digits, even if the space before that is damaged.
_MEMBERS = r"\d{1,6}(?: \d{1,6})*"
_FRACTION = r"\d(?:\.\d+)?(?:e-\d+)?"
_LINE = re.compile(rf"([0-9a-f]{{32}}) (?:({_MEMBERS})|({_FRACTION}));")


def parse_line(line: str) -> tuple[str, str] | None:
    """Return the key and the value of a line of format 1, which has no checksum; or else None."""
    match = _LINE.fullmatch(line)
    if match is None:
        return None
    key, members, fraction = match.groups()
    if members is None and repr(float(fraction)) != fraction:
        return None
    return key, members or fraction


def base_of_total(name: str) -> str:
    """Return what stood in for the model of a sum across sites. Now all such sums share one."""
    return hashlib.sha256(f"sum across sites: {name}".encode()).hexdigest()
