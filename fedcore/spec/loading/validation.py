"""Validate a draft, and report each mistake in it once."""

from __future__ import annotations

import json
from itertools import islice
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from fedcore.spec import API_VERSION, KIND, FederatedJob
from fedcore.spec import field_schema as schema
from fedcore.spec.loading.draft import Draft, is_within
from fedcore.spec.loading.error_messages import explain, explain_entries, show_value, suggest
from fedcore.spec.loading.errors import MAX_PROBLEMS, InvalidJobError, Problem, invalid_file
from fedcore.spec.pod_checks import POD_SPEC_FIELDS

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails

    from fedcore.spec.field_schema import FieldPath

_MAX_LISTED_ERRORS = 20_000
"""pydantic can only list all of its errors, and each takes about 1 KB."""
_SERVER_METADATA = (
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "finalizers",
    "generateName",
    "managedFields",
    "ownerReferences",
    "resourceVersion",
    "selfLink",
)
"""Additional ``metadata`` fields that `kubectl get -o yaml` writes."""


_CONTAINER_FIELDS = frozenset({"env", "envFrom", "imagePullPolicy", "resources", "volumeMounts"})


def parse_job(data: dict[str, Any], source: str) -> FederatedJob:
    """Validate a job that is already parsed. ``source`` replaces the file name in errors.

    Raises
    ------
    InvalidJobError
        The job is invalid.
    """
    return check_draft(Draft(source, data))


def check_draft(draft: Draft) -> FederatedJob:
    """Validate a draft and return the job.

    Raises
    ------
    InvalidJobError
        The job is invalid.
    """
    _check_is_job(draft)
    data = _drop_unknown_fields(draft, draft.data, ())
    job = None
    try:
        # Strict, because the API server does not accept "5" for 5 either.
        job = FederatedJob.model_validate_json(json.dumps(data, allow_nan=False), strict=True)
    except ValidationError as error:
        _add_validation_errors(draft, error)
    except (TypeError, ValueError, RecursionError) as error:
        draft.add((), f"cannot be represented as JSON: {error}")
    if job is None or draft.problems:
        raise InvalidJobError(draft.problems)
    return job


def _add_validation_errors(draft: Draft, error: ValidationError) -> None:
    if error.error_count() > _MAX_LISTED_ERRORS:
        draft.add((), f"more than {MAX_PROBLEMS} errors: {error.error_count()} values are invalid")
        return
    for details in error.errors(include_url=False, include_input=True):
        _add_validation_error(draft, details)


def _add_validation_error(draft: Draft, error: ErrorDetails) -> None:
    """Add one of pydantic's errors to a draft, unless it may follow from an earlier error."""
    # A rule across fields may have seen the default of a field that is misspelled.
    model_has_error = any(is_within(broken, error["loc"]) for broken in draft.broken)
    if error["type"] == "broken_rule" and model_has_error:
        return
    for path, message in explain(error, draft):
        if not any(is_within(path, broken) for broken in draft.broken):
            draft.add(path, message)


def _check_is_job(draft: Draft) -> None:
    """Report a file that is not a FederatedJob as a single error, not as one for each field."""
    data = draft.data
    hint = f'a job file starts with "apiVersion: {API_VERSION}" and "kind: {KIND}"'
    if data is None or data == {}:
        raise invalid_file(draft.source, f"empty; {hint}")
    if not isinstance(data, dict):
        shown = "a list" if isinstance(data, list) else show_value(data)
        raise invalid_file(draft.source, f"{shown} is not a job; {hint}", draft.location(()).line)

    # Find the field to report. If both are wrong, only the kind is reported.
    is_other_kind = data.get("kind") != KIND
    is_other_version = data.get("apiVersion") != API_VERSION
    if is_other_kind:
        name = "kind"
        allowed = KIND
    elif is_other_version:
        name = "apiVersion"
        allowed = API_VERSION
    else:
        return

    location = draft.location((name,))
    shown = show_value(data.get(name), location.text)
    if is_other_kind and is_other_version:  # probably another kind of file altogether
        problem = "missing" if data.get(name) is None else f"{shown} is not a {KIND}"
        message = f"{problem}; {hint}"
    else:
        problem = f"{shown} is not supported" if name in data else "missing"
        message = f"{problem}; allowed: {allowed}"
    raise InvalidJobError([Problem.at(location, name, message)])


