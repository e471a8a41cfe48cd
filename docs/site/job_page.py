"""Generate docs/reference/job.md from the models."""

import json
from collections.abc import Iterator

from fedcore.spec import FederatedJob, Spec, Status
from fedcore.spec.crd import resource_schema
from fedcore.spec.federated_site import FederatedSite, SiteSpec, SiteStatus
from fedcore.spec.field_schema import Schema, allowed

_REFERENCE_HEAD = """# FederatedJob, field by field

All fields of a job, also available as `kubectl explain fj.spec`. `kubectl apply` rejects unknown fields and values that are not allowed.
`make crd` generates this page from the models in `fedcore/spec`.

A job's `spec` and `status` are [stable](stability.md). FederatedSite and FederatedStudy are **experimental**, and may change in any release.

`--set PATH=VALUE` changes a field on the command line. A text field gets the value exactly as the shell passes it, so write `--set 'spec.study.title=Heart study'`:
as in Helm, further quotes would become part of the text. The value of any other field is read as YAML.
"""  # noqa: E501


def page() -> str:
    """Return docs/reference/job.md."""
    job = resource_schema(FederatedJob, Spec, Status)
    site = resource_schema(FederatedSite, SiteSpec, SiteStatus)
    rule_lines = [f"- {path or 'job'}: {message}" for path, message in _rule_messages(job, "")]
    parts = [
        _REFERENCE_HEAD,
        "## spec\n",
        _table(job["properties"]["spec"], with_default=True),
        "## Rules across fields\n",
        "\n".join(rule_lines),
        "\n## status\n",
        "Written by the operator. Unknown values are left out.\n",
        _table(job["properties"]["status"], with_default=False),
        "## FederatedSite\n",
        f"{site['description']} "
        "[Connect outside sites to a cluster](../guides/gateway.md) has an example.\n",
        _table({"properties": {"spec": site["properties"]["spec"]}}, with_default=True),
        _table({"properties": {"status": site["properties"]["status"]}}, with_default=False),
        "## FederatedStudy\n",
        "[Asks a study's sites for their approval](../guides/gateway.md#ask-for-approval-first). "
        "Its `spec` has the fields of a job's `spec.study`, and its name is `spec.terms.name`.\n",
    ]
    return "\n".join(parts)


def _table(schema: Schema, *, with_default: bool) -> str:
    """Return a Markdown table with a row for each field, at any depth."""
    if with_default:
        head = ["field", "allowed", "default", "meaning"]
    else:
        head = ["field", "type", "meaning"]
    lines = [_row(head), _row(["---"] * len(head))]
    for path, field, is_required in _all_fields(schema, ""):
        cells = [f"`{path}`", _describe_type(field)]
        if with_default:
            default = "required" if is_required else _describe_default(field)
            cells.append(default)
        markdown = field.get("description", "").replace("``", "`")
        cells.append(" ".join(markdown.split()))
        lines.append(_row(cells))
    return "\n".join(lines) + "\n"


def _row(cells: list[str]) -> str:
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def _all_fields(schema: Schema, prefix: str) -> Iterator[tuple[str, Schema, bool]]:
    """Yield the path and the schema of each field, and whether it is required; depth first."""
    for name, field in schema.get("properties", {}).items():
        is_required = name in schema.get("required", [])
        if _is_list_of_models(field):
            yield f"{prefix}{name}[]", field, is_required
            yield from _all_fields(field["items"], f"{prefix}{name}[].")
        else:
            yield f"{prefix}{name}", field, is_required
            yield from _all_fields(field, f"{prefix}{name}.")


def _is_list_of_models(field: Schema) -> bool:
    return field.get("type") == "array" and "properties" in field["items"]


def _describe_type(field: Schema) -> str:
    if field.get("x-kubernetes-preserve-unknown-fields"):
        return "a Kubernetes object"
    if "properties" in field:
        return "a mapping"
    if _is_list_of_models(field):
        return f"a list of at most {field['maxItems']}"
    if "format" in field:
        return {"date-time": "a time", "date": "a date"}[field["format"]]
    return allowed(field)


def _describe_default(field: Schema) -> str:
    default = field.get("default")
    # The fields of a model have rows of their own.
    if default is None or "properties" in field:
        return "-"
    return f"`{json.dumps(default)}`"


def _rule_messages(schema: Schema, path: str) -> Iterator[tuple[str, str]]:
    """Yield the path and the message of each CEL rule, at any depth. The root's path is empty."""
    for cel_rule in schema.get("x-kubernetes-validations", []):
        yield path, cel_rule["message"]
    for name, field in schema.get("properties", {}).items():
        field_path = f"{path}.{name}" if path else name
        yield from _rule_messages(field, field_path)
        if field.get("type") == "array":
            yield from _rule_messages(field["items"], f"{field_path}[]")


if __name__ == "__main__":
    print(page(), end="")
