"""Look up fields in the job's JSON schema, to say what they allow and to correct misspellings."""

from __future__ import annotations

import difflib
import re
from functools import cache
from typing import TYPE_CHECKING, Any, TypeAlias

from fedcore.spec import FederatedJob
from fedcore.spec.literals import KIND_KEYWORD, PARAMETER

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence


FieldPath: TypeAlias = tuple[str | int, ...]
"""Field names and list positions, from the root of the file."""
_PLAIN_NAME = re.compile(r"[A-Za-z_][\w-]*")
_STEP = re.compile(
    r'(?:^|\.)(?P<name>[^.\[\]"]+)|\[(?P<position>[0-9]{1,6})\]|\["(?P<quoted>[^"]*)"\]'
)


Schema: TypeAlias = dict[str, Any]


@cache
def _job_schema() -> Schema:
    return FederatedJob.model_json_schema(by_alias=True)


def _resolve(schema: Schema) -> Schema:
    """Resolve references, and drop null from unions."""
    while True:
        if "$ref" in schema:
            schema = _job_schema()["$defs"][schema["$ref"].removeprefix("#/$defs/")]
        elif "anyOf" in schema:
            schema = without_null(schema["anyOf"])
        else:
            return schema


def without_null(alternatives: Sequence[Schema]) -> Schema:
    """Return the schema of an optional field's value, given the alternatives in its ``anyOf``."""
    return next(schema for schema in alternatives if schema.get("type") != "null")


def at(path: FieldPath) -> Schema:
    """Return the schema of a field. It is empty for unknown fields and inside pod templates."""
    schema = _resolve(_job_schema())
    for step in path:
        if isinstance(step, int):
            child = schema.get("items")
        else:
            child = fields(schema).get(step, schema.get("additionalProperties"))
        if not isinstance(child, dict):
            return {}
        schema = _resolve(child)
    return schema


def fields(schema: Schema) -> dict[str, Schema]:
    """Return the schemas of a mapping's fields, by name."""
    properties: dict[str, Schema] = schema.get("properties", {})
    return properties


def is_text(path: FieldPath) -> bool:
    """Return whether a field is a string."""
    return at(path).get("type") == "string"


def literal_kind(path: FieldPath) -> str | None:
    """Return the kind of a field in `fedcore.spec.literals`, or of one around it, if any."""
    # An item of a parameter's list has no schema, nor has anything in it.
    length = len(path)
    while length > 1 and isinstance(path[length - 1], int) and isinstance(path[length - 2], int):
        length -= 1
    if length and isinstance(path[length - 1], int) and not at(path[:length]):
        length -= 1
    return at(path[:length]).get(KIND_KEYWORD)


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
    if "const" in schema or "enum" in schema:
        return ", ".join(map(str, schema.get("enum") or [schema["const"]]))
    if KIND_KEYWORD in schema:
        return _describe_literal(schema)
    match kind(schema):
        case "integer":
            description = f"a whole number{_describe_bounds(schema)}"
        case "number":
            description = f"a number{_describe_bounds(schema)}"
        case "boolean":
            description = "true or false"
        case "string" if "maxLength" in schema:
            description = f"text of at most {schema['maxLength']} characters"
        case "string":
            description = "text"
        case "array":
            description = _describe_list(schema)
        case "object":
            description = _describe_mapping(schema)
        case _:
            description = "anything"
    return description


def _describe_literal(schema: Schema) -> str:
    text = f"text of at most {schema['maxLength']} characters"
    if schema[KIND_KEYWORD] == PARAMETER:
        return f"a number, true, false, {text}, or a list of these"
    return f"a number, true, false, or {text}"


def _describe_list(schema: Schema) -> str:
    items = allowed(_resolve(schema.get("items", {})))
    if "maxItems" in schema:
        return f"a list: at most {schema['maxItems']}, each {items}"
    return f"a list: {items}"


def _describe_mapping(schema: Schema) -> str:
    if "properties" in schema:
        return f"a mapping with {', '.join(fields(schema))}"
    description = "a mapping of names"
    if "maxProperties" in schema:
        description += f", at most {schema['maxProperties']}"
    values = schema.get("additionalProperties")
    if isinstance(values, dict):
        description += f", each to {allowed(_resolve(values))}"
    return description


def _describe_bounds(schema: Schema) -> str:
    """Return the words that follow "a number", such as " from 1 to 9" or ", at least 1"."""
    # An exclusive bound is a number in JSON schema, but a flag beside the number in a CRD.
    lowest = schema.get("minimum", schema.get("exclusiveMinimum"))
    highest = schema.get("maximum", schema.get("exclusiveMaximum"))
    includes_lowest = lowest is not None and "exclusiveMinimum" not in schema
    includes_highest = highest is not None and "exclusiveMaximum" not in schema
    if includes_lowest and includes_highest:
        return f" from {lowest} to {highest}"

    if includes_lowest:
        words = f", at least {lowest}"
    elif lowest is not None:
        words = f" above {lowest}"
    elif includes_highest:
        return f", at most {highest}"
    elif highest is not None:
        return f" below {highest}"
    else:
        return ""

    # There is a lower bound, so an upper one follows with "and".
    if includes_highest:
        words += f" and at most {highest}"
    elif highest is not None:
        words += f" and below {highest}"
    return words


def closest_word(misspelled: str, words: Sequence[str]) -> str | None:
    """Return the word that is most similar to a misspelled one, or None if none is similar.

    ``snake_case`` and ``camelCase`` are treated as equal.
    """
    by_folded = {_fold(word): word for word in words}
    matches = difflib.get_close_matches(_fold(misspelled), list(by_folded), n=1, cutoff=0.7)
    return by_folded[matches[0]] if matches else None


def _fold(word: str) -> str:
    return word.replace("_", "").replace("-", "").casefold()


def paths_of(name: str) -> list[str]:
    """Return the paths of all fields with this name."""
    return [show_field(path) for path in _all_paths(_job_schema(), ()) if path[-1] == name]


def _all_paths(schema: Schema, path: FieldPath) -> Iterator[FieldPath]:
    for name, child in fields(schema).items():
        yield (*path, name)
        yield from _all_paths(_resolve(child), (*path, name))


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
        elif _PLAIN_NAME.fullmatch(step):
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
        if match["position"]:
            steps.append(int(match["position"]))
        else:
            steps.append(match["name"] or match["quoted"])
        end = match.end()
    if not steps or end < len(text):
        raise ValueError(f'invalid field "{text}"; write for example spec.quorum.percent')
    return tuple(steps)
