"""The question of a statistics job: its parameters ``columns`` and ``by``.

The job names all columns and categories, so a site answers with numbers only, and no text from its
table can leave it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, NamedTuple, TypeAlias

import yaml

from fedcore.tasks.errors import InvalidParameterError
from fedcore.tasks.parameters import Parameters

if TYPE_CHECKING:
    from collections.abc import Mapping

Kind: TypeAlias = Literal["number", "date"] | tuple[str, ...]
"""The kind of a column; for a categorical column, its categories."""
Question: TypeAlias = dict[str, Kind]
"""The kind of each column, by name."""

_PARAMETER = "columns"
_ALLOWED = "one line per column, as NAME: number, NAME: date or NAME: [CATEGORY, CATEGORY, ...]"
_MAX_GROUPS = 8
_ALLOWED_GROUPS = (
    f"2 to {_MAX_GROUPS} groups without a common value, as NAME: [VALUE, VALUE] or NAME: {{LABEL: "
    "[VALUE, ...], LABEL: [VALUE]}"
)


class Grouping(NamedTuple):
    """The arms or outcomes of Table 1."""

    column: str
    groups: dict[str, tuple[str, ...]]
    """The values of each group, by its label."""


def read_grouping(values: Mapping[str, str]) -> Grouping | None:
    """Return the parameter ``by``, if the job has it.

    Raise `InvalidParameterError` if it is invalid.

    Examples
    --------
    >>> read_grouping({"by": "stage: {early: [1, 2], late: [3]}"}).groups
    {'early': ('1', '2'), 'late': ('3',)}
    """
    if (text := values.get("by")) is None:
        return None
    if isinstance(parsed := _parse(text), dict) and len(parsed) == 1:
        ((column, groups),) = parsed.items()
        groups = {f"{column} = {one}": [one] for one in groups} if _is_list(groups) else groups
        is_valid = (
            isinstance(groups, dict)
            and 1 < len(groups) <= _MAX_GROUPS
            and all(map(_is_list, groups.values()))
        )
        if is_valid and _is_list([one for listed in groups.values() for one in listed]):
            return Grouping(column, {label: tuple(listed) for label, listed in groups.items()})
    raise InvalidParameterError("by", text, _ALLOWED_GROUPS)


def _parse(text: str) -> object:
    try:
        return yaml.load(text, yaml.BaseLoader)  # noqa: S506 - this loader creates only strings, lists and dicts
    except (yaml.YAMLError, RecursionError):
        return None


def _is_list(value: object) -> bool:
    """Return whether a value is a list of distinct categories."""
    return (
        isinstance(value, list)
        and all(one and isinstance(one, str) for one in value)
        and 0 < len(set(value)) == len(value)
    )


def read_question(values: Mapping[str, str]) -> Question:
    """Return the question in a job's task parameters.

    Raises
    ------
    InvalidParameterError
        ``columns`` is missing or invalid, or there is another parameter.

    Examples
    --------
    >>> read_question({"columns": "{age: number, smoker: [yes, no]}"})
    {'age': 'number', 'smoker': ('yes', 'no')}
    """
    parameters = Parameters(values)
    text = parameters.text(_PARAMETER, "")
    parameters.text("by", "")
    parameters.finish()
    columns, grouping = _parse(text), read_grouping(values)
    if not isinstance(columns, dict) or not columns:
        raise InvalidParameterError(
            _PARAMETER, text, _ALLOWED, None if text else "the job must name its columns"
        )
    for name, kind in columns.items():
        if grouping is not None and name == grouping.column:
            raise InvalidParameterError(
                _PARAMETER, text, _ALLOWED, f"{name!r} defines the groups, so leave it out here"
            )
        if not (_is_list(kind) or kind in ("number", "date")):
            raise InvalidParameterError(
                _PARAMETER,
                text,
                _ALLOWED,
                f"{name!r} needs a kind, or a list of distinct categories",
            )
    return {name: tuple(kind) if isinstance(kind, list) else kind for name, kind in columns.items()}
