"""Fields that a job may write as numbers, booleans or lists, and that FedCore keeps as text.

Digests, reviews and messages need one spelling of each value, whether it comes from a file or from
the API server, which stores ``1.0`` as ``1`` and ``1e-3`` as ``0.001``.
"""

from __future__ import annotations

import json
import math
import re
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import BeforeValidator, Field

if TYPE_CHECKING:
    from pydantic.fields import FieldInfo

KIND_KEYWORD = "x-fedcore-literal"
"""Marks such a field in the JSON schema, as a `PARAMETER` or a `WORD`."""
PARAMETER = "parameter"
"""Its declared type decides what it means, so the spelling of a number may change."""
WORD = "word"
"""An argument or a variable. It must arrive exactly as it is written."""

_PADDED_BELOW = 1e21
"""kubectl writes a whole number below this without an exponent."""
_DECIMAL = re.compile(r"[-+]?(?:(?:0|[1-9][0-9]*)(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][-+]?[0-9]+)?")
_OTHER_NUMBER = re.compile(
    r"[-+]?(?:0[xX][0-9a-fA-F]+|0[oO][0-7]+|0[bB][-+]?[01]+|[0-9]+(?:\.[0-9]*)?(?:[eE][-+]?[0-9]+)?)"
)
"""Without its underscores, which kubectl ignores in numbers."""
_NOT_FINITE = re.compile(r"[-+]?\.(?:inf|Inf|INF|nan|NaN|NAN)")
_BOOLEANS = {"true", "True", "TRUE", "false", "False", "FALSE"}
_BOOLEAN_WORDS = dict.fromkeys(("y", "yes", "on"), "true") | dict.fromkeys(
    ("n", "no", "off"), "false"
)
_MAX_EXACT_DIGITS = 18
"""The API server keeps whole numbers in 64 bits."""


def canonical_text(value: Any) -> Any:
    """Return a number, a boolean or a list of such values as text, and anything else unchanged.

    Examples
    --------
    >>> [canonical_text(value) for value in (1e-3, 1.0, True, [64, "a"], "1.0")]
    ['0.001', '1', 'true', '[64, "a"]', '1.0']
    """
    if isinstance(value, str) or not _is_literal(value):
        return value
    return json.dumps(_as_stored(value), ensure_ascii=False)


def _is_literal(value: Any) -> bool:
    if isinstance(value, list | tuple):
        return all(map(_is_literal, value))
    if isinstance(value, float):
        return math.isfinite(value)
    return isinstance(value, int | str)


def _as_stored(value: Any) -> Any:
    """Return a value as the API server would."""
    if isinstance(value, list | tuple):
        return [_as_stored(item) for item in value]
    if isinstance(value, float) and value.is_integer() and abs(value) < _PADDED_BELOW:
        return int(Decimal(repr(value)))  # the shortest digits, followed by zeros
    return value


def _canonical_word(value: Any) -> Any:
    return value if isinstance(value, list | tuple) else canonical_text(value)


def _mark(kind: str) -> FieldInfo:
    field: FieldInfo = Field(json_schema_extra={KIND_KEYWORD: kind})
    return field


MAX_PARAMETER_CHARS = 4096
Parameter = Annotated[
    str, Field(max_length=MAX_PARAMETER_CHARS), BeforeValidator(canonical_text), _mark(PARAMETER)
]
ShortParameter = Annotated[
    str, Field(max_length=256), BeforeValidator(canonical_text), _mark(PARAMETER)
]
Word = Annotated[str, Field(max_length=1024), BeforeValidator(_canonical_word), _mark(WORD)]


def find_spelling_problem(text: str, kind: str) -> str | None:
    """Return how kubectl would change an unquoted value, and what to write instead; or None.

    Examples
    --------
    >>> find_spelling_problem("1.10", PARAMETER)
    >>> find_spelling_problem("1.10", WORD)
    'without quotes, 1.10 becomes 1.1; write "1.10"'
    """
    quoted = f'"{text}"'
    if text.lower() in _BOOLEAN_WORDS:
        meaning = _BOOLEAN_WORDS[text.lower()]
        return f"without quotes, {text} may be read as {meaning}; write {meaning} or {quoted}"
    if text.lower() in {"true", "false"}:
        is_kept = text.islower() or (kind == PARAMETER and text in _BOOLEANS)
        if is_kept:
            return None
        return f"without quotes, {text} may become {text.lower()}; write {text.lower()} or {quoted}"

    if _DECIMAL.fullmatch(text):
        return _find_decimal_problem(text, kind)
    digits = text.replace("_", "")
    starts_like_number = text[:1] in set("+-.0123456789")
    is_number = _OTHER_NUMBER.fullmatch(digits) or _DECIMAL.fullmatch(digits)
    if (starts_like_number and is_number) or _NOT_FINITE.fullmatch(text):
        return (
            f"without quotes, kubectl would change {text}; write {quoted}, or a plain decimal "
            "number"
        )
    return None


def _find_decimal_problem(text: str, kind: str) -> str | None:
    digits = text.lstrip("+-")
    if digits.isdecimal() and len(digits) > _MAX_EXACT_DIGITS:
        return f'without quotes, such a large number may lose digits; write "{text}"'
    stored = canonical_text(int(text) if digits.isdecimal() else float(text))
    if kind == WORD and stored != text:
        return f'without quotes, {text} becomes {stored}; write "{text}"'
    return None


def is_boolean_word(name: str) -> bool:
    """Return whether kubectl may read an unquoted name as true or false."""
    return name.lower() in _BOOLEAN_WORDS
