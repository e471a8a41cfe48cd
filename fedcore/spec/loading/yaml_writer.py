"""Write jobs as YAML that FedCore and kubectl read alike."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

from fedcore.spec import API_VERSION, KIND, FederatedJob
from fedcore.spec.loading.yaml_reader import plain_type

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from fedcore.spec.field_schema import FieldPath
    from fedcore.spec.loading.draft import Draft


_UNQUOTED = re.compile(r"[A-Za-z/_][A-Za-z0-9_./@-]*(:[A-Za-z0-9_./@-]+)*")
"""Strings that need no quotes in any version of YAML."""
_UNSAFE = re.compile("[\\x7f-\\xa0\\u2028\\u2029\\ufeff\\ufffe\\uffff]")
"""Characters that YAML requires to be escaped and JSON does not."""


def dump_job(job: FederatedJob) -> str:
    """Return the job as YAML, with all defaults. Reading it gives an equal job.

    ``spec.security.tls`` is left out unless the job sets it, because its default applies only to
    clusters (`local_tls`).
    """
    head: dict[str, Any] = {"apiVersion": API_VERSION, "kind": KIND}
    data = head | job.model_dump(
        mode="json",
        by_alias=True,
        exclude_none=True,
        exclude={"status"},
    )
    # Remove the default of `tls` again. If the job sets nothing in `security`, remove that whole
    # section.
    if "security" not in job.spec.model_fields_set:
        del data["spec"]["security"]
    elif "tls" not in job.spec.security.model_fields_set:
        del data["spec"]["security"]["tls"]
    return dump_yaml(data)


def dump_yaml(data: dict[str, Any]) -> str:
    """Return JSON data as YAML that both FedCore and kubectl read as the same data."""
    return "\n".join(_lines(data, (), comment=lambda _: "")) + "\n"


def resolved_yaml(draft: Draft, job: FederatedJob) -> str:
    """Return a job as YAML with all defaults, and a comment with the source of each value."""

    def source_comment(field: FieldPath) -> str:
        location = draft.locations.get(field)
        if location is None:
            return "  # default"
        if location.override is not None:
            return "  # --set"
        return f"  # {location}"

    data = job.model_dump(mode="json", by_alias=True, exclude={"status"})
    data = _without_unset(data, (), draft)
    return "\n".join(_lines(data, (), source_comment)) + "\n"


def _without_unset(value: Any, path: FieldPath, draft: Draft) -> Any:
    """Remove fields that are not set, but keep the nulls that the draft contains."""
    if not isinstance(value, dict):
        return value
    result = {}
    for name, item in value.items():
        field = (*path, name)
        if item is not None or field in draft.locations:
            result[name] = _without_unset(item, field, draft)
    return result


def _lines(value: Any, path: FieldPath, comment: Callable[[FieldPath], str]) -> Iterator[str]:
    """Yield the lines of a mapping or list, with a comment after each leaf."""
    is_list = isinstance(value, list)
    entries = enumerate(value) if is_list else value.items()
    for key, item in entries:
        field = (*path, key)
        head = "-" if is_list else f"{_format_scalar(key)}:"
        if not _is_nested(item):
            yield f"{head} {_format_leaf(item)}{comment(field)}"
            continue
        item_lines = _lines(item, field, comment)
        if is_list:
            yield f"- {next(item_lines)}"  # an item starts on the line of its dash
        else:
            yield head
        for line in item_lines:
            yield f"  {line}"


def _is_nested(value: Any) -> bool:
    """Return whether a value needs lines of its own. Empty mappings and flat lists do not."""
    if isinstance(value, list):
        return any(isinstance(item, dict | list) for item in value)
    return isinstance(value, dict) and bool(value)


def _format_leaf(value: Any) -> str:
    if isinstance(value, list):
        return f"[{', '.join(map(_format_scalar, value))}]"
    return _format_scalar(value)


def _format_scalar(value: Any) -> str:
    if isinstance(value, str):
        return _format_string(value)
    if isinstance(value, float):
        # In YAML 1.1, 1e-05 is text and 1.0e-05 a number.
        text = repr(value)
        return text if "." in text else text.replace("e", ".0e")
    return json.dumps(value)


def _format_string(text: str) -> str:
    # For kubectl, y and n are booleans too.
    reads_as_text = plain_type(text) == "str" and text.casefold() not in {"y", "n"}
    if _UNQUOTED.fullmatch(text) and reads_as_text:
        return text
    quoted = json.dumps(text, ensure_ascii=False)
    return _UNSAFE.sub(lambda match: f"\\u{ord(match[0]):04x}", quoted)
