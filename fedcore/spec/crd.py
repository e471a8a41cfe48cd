"""Generate the CustomResourceDefinitions from the models."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, NamedTuple

import yaml

from fedcore.spec import API_VERSION, KIND, FederatedJob, Spec, Status
from fedcore.spec.federated_site import SITE_KIND, FederatedSite, SiteSpec, SiteStatus
from fedcore.spec.federated_study import STUDY_KIND, FederatedStudy
from fedcore.spec.field_schema import Schema, without_null
from fedcore.spec.literals import KIND_KEYWORD
from fedcore.spec.sections.study import StudySpec

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from pydantic import BaseModel


_COPIED_KEYWORDS = (
    "description",
    "type",
    "format",
    "enum",
    "pattern",
    "minimum",
    "maximum",
    "minLength",
    "maxLength",
    "minItems",
    "maxItems",
    "minProperties",
    "maxProperties",
    "default",
)
"""Keywords that are copied from JSON schema, in the order of the output. Others are translated or
left out."""
_ANY_VALUE_KEYWORD = "x-kubernetes-preserve-unknown-fields"
_RULES_KEYWORD = "x-kubernetes-validations"
_LIST_KEYS_KEYWORD = "x-kubernetes-list-map-keys"


def structural(model: type[BaseModel], *, defaults: bool) -> Schema:
    """Return the structural schema of a pydantic model.

    With ``defaults``, the API server fills in fields that are not set. A status has none, because a
    missing field means unknown there.
    """
    schema = model.model_json_schema(by_alias=True, mode="validation")
    return _Translator(schema.get("$defs", {}), defaults=defaults).translate(schema)


class _Translator:
    """Translates pydantic's JSON schema into the subset of OpenAPI 3.0 that a CRD may use."""

    def __init__(self, definitions: Mapping[str, Schema], *, defaults: bool) -> None:
        self._definitions = definitions
        self._with_defaults = defaults

    def translate(self, schema: Schema) -> Schema:
        """Return the structural schema of a field, and of all fields below it."""
        # `source` has the field's own keywords, and those of the definition to which it refers.
        source = self._resolve(schema)
        result = {key: source[key] for key in _COPIED_KEYWORDS if key in source}
        # A CRD cannot list several types, so the operator checks such a value.
        if KIND_KEYWORD in source:
            description = {key: result[key] for key in result.keys() & {"description"}}
            return description | {_ANY_VALUE_KEYWORD: True}

        # An exclusive bound is a number in JSON schema, but a flag in OpenAPI 3.0.
        for bound, exclusive in ("minimum", "exclusiveMinimum"), ("maximum", "exclusiveMaximum"):
            if exclusive in source:
                result[bound] = source[exclusive]
                result[exclusive] = True
        # OpenAPI 3.0 has no const.
        if "const" in source:
            result["type"] = "string"
            result["enum"] = [source["const"]]
        # If defaults are requested, keep one that the field itself declares. A default of None is
        # dropped, so that the API server leaves the field unset.
        if self._with_defaults and schema.get("default") is not None:
            result["default"] = _without_nulls(result["default"])
        else:
            result.pop("default", None)

        # Translate the nested schemas: the fields of a model, the values of a mapping, or the items
        # of a list.
        if "properties" in source:
            self._add_properties(source, result)
        elif source.get("type") == "object":
            self._add_values(source, result)
        if source.get("type") == "array":
            result["items"] = self.translate(source["items"])
            result["x-kubernetes-list-type"] = _list_type(source)
        extensions = (_LIST_KEYS_KEYWORD, _RULES_KEYWORD)
        return result | {key: source[key] for key in extensions if key in source}

    def _add_properties(self, source: Schema, result: Schema) -> None:
        """Add the fields of a model."""
        properties = {name: self.translate(field) for name, field in source["properties"].items()}
        result["properties"] = properties
        if source.get("required"):
            result["required"] = source["required"]
        # The default of the whole model must not fill in a field whose default depends on others.
        if "default" in result:
            default = result["default"]
            result["default"] = {
                name: default[name] for name in default if "default" in properties[name]
            }

    def _add_values(self, source: Schema, result: Schema) -> None:
        """Add the type of the values of a mapping with arbitrary keys."""
        values = source.get("additionalProperties", True)
        # Anything, as in a pod template. Rules could not name a mapping of untyped values.
        if isinstance(values, bool) or KIND_KEYWORD in values:
            result[_ANY_VALUE_KEYWORD] = True
        else:
            result["additionalProperties"] = self.translate(values)

    def _resolve(self, schema: Schema) -> Schema:
        """Resolve references, and drop null from unions.

        Keywords next to a reference take precedence, for example a field's own description.
        """
        schema = dict(schema)
        while "$ref" in schema or "anyOf" in schema:
            if "$ref" in schema:
                target = self._definitions[schema.pop("$ref").removeprefix("#/$defs/")]
            else:
                target = without_null(schema.pop("anyOf"))
            schema = target | schema
        if "description" in schema:
            # `kubectl explain` wraps the text itself, but would keep a docstring's line breaks.
            paragraphs = schema["description"].split("\n\n")
            schema["description"] = "\n\n".join(" ".join(text.split()) for text in paragraphs)
        return schema