def _drop_unknown_fields(draft: Draft, value: Any, path: FieldPath) -> Any:
    """Return a value without unknown fields at any depth, and add an error for each of them."""
    expected = schema.at(path)
    value = _drop_excess_entries(draft, value, path, expected)
    if isinstance(value, list) and "items" in expected:
        return [
            _drop_unknown_fields(draft, item, (*path, position))
            for position, item in enumerate(value)
        ]
    field_names = list(schema.fields(expected))
    # Mappings that are not models, such as pod templates, may contain anything.
    if not isinstance(value, dict) or not field_names:
        return value

    # Accept the fields that the API server adds, as in the output of `kubectl get -o yaml`.
    if path == ("metadata",):
        field_names += _SERVER_METADATA
    result = {}
    for name, item in value.items():
        if name in field_names:
            result[name] = _drop_unknown_fields(draft, item, (*path, name))
        else:
            _refuse_field(draft, path, str(name), value, field_names)
    return result


def _drop_excess_entries(draft: Draft, value: Any, path: FieldPath, expected: schema.Schema) -> Any:
    """Cut a list or a mapping that is too long, and add an error for it.

    pydantic would record the errors of all entries before it looks at their number.
    """
    if not isinstance(value, list | dict):
        return value
    max_entries = expected.get("maxItems" if isinstance(value, list) else "maxProperties")
    if max_entries is None or len(value) <= max_entries:
        return value
    draft.add(path, explain_entries(len(value), expected))
    if isinstance(value, list):
        return value[:max_entries]
    return dict(islice(value.items(), max_entries))


def _find_pod_field(parent: FieldPath, name: str) -> str | None:
    """Return where a field of a Kubernetes pod belongs, if a job has one beside its template."""
    if parent not in {("spec", "workers"), ("spec", "coordinator")}:
        return None
    section = parent[-1]
    role = "worker" if section == "workers" else "coordinator"
    template = f"spec.{section}.template.spec"
    if role == "worker" and name in {"gpu", "gpus", "cpu", "memory"}:
        return "set spec.workers.resources, for example to {limits: {nvidia.com/gpu: 1}}"
    if role == "worker" and name in {"volumes", "volumeMounts"}:
        return f"mount data with spec.workers.data, and other volumes in {template}"
    if name in POD_SPEC_FIELDS:
        return f"move it to {template}.{name}"
    if name in _CONTAINER_FIELDS:
        return f"move it to the container named {role} in {template}.containers"
    return None


def _find_elsewhere(name: str) -> str | None:
    """Return the path of the only field of this name. A study's terms repeat some names."""
    paths = [path for path in schema.paths_of(name) if not path.startswith("status.")]
    own_paths = [path for path in paths if not path.startswith("spec.study.")] or paths
    return own_paths[0] if len(own_paths) == 1 else None


def _find_parameter(draft: Draft, name: str) -> str | None:
    """Return the path of the task's parameter with this name, if the job has one."""
    match draft.data:
        case {"spec": {"task": {"parameters": dict(parameters)}}} if name in parameters:
            return schema.show_field(("spec", "task", "parameters", name))
    return None


def _refuse_field(
    draft: Draft, parent: FieldPath, name: str, siblings: dict[Any, Any], field_names: list[str]
) -> None:
    """Add the error for an unknown field, with a guess at what was meant."""
    place = _find_pod_field(parent, name)
    if place is not None:
        draft.add((*parent, name), f"unknown field; {place}")
        return
    # Only the operator writes the status.
    allowed = [field_name for field_name in field_names if field_name != "status"]
    # A field that is spelled right may be indented wrongly, or be meant for the task.
    suggestion = _find_elsewhere(name) or _find_parameter(draft, name)
    similar = schema.closest_word(name, allowed)
    if suggestion is None and similar is not None:
        suggestion = similar
        if similar not in siblings:
            draft.broken.add((*parent, similar))  # do not also report that field as missing
    draft.add((*parent, name), suggest("unknown field", suggestion, ", ".join(allowed)))
