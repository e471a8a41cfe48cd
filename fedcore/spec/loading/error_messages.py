"""Turn pydantic's errors into messages that say what is wrong and what is allowed."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count, shorten
from fedcore.spec import field_schema as schema
from fedcore.spec.field_schema import FieldPath, parse_field
from fedcore.spec.loading.yaml_reader import plain_type

if TYPE_CHECKING:
    from collections.abc import Iterator

    from pydantic_core import ErrorDetails

    from fedcore.spec.loading.draft import Draft

_MAX_SHOWN_CHARS = 60
"""Maximum length of a value in a message."""
_TYPE_NOUNS = {
    "string": "text",
    "integer": "a number",
    "number": "a number",
    "array": "a list",
    "object": "a mapping",
    "boolean": "true or false",
}


def explain(error: ErrorDetails, draft: Draft) -> Iterator[tuple[FieldPath, str]]:
    """Yield the fields that one of pydantic's errors is about, each with a message."""
    path: FieldPath = error["loc"]
    context = error.get("ctx", {})
    if error["type"] == "broken_rule":
        # A validator names its fields relative to the model that it checks.
        for field, message in context["problems"]:
            yield (*path, *parse_field(field)), message
    elif error["type"] == "value_error":
        yield path, str(context["error"])
    elif path and path[-1] == "[key]":
        # The error is about a name in a mapping, which can only be too short or too long.
        length = len(str(error["input"]))
        if length:
            message = f"the name has {length} characters; allowed: 1 to {context['max_length']}"
        else:
            message = "an empty name"
        yield path[:-1], message
    else:
        location = draft.locations.get(path)
        as_written = None if location is None else location.text
        expected = schema.at(path)
        yield path, _explain_value(error, expected, as_written)


def explain_entries(entries: int, expected: schema.Schema) -> str:
    """Return the error of a list or a mapping that has too many entries."""
    return f"{count(entries, 'entry', 'entries')}; allowed: {schema.allowed(expected)}"


def _explain_value(error: ErrorDetails, expected: schema.Schema, text: str | None) -> str:
    """Return what is wrong with a value, and what is allowed. ``text`` is how it was written."""
    value = error["input"]
    allowed = schema.allowed(expected)
    match error["type"]:
        case "missing":
            problem = "missing"
        case "greater_than" | "greater_than_equal" | "less_than" | "less_than_equal":
            problem = f"{show_value(value, text)} is out of range"
        case "string_too_long":
            problem = f"{count(len(value), 'character')} long"
        case "string_too_short":
            problem = "empty"
        case "too_long":
            return explain_entries(len(value), expected)
        case "literal_error" if isinstance(value, str):
            choices = expected.get("enum") or [expected.get("const", "")]
            suggestion = schema.closest_word(value, choices)
            return suggest(f"{show_value(value)} is unknown", suggestion, allowed)
        case error_type if error_type == "literal_error" or error_type.endswith("_type"):
            problem = _describe_wrong_type(value, expected, text)
            allowed += _advise_on_quotes(value, expected, text)
        case _:
            return error["msg"]
    return f"{problem}; allowed: {allowed}"


def _describe_wrong_type(value: Any, expected: schema.Schema, text: str | None) -> str:
    """Say what a value of the wrong type is instead. ``text`` is how it was written in the file."""
    if value is None:
        return "empty"
    if isinstance(value, dict):
        return "a mapping"
    if isinstance(value, list):
        return "a list"
    shown = show_value(value, text)
    if isinstance(value, str):
        return f"{shown} is text"

    # What remains is a number or a boolean.
    expected_type = schema.kind(expected)
    if isinstance(value, float) and expected_type == "integer":
        return f"{shown} is not a whole number"
    # The author may not know that YAML reads `off` as false, or `1.10` as a number.
    meaning = json.dumps(value) if isinstance(value, bool) else "a number"
    is_meaning_obvious = shown == meaning  # it was written as `true` or `false`
    if expected_type == "string" and not is_meaning_obvious:
        return f"{shown} is read as {meaning}"
    return f"{shown} is not {_TYPE_NOUNS.get(expected_type, 'allowed')}"


def _advise_on_quotes(value: Any, expected: schema.Schema, text: str | None) -> str:
    """Return the end of the message if adding or removing quotes would help, or else ""."""
    expected_type = schema.kind(expected)
    is_quoted_number = isinstance(value, str) and plain_type(value) in {"int", "float"}
    if is_quoted_number and expected_type in {"integer", "number"}:
        return ", without quotes"
    if isinstance(value, bool | int | float) and expected_type == "string":
        shown = show_value(value, text)
        if "enum" not in expected or shown in expected["enum"]:
            return f', so write it in quotes: "{shown}"'
    return ""


def suggest(problem: str, suggestion: str | None, allowed: str) -> str:
    """Return the message for an unknown word, with the word that was probably meant."""
    if suggestion:
        return f'{problem}, did you mean "{suggestion}"? allowed: {allowed}'
    return f"{problem}; allowed: {allowed}"


def show_value(value: Any, text: str | None = None) -> str:
    """Return a value for a message, truncated if it is long.

    Numbers and booleans are shown as ``text``, which is how the file has them.
    """
    if text is None or isinstance(value, str):
        text = json.dumps(value, ensure_ascii=False)
    return shorten(text, _MAX_SHOWN_CHARS)
