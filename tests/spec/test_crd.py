"""The CRD and its reference page against the models, and what the API server would refuse."""

import re
from pathlib import Path

import pytest
import yaml
from pydantic import BaseModel, ConfigDict, Field
from typer.testing import CliRunner

from docs.site import job_page
from fedcore.cli.main import app
from fedcore.spec import FederatedJob, Status
from fedcore.spec.crd import JOBS, PLURALS, SITES, definition, definition_yaml, structural

ROOT = Path(__file__).parents[2]
SCHEMA, SITE_SCHEMA = (
    definition(plural)["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    for plural in (JOBS, SITES)
)
OPEN = "x-kubernetes-preserve-unknown-fields"


def walk(schema, path="job"):
    yield path, schema
    for name, below in schema.get("properties", {}).items():
        yield from walk(below, f"{path}.{name}")
    for key in ("items", "additionalProperties"):
        if key in schema:
            yield from walk(schema[key], f"{path}[]")


FIELDS, SITE_FIELDS = (
    [
        (path, schema)
        for path, schema in walk(root, name)
        if not re.fullmatch(r"\w+\.(apiVersion|kind|metadata)", path)
    ]
    for root, name in ((SCHEMA, "job"), (SITE_SCHEMA, "site"))
)


@pytest.mark.parametrize("plural", PLURALS)
def test_a_committed_crd_is_what_the_models_say(plural):
    assert (ROOT / f"crds/{plural}.yaml").read_text() == definition_yaml(plural), "run `make crd`"


def test_the_committed_reference_is_what_the_models_say():
    assert (ROOT / "docs/reference/job.md").read_text() == job_page.page(), "run `make crd`"


def test_exclusive_bounds_reach_the_api_server_and_the_reference():
    fields = dict(FIELDS)
    assert (
        fields["job.spec.privacy.epsilon"].items()
        >= {"minimum": 0, "exclusiveMinimum": True}.items()
    )
    assert (
        fields["job.spec.workers.maxSamples"].items()
        >= {"maximum": 2**29, "exclusiveMaximum": True}.items()
    )
    assert "| `privacy.epsilon` | a number above 0 and at most 50.0 |" in job_page.page()


def test_no_rule_compares_optional_values():
    """Kubernetes 1.31 finds no bound for the cost of ``a.?x == b.?x``, and rejects the whole CRD.
    1.35 accepts it.
    """
    assert re.findall(r"\.\?[\w.?]+ [=!]= \S+", definition_yaml()) == []


@pytest.mark.long
def test_the_command_prints_all_or_one():
    assert CliRunner().invoke(app, ["crd"]).stdout == definition_yaml()
    assert CliRunner().invoke(app, ["crd", "federatedsites"]).stdout == definition_yaml(SITES)


def test_each_crd_fits_into_the_annotation_of_kubectl_apply():
    assert max(len(definition_yaml(plural)) for plural in PLURALS) < 200_000
    assert [*yaml.safe_load_all(definition_yaml())] == [*map(definition, PLURALS)]


@pytest.mark.parametrize(
    ("path", "schema"), [*FIELDS, *SITE_FIELDS], ids=[path for path, _ in [*FIELDS, *SITE_FIELDS]]
)
def test_a_field_is_structural_and_bounded(path, schema):
    if "type" not in schema:  # a word of fedcore.spec.literals, which the operator checks
        assert path in {"job.spec.task.script.args[]", "job.spec.workers.env[].value"}
        assert schema[OPEN]
        return
    assert schema["type"] in {"object", "array", "string", "integer", "number", "boolean"}
    assert not schema.keys() & {"$ref", "anyOf", "title", "const", "uniqueItems", "propertyNames"}
    match schema["type"]:
        case "string":
            assert (
                "maxLength" in schema
                or "enum" in schema
                or schema.get("format") in {"date", "date-time"}
            )
        case "array":
            assert "maxItems" in schema
            assert schema["x-kubernetes-list-type"] in {"atomic", "set", "map"}
        case "object":
            kinds = [key for key in ("properties", "additionalProperties", OPEN) if key in schema]
            assert len(kinds) == 1
            assert "maxProperties" in schema or kinds != ["additionalProperties"]
    assert not re.search(r"\(\?[=!<]", schema.get("pattern", "")), "RE2 has no look-around"
    assert schema.get("description") or path.endswith("[]")


def _missing(schema, value, path):
    """Give the places where a default lacks a key that has a default of its own: a CEL rule would
    not find it.
    """
    for name, below in schema.get("properties", {}).items():
        if name in value:
            if "properties" in below:
                yield from _missing(below, value[name], f"{path}.{name}")
        elif "default" in below or name in schema.get("required", []):
            yield f"{path}.{name}"


@pytest.mark.parametrize(
    ("path", "schema"),
    [(path, schema) for path, schema in FIELDS if "properties" in schema and "default" in schema],
)
def test_the_default_of_an_object_is_full(path, schema):
    assert list(_missing(schema, schema["default"], path)) == []
    assert None not in schema["default"].values()


def test_an_object_whose_fields_all_have_defaults_has_one():
    without = [
        path
        for path, schema in FIELDS
        if path.startswith("job.spec.")
        and "properties" in schema
        and not schema.get("required")
        and "default" not in schema
    ]
    # None makes sense empty.
    assert without == [
        "job.spec.task",
        "job.spec.strategy",
        "job.spec.study",
        "job.spec.study.codebook.variables[]",
        "job.spec.workers.data[].volume",
    ]


def test_the_status_has_only_a_default_generation_and_its_lists_are_atomic_but_conditions():
    status = [(path, schema) for path, schema in FIELDS if path.startswith("job.status")]
    assert {path: schema["default"] for path, schema in status if "default" in schema} == {
        "job.status": {"observedGeneration": 0}
    }
    assert {
        path: schema["x-kubernetes-list-type"]
        for path, schema in status
        if schema.get("x-kubernetes-list-type") != "atomic" and schema["type"] == "array"
    } == {"job.status.conditions": "map"}


def test_printer_columns_refer_to_existing_fields():
    fields = {path.removeprefix("job") for path, _ in FIELDS}
    for column in definition()["spec"]["versions"][0]["additionalPrinterColumns"]:
        path = re.sub(r"\[\?\(.*?\)\]", "[]", column["jsonPath"])
        assert path in fields or path == ".metadata.creationTimestamp"
    scale = definition()["spec"]["versions"][0]["subresources"]["scale"]
    assert set(scale.values()) <= fields


def test_volumes_are_those_of_the_models():
    volume = dict(FIELDS)["job.spec.workers.data[].volume"]
    assert set(volume["properties"]) == {"csi", "nfs", "ephemeral", "image", "configMap", "secret"}
    assert OPEN not in volume


def test_every_rule_of_a_model_is_in_the_crd():
    text = definition_yaml()
    for words in (
        "rounds can only be increased",
        "set claimName or volume, not both",
        "set stateClaimName or stateClaimTemplate, not both",
        "minWorkers must not be greater",
    ):
        assert words in text
    guarded = [
        rule
        for rule in SCHEMA["x-kubernetes-validations"]
        if "oldSelf.?status.startTime" in rule["rule"]
    ]
    assert len(guarded) == 41
    for rule in guarded:
        for path in re.findall(r"\bself\.([\w.]+)", rule["rule"].replace(".?", ".")):
            assert f"job.{path}" in dict(FIELDS)


def test_each_rule_of_the_whole_job_names_a_field():
    """Otherwise the API server's error starts with "<nil>"."""
    for rule in SCHEMA["x-kubernetes-validations"]:
        assert f"job{rule['fieldPath']}" in dict(walk(SCHEMA))
    for rule in SITE_SCHEMA["x-kubernetes-validations"]:
        assert f"job{rule['fieldPath']}" in dict(walk(SITE_SCHEMA))


def test_structural_translates_each_rule_of_the_generator():
    class Inner(BaseModel):
        """Inside."""

        size: int = Field(3, ge=1)
        note: str | None = Field(None, max_length=5)

    class Outer(BaseModel):
        """Outside."""

        model_config = ConfigDict(use_attribute_docstrings=True)

        inner: Inner = Inner()
        """How big."""
        labels: dict[str, str] = {}
        anything: dict = {}
        codes: frozenset[int] = frozenset()

    assert structural(Outer, defaults=True)["properties"] == {
        "inner": {
            "description": "How big.",
            "type": "object",
            "default": {"size": 3},
            "properties": {
                "size": {"type": "integer", "minimum": 1, "default": 3},
                "note": {"type": "string", "maxLength": 5},
            },
        },
        "labels": {"type": "object", "default": {}, "additionalProperties": {"type": "string"}},
        "anything": {"type": "object", "default": {}, OPEN: True},
        "codes": {
            "type": "array",
            "default": [],
            "items": {"type": "integer"},
            "x-kubernetes-list-type": "set",
        },
    }
    assert "default" not in str(structural(Outer, defaults=False))


def test_models_of_the_status_are_documented():
    assert FederatedJob.model_fields["status"].description
    assert {name for name, field in Status.model_fields.items() if not field.description} == set()
