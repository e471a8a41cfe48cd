"""Read the JSON objects of a safetensors header member by member.

Parsed JSON takes up to fifty times the memory of its text, so `json.loads` would fill hundreds of
megabytes before the first check. Here, a pattern finds where each value ends, and the caller checks
it before the next is read.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING

from fedcore._util.text import shorten

if TYPE_CHECKING:
    from collections.abc import Iterator

_SPACE = rb"[ \t\n\r]*+"
_STRING = rb'"(?:[^"\\]++|\\.)*+"'
_FLAT_OBJECT = rb'\{(?:[^"{}]++|%s)*+\}' % _STRING
_OPENING = re.compile(rb"%s\{%s(?P<closing>\})?" % (_SPACE, _SPACE))
_NAME = re.compile(rb"%s(%s)%s:%s" % (_SPACE, _STRING, _SPACE, _SPACE))
_VALUE = re.compile(rb"(%s|%s|null)%s(?:,|(?P<closing>\}))" % (_FLAT_OBJECT, _STRING, _SPACE))
_ONLY_SPACE = re.compile(_SPACE)
_SHOWN_CHARS = 100
_DECODER = json.JSONDecoder()


def read_members(text: memoryview) -> Iterator[tuple[str, memoryview]]:
    """Yield the names in a JSON object, each with the text of its value, which is not parsed yet.

    A value may be a string, null, or an object with no other object in it.

    Raises
    ------
    ValueError
        The text is no such object, or has a name twice.
    """
    last = _OPENING.match(text)
    if last is None:
        raise ValueError("expected a JSON object")
    names: set[str] = set()
    while last["closing"] is None:
        name_match = _NAME.match(text, last.end())
        if name_match is None:
            raise ValueError(f"not JSON: expected a name at byte {last.end()}")
        name = read_string(text[name_match.start(1) : name_match.end(1)])
        if name in names:
            raise ValueError(f"{shorten(name, _SHOWN_CHARS)!r} appears twice")
        names.add(name)

        last = _VALUE.match(text, name_match.end())
        if last is None:
            raise ValueError(
                f"the value of {shorten(name, _SHOWN_CHARS)!r} has the wrong type, is nested too "
                "deeply, or does not end"
            )
        yield name, text[last.start(1) : last.end(1)]
    if not _ONLY_SPACE.fullmatch(text, last.end()):
        raise ValueError(f"not JSON: more text follows at byte {last.end()}")


def read_string(text: memoryview) -> str:
    """Parse a value from `read_members` that has to be a string, or raise ValueError."""
    if bytes(text[:1]) != b'"':
        raise ValueError("all values must be strings")
    try:
        string: str = _DECODER.raw_decode(str(text, "utf-8"))[0]
    except UnicodeDecodeError as error:
        raise ValueError(f"not UTF-8: {error.reason}") from None
    except ValueError as error:
        raise ValueError(f"not JSON: {error}") from None
    return string
