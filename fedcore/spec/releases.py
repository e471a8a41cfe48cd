"""Write a job's spec so that an older release can read it, and find what such a release lacks.

A job keeps its coordinator when the operator is upgraded, and a coordinator refuses fields and
values that it does not know. So the operator leaves out fields that are at their default, and
refuses an edit that uses something newer than the coordinator.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, TypeAlias

from pydantic import BaseModel

from fedcore.spec.rules import DEPENDENT_DEFAULT

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from pydantic.fields import FieldInfo

ADDED_IN: dict[str, str] = {}
"""The release that has added each field or choice that 0.1.0 lacks.

A key is the path of a field, as in ``spec.quorum.spare``, or of a choice, as in
``spec.cleanPodPolicy=Failed``. A step ``*`` stands for each item of a list or a mapping.
tests/stability/test_surface.py names the keys that are missing.
"""

Release: TypeAlias = tuple[int, ...]


def parse_release(version: str) -> Release | None:
    """Return the numbers of a version's release, or None if it does not start with them.

    Examples
    --------
    >>> parse_release("0.10.2+h3f9c2a71d4")
    (0, 10, 2)
    """
    match = re.match(r"([0-9]+)\.([0-9]+)\.([0-9]+)", version)
    return None if match is None else tuple(map(int, match.groups()))


def additions_in(spec: Mapping[str, Any]) -> dict[str, str]:
    """Return the entries of `ADDED_IN` that a spec uses, given as JSON data without defaults."""
    used = {}
    for addition, release in ADDED_IN.items():
        path, _, choice = addition.partition("=")
        values = list(_values_at({"spec": spec}, path.split(".")))
        is_used = choice in map(str, values) if choice else bool(values)
        if is_used:
            used[addition] = release
    return used


def _values_at(data: Any, steps: Sequence[str]) -> Iterator[Any]:
    """Yield the values at a path of `ADDED_IN`."""
    if not steps:
        yield data
        return
    step, *later_steps = steps
    if step == "*":
        children = data.values() if isinstance(data, dict) else data
    else:
        children = [data[step]] if step in data else []
    for child in children:
        yield from _values_at(child, later_steps)


def without_defaults(data: Any, parsed: Any) -> Any:
    """Return JSON data without the fields that are at their default, at any depth.

    ``parsed`` is the model that was read from the data, or dumped to it. Reading the result gives
    an equal model, which pydantic's ``exclude_defaults`` does not ensure: it also drops a
    ``quorum.percent`` of 75, although a job with secure aggregation has another default.
    """
    if isinstance(parsed, BaseModel) and isinstance(data, dict):
        return _fields_without_defaults(data, parsed)
    if isinstance(parsed, dict) and isinstance(data, dict):
        return {key: without_defaults(item, parsed.get(key)) for key, item in data.items()}
    if isinstance(parsed, tuple | list) and isinstance(data, list) and len(parsed) == len(data):
        return list(map(without_defaults, data, parsed))
    return data


def _fields_without_defaults(data: Mapping[str, Any], model: BaseModel) -> dict[str, Any]:
    kept = dict(data)
    for name, field in type(model).model_fields.items():
        key = field.alias or name
        if key not in data:
            continue
        kept[key] = without_defaults(data[key], getattr(model, name))
        if _can_be_left_out(model, name, field, kept[key]):
            del kept[key]
    return kept


def _can_be_left_out(model: BaseModel, name: str, field: FieldInfo, rest: Any) -> bool:
    """Return whether a field is at its default. ``rest`` is its data without defaults."""
    # A default that depends on other fields applies only if the field is not set.
    extra = field.json_schema_extra
    if isinstance(extra, dict) and DEPENDENT_DEFAULT.items() <= extra.items():
        return name not in model.model_fields_set

    is_default: bool = getattr(model, name) == field.get_default(call_default_factory=True)
    # A section that equals its default may still hold such a field.
    if isinstance(field.default, BaseModel):
        return is_default and not rest
    return is_default
