"""Helpers for the rules across fields.

Each rule is written twice in its model: as a validator, which names the field to change
(`broken_rule`), and in CEL (`rule`), so that the API server refuses the job at ``kubectl apply``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pydantic_core import PydanticCustomError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from pydantic.config import JsonDict


DEPENDENT_DEFAULT: JsonDict = {"default": None}
"""For a field whose default depends on others: the API server must not fill it in."""


def broken_rule(path: str, message: str) -> PydanticCustomError:
    """Return the error for a validator. ``path`` is the field to change, relative to the model."""
    return broken_rules([(path, message)])


def broken_rules(problems: Sequence[tuple[str, str]]) -> PydanticCustomError:
    """Return one error for several problems, each a path and a message as in `broken_rule`."""
    text = "; ".join(message for _, message in problems)
    return PydanticCustomError("broken_rule", "{text}", {"text": text, "problems": tuple(problems)})


def rule(expression: str, message: str) -> dict[str, str]:
    """Return a CEL rule in the CRD's format."""
    return {"rule": expression, "message": message}


def root_rule(path: str, expression: str, message: str) -> dict[str, str]:
    """Return a CEL rule for a whole resource.

    The API server's error starts with ``path``. Without one, it would start with "<nil>".
    """
    return {**rule(expression, message), "fieldPath": f".{path}"}


def rules(*all_rules: dict[str, str]) -> dict[str, Any]:
    """Return the ``json_schema_extra`` that adds CEL rules to a model or field."""
    return {"x-kubernetes-validations": [*all_rules]}
