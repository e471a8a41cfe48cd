"""A task's declaration decides what its parameters mean."""

from dataclasses import dataclass, make_dataclass
from pathlib import Path
from typing import Annotated, Literal

import pytest
from pydantic import Field

from fedcore.tasks import InvalidParameterError, parse_parameters


def parse(annotation, text):
    return parse_parameters(make_dataclass("One", [("value", annotation)]), {"value": text}).value


@pytest.mark.parametrize(
    ("annotation", "text", "expected"),
    [
        (float, "1", 1.0),
        (float, "1e-3", 0.001),
        (float, ".5", 0.5),
        (int, "123456789012345678901234567890", 123456789012345678901234567890),
        (bool, "true", True),
        (bool, "False", False),
        (str, "1.10", "1.10"),
        (str, "true", "true"),
        (str, '"quoted"', '"quoted"'),
        (str, "[1]", "[1]"),
        (Path, "a/b", Path("a/b")),
        (Literal[1, 2], "2", 2),
        (float | str, "1", 1.0),
        (float | str, "sqrt", "sqrt"),
        (int | None, "3", 3),
        (list[float], "[1, 0.5]", [1.0, 0.5]),
        (list[str], '[1, "a", true]', ["1", "a", "true"]),
        (list[str], "[a, b]", ["a", "b"]),
        (tuple[int, float], "[1, 1]", (1, 1.0)),
        (list[list[int]], "[[1], []]", [[1], []]),
    ],
)
def test_a_value_gets_the_declared_type(annotation, text, expected):
    assert repr(parse(annotation, text)) == repr(expected)


@pytest.mark.parametrize(
    ("annotation", "text", "allowed"),
    [
        (int, "0.5", "a whole number"),
        (int, "true", "a whole number"),
        (float, "NaN", "a number"),
        (float, "inf", "a number"),
        (Annotated[float, Field(gt=0)], "0", "a number above 0"),
        (bool, "maybe", "true or false"),
        (Literal["sgd", "adam"], "adamw", "sgd, adam"),
        (list[int], "3", "a list: a whole number"),
        (list[int], "[1, x", "a list: a whole number"),
    ],
)
def test_a_value_that_does_not_fit_is_refused_with_what_would(annotation, text, allowed):
    with pytest.raises(InvalidParameterError) as refusal:
        parse(annotation, text)
    assert (refusal.value.name, refusal.value.allowed) == ("value", allowed)


@pytest.mark.parametrize("annotation", [int | float, float | int | None, list[int | float]])
def test_a_type_whose_meaning_would_depend_on_the_spelling_is_refused(annotation):
    with pytest.raises(TypeError, match="both int and float"):
        parse(annotation, "1")


@dataclass
class Settings:
    classes: int
    batch_size: int = 32


def test_a_name_may_be_in_camel_case_but_is_set_only_once():
    assert parse_parameters(Settings, {"classes": "2"}) == Settings(2, 32)
    for name in ("batch_size", "batchSize"):
        assert parse_parameters(Settings, {"classes": "2", name: "8"}) == Settings(2, 8)
    with pytest.raises(InvalidParameterError, match="also sets batch_size"):
        parse_parameters(Settings, {"classes": "2", "batch_size": "8", "batchSize": "9"})


def test_missing_and_unknown_parameters_are_named():
    with pytest.raises(InvalidParameterError, match="classes: missing; allowed: a whole number"):
        parse_parameters(Settings, {})
    with pytest.raises(InvalidParameterError, match='did you mean "batchSize"'):
        parse_parameters(Settings, {"classes": "2", "batchsize": "8"})
