"""Describe allowed values in words, and suggest names for misspelled fields, based on the JSON
schema of the models.
"""

from __future__ import annotations

import difflib
import re
from functools import cache
from typing import TYPE_CHECKING, Any, TypeAlias

from fedcore.spec import FederatedJob

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence


FieldPath: TypeAlias = tuple[str | int, ...]
"""Field names and list positions, from the root of the file."""
_PLAIN = re.compile(r"[A-Za-z_][\w-]*")
_STEP = re.compile(
    r'(?:^|\.)(?P<name>[^.\[\]"]+)|\[(?P<position>[0-9]{1,6})\]|\["(?P<quoted>[^"]*)"\]'
)


Schema: TypeAlias = dict[str, Any]


@cache
def _root() -> Schema:
    return FederatedJob.model_json_schema(by_alias=True)


def _plain(schema: Schema) -> Schema:
    """Resolve references, and drop null from unions."""
    while True:
        if "$ref" in schema:
            schema = _root()["$defs"][schema["$ref"].rpartition("/")[2]]
        elif "anyOf" in schema:
            schema = next(one for one in schema["anyOf"] if one.get("type") != "null")
        else:
            return schema


def at(path: FieldPath) -> Schema:
    """Return the schema of a field. It is empty for unknown fields and inside pod templates."""
    schema = _plain(_root())
    for step in path:
        below = (
            schema.get("items")
            if isinstance(step, int)
            else fields(schema).get(step, schema.get("additionalProperties"))
        )
        if not isinstance(below, dict):
            return {}
        schema = _plain(below)
    return schema


def fields(schema: Schema) -> dict[str, Schema]:
    """Return the schemas of a mapping's fields, by name."""
    properties: dict[str, Schema] = schema.get("properties", {})
    return properties


def is_text(path: FieldPath) -> bool:
    """Return whether a field is a string."""
    return at(path).get("type") == "string"


def kind(schema: Schema) -> str:
    """Return the JSON type of a schema, empty if it allows any."""
    return str(schema.get("type", ""))


def allowed(schema: Schema) -> str:
    """Describe what a schema allows.

    Examples
    --------
    >>> allowed({"type": "integer", "minimum": 1, "maximum": 100})
    'a whole number from 1 to 100'
    """
    if "const" in schema:
        return str(schema["const"])
    if "enum" in schema:
        return ", ".join(schema["enum"])
    match kind(schema):
        case "integer":
            return f"a whole number{_bounds(schema)}"
        case "number":
            return f"a number{_bounds(schema)}"
        case "boolean":
            return "true or false"
        case "string":
            maximum = schema.get("maxLength")
            return "text" if maximum is None else f"text of at most {maximum} characters"
        case "array":
            maximum = f"at most {schema['maxItems']}, each " if "maxItems" in schema else ""
            return f"a list: {maximum}{allowed(_plain(schema.get('items', {})))}"
        case "object" if "properties" in schema:
            return f"a mapping with {', '.join(fields(schema))}"
        case "object":
            values = schema.get("additionalProperties")
            maximum = f", at most {schema['maxProperties']}" if "maxProperties" in schema else ""
            return f"a mapping of names{maximum}" + (
                f", each to {allowed(_plain(values))}" if isinstance(values, dict) else ""
            )
        case _:
            return "anything"


def meant(word: str, words: Sequence[str]) -> str | None:
    """Return the word that is most similar to a misspelled one. ``snake_case`` and ``camelCase``
    are treated as equal.
    """
    by_folded = {_folded(one): one for one in words}
    near = difflib.get_close_matches(_folded(word), list(by_folded), n=1, cutoff=0.7)
    return by_folded[near[0]] if near else None


def misplaced(word: str) -> str | None:
    """Return the path of the only field with this name. The field was probably indented wrongly."""
    places = [path for path in _all_fields(_root(), ()) if path[-1] == word]
    return show_field(places[0]) if len(places) == 1 else None


def _all_fields(schema: Schema, path: FieldPath) -> Iterator[FieldPath]:
    for name, below in fields(schema).items():
        yield (*path, name)
        yield from _all_fields(_plain(below), (*path, name))


def _folded(word: str) -> str:
    return word.replace("_", "").replace("-", "").casefold()


def _bounds(schema: Schema) -> str:
    """Describe the bounds of a number. An exclusive one is a number in JSON schema, and a flag
    beside the inclusive one in a CRD.
    """
    limits = {}
    for key, inclusive, exclusive in (
        ("minimum", "at least", "above"),
        ("maximum", "at most", "below"),
    ):
        strict = schema.get(f"exclusive{key.title()}")
        if (limit := schema.get(key, strict)) is not None:
            limits[inclusive if strict is None else exclusive] = limit
    if list(limits) == ["at least", "at most"]:
        return f" from {limits['at least']} to {limits['at most']}"
    text = " and ".join(f"{word} {limit}" for word, limit in limits.items())
    return text and f"{',' if text.startswith('at ') else ''} {text}"


def show_field(field: FieldPath) -> str:
    """Return a field path as text.

    Examples
    --------
    >>> show_field(("spec", "workers", "data", 0, "nodeSelector", "kubernetes.io/hostname"))
    'spec.workers.data[0].nodeSelector["kubernetes.io/hostname"]'
    """
    shown = ""
    for step in field:
        if isinstance(step, int):
            shown += f"[{step}]"
        elif _PLAIN.fullmatch(step):
            shown += f".{step}" if shown else step
        else:
            shown += f'["{step}"]'
    return shown


def parse_field(text: str) -> FieldPath:
    """Parse a field path, the inverse of `show_field`.

    Raises
    ------
    ValueError
        The syntax is wrong.
    """
    steps: list[str | int] = []
    end = 0
    while end < len(text):
        match = _STEP.match(text, end)
        if match is None:
            break
        steps.append(
            int(match["position"]) if match["position"] else match["name"] or match["quoted"] or ""
        )
        end = match.end()
    if not steps or end < len(text):
        raise ValueError(f'invalid field "{text}"; write for example spec.quorum.percent')
    return tuple(steps)