def _list_type(array: Schema) -> str:
    if _LIST_KEYS_KEYWORD in array:
        return "map"
    if array.get("uniqueItems"):
        return "set"
    return "atomic"  # the default, which keeps managedFields small


def _without_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _without_nulls(item) for name, item in value.items() if item is not None}
    return value


class _PrinterColumn(NamedTuple):
    """A column of ``kubectl get``. It shows one field, so the operator writes texts like 3/10."""

    name: str
    type: str
    path: str
    wide_only: bool = False

    def to_manifest(self) -> dict[str, Any]:
        manifest: dict[str, Any] = {"name": self.name, "type": self.type, "jsonPath": self.path}
        if self.wide_only:
            manifest["priority"] = 1
        return manifest


_GROUP, _VERSION = API_VERSION.split("/")
_HEAD = "# Generated by `fedcore crd` from fedcore/spec. Change the models, then run `make crd`.\n"
_AGE = _PrinterColumn("Age", "date", ".metadata.creationTimestamp")
_JOB_COLUMNS = (
    _PrinterColumn("Phase", "string", ".status.phase"),
    _PrinterColumn("Round", "string", ".status.progress.display"),
    _PrinterColumn("Ready", "string", ".status.workers.display"),
    _PrinterColumn("Quorum", "string", '.status.conditions[?(@.type=="QuorumMet")].status'),
    _PrinterColumn("Metric", "string", ".status.progress.metricDisplay"),
    _PrinterColumn("Best-Round", "integer", ".status.progress.best.round"),
    _PrinterColumn("Replaced-Pods", "integer", ".status.replacedPods"),
    _PrinterColumn("Reason", "string", ".status.reason"),
    _AGE,
    _PrinterColumn("Required", "integer", ".status.quorum.required", wide_only=True),
    _PrinterColumn("Late", "integer", ".status.progress.late", wide_only=True),
    _PrinterColumn("Coordinator", "string", ".status.coordinator.podName", wide_only=True),
    _PrinterColumn("Version", "string", ".status.summary.coordinatorVersion", wide_only=True),
)
_SITE_COLUMNS = (
    _PrinterColumn("Suspended", "boolean", ".spec.suspended"),
    _PrinterColumn("Not After", "string", ".spec.notAfter"),
    _PrinterColumn("Last Seen", "date", ".status.lastSeen"),
    _PrinterColumn("Version", "string", ".status.version"),
    _AGE,
)
_STUDY_COLUMNS = (
    _PrinterColumn("Jobs", "integer", ".spec.terms.jobs"),
    _PrinterColumn("Until", "string", ".spec.terms.until"),
    _AGE,
)
_SCALE = {
    "specReplicasPath": ".spec.workers.replicas",
    "statusReplicasPath": ".status.workers.active",
    "labelSelectorPath": ".status.workers.selector",
}
JOBS = "federatedjobs"
SITES = "federatedsites"
STUDIES = "federatedstudies"
PLURALS = (JOBS, SITES, STUDIES)


