"""Measure a JSON text before anything is built from it.

Parsed and validated, a list or an object takes hundreds of bytes, however short its text. The
patterns here take no memory, and their time is linear: no quantifier gives back what it has read.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

MAX_OBJECT_DEPTH = 32
"""Maximum levels of nesting in an object that `split_objects` finds, including its own."""
_SPACE = r"[ \t\n\r]*+"
_STRING = r'"(?:[^"\\]++|\\.)*+"'
_UP_TO_COLLECTION = rf'(?:[^"\[{{]++|{_STRING})*+[\[{{]'
_EMPTY_COLLECTION = rf"[\[{{]{_SPACE}[\]}}]"
_UP_TO_ITEM = rf'(?:[^",\[{{]++|{_STRING}|{_EMPTY_COLLECTION})*+[,\[{{]'


def has_more_collections(text: str, limit: int) -> bool:
    """Return whether a JSON text has more than so many lists and objects."""
    return _repeats(_UP_TO_COLLECTION, limit + 1, text)


def has_more_values(text: str, limit: int) -> bool:
    """Return whether a JSON text has more than so many scalars, lists and objects.

    The names of members do not count.
    """
    # Each value but the outermost is an item, and follows a comma or an opening bracket.
    return _repeats(_UP_TO_ITEM, limit, text)


def _repeats(pattern: str, times: int, text: str) -> bool:
    return re.match(f"(?:{pattern}){{{times}}}+", text) is not None


def split_objects(text: str) -> Iterator[str]:
    """Yield the texts of the objects in a JSON list. Only their brackets and quotes are checked.

    Raises
    ------
    ValueError
        It is no list of objects, or one is nested deeper than `MAX_OBJECT_DEPTH`.
    """
    flat = rf'[^"\[\]{{}}]++|{_STRING}'
    content = f"(?:{flat})*+"
    for _ in range(MAX_OBJECT_DEPTH - 1):
        content = rf"(?:{flat}|[\[{{]{content}[\]}}])*+"
    closing = rf"(?P<closing>\]{_SPACE}\Z)"
    item = re.compile(rf"{_SPACE}(?P<object>\{{{content}\}}){_SPACE}(?:,|{closing})")

    last = re.match(rf"{_SPACE}\[{_SPACE}{closing}?", text)
    while last is not None and last["closing"] is None:
        last = item.match(text, last.end())
        if last is not None:
            yield last["object"]
    if last is None:
        raise ValueError(f"expected a list of objects of at most {MAX_OBJECT_DEPTH} levels")
