"""Replace fields of a draft, as ``--set spec.rounds=5`` does."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import yaml

from fedcore.spec import field_schema as schema
from fedcore.spec.field_schema import FieldPath, parse_field, show_field
from fedcore.spec.loading.draft import Draft, is_within
from fedcore.spec.loading.errors import InvalidJobError, Problem, SourceLocation
from fedcore.spec.loading.yaml_reader import NodeReader, compose

if TYPE_CHECKING:
    from collections.abc import Sequence


def apply(draft: Draft, overrides: Sequence[tuple[str, str]]) -> None:
    """Apply overrides to a draft. The last one of a field wins. Errors are added to the draft."""
    for name, text in overrides:
        try:
            path = parse_field(name)
        except ValueError as error:
            draft.add_problem(Problem.at(SourceLocation.of_override(name), "", str(error)))
            continue
        location = SourceLocation.of_override(show_field(path), text)
        # The old value is replaced, so its location and its errors no longer apply.
        _forget_field(draft, path)
        try:
            node = _parse_text(text, path, location)
        except InvalidJobError as error:
            draft.add(path, error.problems[0].message, location)
            continue
        value: Any = node
        if isinstance(node, yaml.Node):
            value = NodeReader(draft, override=location.override).read(node, path)
        draft.locations[path] = location
        obstacle = _set_value(draft, path, value)
        if obstacle is not None:
            draft.add(path, f"cannot be set, because {obstacle}", location)


def _forget_field(draft: Draft, path: FieldPath) -> None:
    """Remove the sources and errors of a field that is overridden, and of those below it."""
    for field in list(draft.locations):
        if is_within(field, path):
            del draft.locations[field]
    replaced = {field for field in draft.broken if is_within(field, path)}
    draft.broken = draft.broken - replaced
    replaced_names = {show_field(field) for field in replaced}
    draft.problems = [problem for problem in draft.problems if problem.field not in replaced_names]


def _parse_text(text: str, path: FieldPath, location: SourceLocation) -> yaml.Node | str | None:
    # The value of a text field needs no quotes, even if it looks like a number.
    if schema.is_text(path):
        return text
    return compose(text, location.source)


def _set_value(draft: Draft, path: FieldPath, value: Any) -> str | None:
    """Set the value at a path in the draft, creating missing mappings and lists on the way.

    Return None on success, and otherwise the reason why the value cannot be set.
    """
    if draft.data is None:
        draft.data = {}
    container: Any = draft.data
    for depth, step in enumerate(path):
        # Make sure that the container has an entry for this step, which is None if it is new. A
        # list can only grow by one item at its end.
        container_name = show_field(path[:depth]) or "the job"
        if isinstance(container, list):
            if not isinstance(step, int) or step > len(container):
                return f"the length of {container_name} is {len(container)}"
            if step == len(container):
                container.append(None)
        elif isinstance(step, int):
            return f"{container_name} is not a list"
        elif isinstance(container, dict):
            container.setdefault(step, None)
        else:
            return f"{container_name} is not a mapping"

        # The last step gets the value. An earlier step that is still None gets the kind of
        # container that the next step needs.
        if depth == len(path) - 1:
            container[step] = value
        elif container[step] is None:
            container[step] = [] if isinstance(path[depth + 1], int) else {}
        container = container[step]
    return None
