"""Generate docs/reference/events.md from `fedcore.protocol.events`: ``make events``."""

from __future__ import annotations

import ast
import inspect
from datetime import datetime
from enum import StrEnum
from itertools import pairwise
from typing import TYPE_CHECKING, Any, get_args

from fedcore.protocol.events import Event, LogEvent

if TYPE_CHECKING:
    from collections.abc import Iterable

_HEAD = """# Events

**Experimental:** the events and their keys may change in any release; see [what is stable](stability.md).

Generated from `fedcore/protocol/events.py` by `make events`.

`events.jsonl` in the [run directory](run-directory.md) holds everything that happened in a run, one JSON object per line. New keys and new
events may be added: ignore those you do not know. `worker` is a worker's name, `attempt` counts its starts from 1, `required` is the number
of updates that close a round. All events begin with these keys:
"""  # noqa: E501
_TYPES: dict[Any, str] = {
    datetime: "RFC 3339 time",
    str: "string",
    int: "integer",
    float: "number",
    bool: "boolean",
    type(None): "null",
}
_TYPES |= {list[str]: "array of strings"}


def page() -> str:
    """Return the page as Markdown."""
    lines = [_HEAD, *_table(Event, ("time", "seq", "resume", "event"))]
    for kind in get_args(LogEvent):
        keys = [key for key in kind.model_fields if key not in Event.model_fields]
        lines += [
            "",
            f"## {kind.model_fields['event'].default}",
            "",
            _one_line(kind.__doc__),
            "",
            *_table(kind, keys),
        ]
    return "\n".join(lines) + "\n"


def _table(kind: type[Event], keys: Iterable[str]) -> list[str]:
    fields = [(key, kind.model_fields[key]) for key in keys]
    meanings = _field_docstrings(kind)
    rows = [
        f"| `{key}` | {_type_name(field.annotation)} | {_one_line(meanings.get(key))} |"
        for key, field in fields
    ]
    return ["| key | type | meaning |", "|---|---|---|", *rows]


def _field_docstrings(kind: type[Event]) -> dict[str, str]:
    """Read them from the source.

    Pydantic could do that, but in every process that imports the events.
    """
    (definition,) = ast.parse(inspect.getsource(kind)).body
    found = {}
    for field, following in pairwise(definition.body):
        match field, following:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(
                value=ast.Constant(value=str(text))
            ):
                found[name] = text
    return found


def _type_name(annotation: Any) -> str:
    if annotation in _TYPES:
        return _TYPES[annotation]
    if isinstance(annotation, type) and issubclass(annotation, StrEnum):
        return ", ".join(f"`{value}`" for value in annotation)
    parts = get_args(annotation)
    if parts and all(isinstance(part, str) for part in parts):
        return ", ".join(f"`{part}`" for part in parts)
    return " or ".join(_type_name(part) for part in parts) if type(None) in parts else "object"


def _one_line(text: str | None) -> str:
    return " ".join((text or "").split()).replace("``", "`")


if __name__ == "__main__":
    print(page(), end="")
