"""The random jobs know every option of the job model."""

import ast
from itertools import combinations
from pathlib import Path

import pytest

from fedcore.spec import Spec
from tests.reference import jobs, model


def leaf_fields():
    """Return the JSON schema of each field of a job by its path."""
    schema = Spec.model_json_schema()

    def walk(node, path):
        node = next((one for one in node.get("anyOf", ()) if one.get("type") != "null"), node)
        node = schema["$defs"][node["$ref"].rpartition("/")[2]] if "$ref" in node else node
        if (
            ".".join(path) in jobs.NOT_DRAWN  # the reason covers all its fields
            or "title" not in node
            or "properties" not in node
            or node.get("additionalProperties") is not False
        ):
            return {".".join(path): node}
        return {
            leaf: found
            for name, child in node["properties"].items()
            for leaf, found in walk(child, (*path, name)).items()
        }

    return walk(schema, ())


def test_each_field_is_drawn_or_has_a_reason_not_to_be():
    """For a new field: describe its effect in model.py and add it to `OPTIONS`, or explain in
    `NOT_DRAWN` why it has none.
    """
    assert sorted([*jobs.OPTIONS, *jobs.NOT_DRAWN]) == sorted(leaf_fields())


def test_each_choice_of_a_field_is_drawn():
    choices = {
        path: set(node["enum"])
        for path, node in leaf_fields().items()
        if "enum" in node and path in jobs.OPTIONS
    }
    assert "aggregation.algorithm" in choices
    assert {path: set(jobs.OPTIONS[path]) for path in choices} == choices


def test_the_reference_imports_nothing_of_the_product():
    nodes = list(ast.walk(ast.parse(Path(model.__file__).read_text())))
    modules = [node.module for node in nodes if isinstance(node, ast.ImportFrom)]
    modules += [
        alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names
    ]
    assert not [name for name in modules if name.startswith(("fedcore", "tests"))]


@pytest.mark.long
def test_each_accepted_pair_of_options_occurs_in_the_long_run():
    drawn = [jobs.draw_options(seed) for seed in jobs.LONG_RUN]
    seen = {frozenset(pair) for options in drawn for pair in combinations(options.items(), 2)}
    missing = [pair for pair in jobs.PAIRS if frozenset(pair) not in seen]
    assert set().union(*seen) == set(jobs.SETTINGS)
    assert not [pair for pair in missing if jobs.complete(pair)]
    # A pair may need more than one other setting, so also try it in some of the drawn jobs.
    assert not [
        pair
        for pair in missing
        if any(jobs.is_accepted(options | dict(pair)) for options in drawn[:300])
    ]
