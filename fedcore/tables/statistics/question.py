"""The question of a statistics job: its parameter ``columns``.

The job names all columns and categories, so a site answers with numbers only, and no text from its table can leave it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, TypeAlias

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
    parameters.finish()
    try:
        columns = yaml.load(text, yaml.BaseLoader)  # noqa: S506 - this loader creates only strings, lists and dicts
    except (yaml.YAMLError, RecursionError):
        columns = None
    if not isinstance(columns, dict) or not columns:
        raise InvalidParameterError(_PARAMETER, text, _ALLOWED, None if text else "the job must name its columns")
    for name, kind in columns.items():
        is_list = isinstance(kind, list) and kind and all(one and isinstance(one, str) for one in kind) and len(set(kind)) == len(kind)
        if not (is_list or kind in ("number", "date")):
            raise InvalidParameterError(_PARAMETER, text, _ALLOWED, f"{name!r} needs a kind, or a list of distinct categories")
    return {name: tuple(kind) if isinstance(kind, list) else kind for name, kind in columns.items()}