def definition(plural: str = JOBS) -> dict[str, Any]:
    """Return the CRD of one of `PLURALS` as a manifest."""
    if plural == JOBS:
        schema = resource_schema(FederatedJob, Spec, Status)
        # Helm and Flux consider an object without observedGeneration ready, and would not wait for
        # the operator's verdict.
        schema["properties"]["status"]["default"] = {"observedGeneration": 0}
        subresources = {"status": {}, "scale": _SCALE}
        manifest = _definition(KIND, plural, "fj", _JOB_COLUMNS, subresources, schema)
        manifest["spec"]["names"]["categories"] = ["all"]  # for `kubectl get all`
        return manifest
    if plural == STUDIES:
        schema = resource_schema(FederatedStudy, StudySpec, None)
        return _definition(STUDY_KIND, plural, "fstudy", _STUDY_COLUMNS, {}, schema)
    schema = resource_schema(FederatedSite, SiteSpec, SiteStatus)
    return _definition(SITE_KIND, plural, "fs", _SITE_COLUMNS, {"status": {}}, schema)


def _definition(
    kind: str,
    plural: str,
    short_name: str,
    columns: Iterable[_PrinterColumn],
    subresources: dict[str, Any],
    schema: Schema,
) -> dict[str, Any]:
    """Return the manifest of a CustomResourceDefinition with one version, which has this schema."""
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{_GROUP}"},
        "spec": {
            "group": _GROUP,
            "names": {
                "kind": kind,
                "listKind": f"{kind}List",
                "plural": plural,
                "singular": kind.lower(),
                "shortNames": [short_name],
            },
            "scope": "Namespaced",
            "versions": [
                {
                    "name": _VERSION,
                    "served": True,
                    "storage": True,
                    "additionalPrinterColumns": [column.to_manifest() for column in columns],
                    "subresources": subresources,
                    "schema": {"openAPIV3Schema": schema},
                }
            ],
        },
    }


def definition_yaml(*plurals: str) -> str:
    """Return CRDs as YAML; all of them if none is named."""
    documents = []
    for plural in plurals or PLURALS:
        manifest = definition(plural)
        documents.append(
            yaml.dump(
                manifest, Dumper=_CrdDumper, sort_keys=False, allow_unicode=True, width=math.inf
            )
        )
    return _HEAD + "---\n".join(documents)


class _CrdDumper(yaml.SafeDumper):
    """Writes no anchors and aliases, and a list of strings on one line."""

    def ignore_aliases(self, data: Any) -> bool:  # noqa: ARG002 - yaml's signature
        return True


def _represent_list(dumper: _CrdDumper, items: list[Any]) -> yaml.Node:
    on_one_line = all(isinstance(item, str) for item in items)
    return dumper.represent_sequence("tag:yaml.org,2002:seq", items, flow_style=on_one_line)


_CrdDumper.add_representer(list, _represent_list)


def resource_schema(
    resource: type[BaseModel], spec: type[BaseModel], status: type[BaseModel] | None
) -> Schema:
    """Return the OpenAPI schema of a whole resource, from the models of it and of its parts."""
    root = structural(resource, defaults=True)
    parts = {"spec": structural(spec, defaults=True)}
    if status is not None:
        parts["status"] = structural(status, defaults=False)
    return {
        "description": root["description"],
        "type": "object",
        "required": ["spec"],
        "properties": {
            # The API server requires exactly these schemas for apiVersion, kind and metadata.
            "apiVersion": {"type": "string"},
            "kind": {"type": "string"},
            "metadata": {"type": "object"},
            **parts,
        },
        "x-kubernetes-validations": root["x-kubernetes-validations"],
    }
