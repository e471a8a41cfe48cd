"""The patterns agree with a parser."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedcore._util.json_size import (
    MAX_OBJECT_DEPTH,
    has_more_collections,
    has_more_values,
    split_objects,
)

TEXTS = st.text('"\\[]{},: \né')
VALUES = st.recursive(
    st.none() | st.integers() | TEXTS,
    lambda items: st.lists(items, max_size=3) | st.dictionaries(TEXTS, items, max_size=3),
    max_leaves=10,
)
INDENTS = st.sampled_from([None, 1])


def walk(value):
    yield value
    if isinstance(value, list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from walk(item)


@given(VALUES, INDENTS)
def test_the_counts_are_exact(value, indent):
    text = json.dumps(value, indent=indent)
    values = list(walk(value))
    collections = sum(isinstance(item, list | dict) for item in values)
    assert has_more_values(text, len(values) - 1)
    assert not has_more_values(text, len(values))
    assert has_more_collections(text, collections - 1)
    assert not has_more_collections(text, collections)


@given(st.lists(st.dictionaries(TEXTS, VALUES, max_size=3), max_size=3), INDENTS)
def test_a_list_is_split_into_its_objects(objects, indent):
    assert list(map(json.loads, split_objects(json.dumps(objects, indent=indent)))) == objects


@pytest.mark.parametrize("text", ["", "{}", "[1]", "[{}", "[{},]", "[{}]]", "[]x", '[{"a]}]'])
def test_anything_else_is_refused(text):
    with pytest.raises(ValueError, match="expected a list of objects"):
        list(split_objects(text))


def test_the_nesting_of_an_object_is_limited():
    def nested(levels):
        return '[{"a":' + "[" * (levels - 1) + "]" * (levels - 1) + "}]"

    assert len(list(split_objects(nested(MAX_OBJECT_DEPTH)))) == 1
    with pytest.raises(ValueError, match="at most 32 levels"):
        list(split_objects(nested(MAX_OBJECT_DEPTH + 1)))
