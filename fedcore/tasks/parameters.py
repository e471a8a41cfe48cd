"""Turn ``spec.task.parameters`` into typed values.

A parameter travels as text, so that it is the same everywhere. Its spelling cannot tell its type,
because Kubernetes stores ``1.0`` as ``1``. The task's own declaration decides.
"""

from __future__ import annotations

import difflib
from contextlib import suppress
from dataclasses import MISSING, fields
from typing import TYPE_CHECKING, Any, TypeVar, get_args, get_type_hints

from pydantic import ConfigDict, TypeAdapter, ValidationError
from pydantic.alias_generators import to_camel

from fedcore.tasks.errors import InvalidParameterError, UnknownParameterError

if TYPE_CHECKING:
    from collections.abc import Mapping
    from dataclasses import Field

Settings = TypeVar("Settings")
_ADDED_BY_STUDIES = "codebook"
"""The jobs of a study get this parameter, whether or not their task uses it."""


def parse_parameters(declaration: type[Settings], parameters: Mapping[str, str]) -> Settings:
    """Return the job's parameters as an instance of a dataclass.

    Parameters
    ----------
    declaration : type
        A dataclass with a field for each parameter. Typical types are ``int``, ``float``,
        ``bool``, ``str``, ``Literal``, and lists or tuples of them. For bounds, use
        ``Annotated[float, pydantic.Field(gt=0)]``. A field without a default is required. The job
        may call a field ``batch_size`` either that or ``batchSize``.
    parameters : mapping of str to str
        Usually ``context.parameters``.

    Returns
    -------
    object
        An instance of ``declaration``. Each value has its declared type, however the job spells it.

    Raises
    ------
    InvalidParameterError
        A parameter is unknown or missing, or its value does not fit its type.
    TypeError
        A field allows both ``int`` and ``float``, which a job cannot tell apart.

    Examples
    --------
    >>> from dataclasses import dataclass
    >>> from fedcore.tasks import parse_parameters
    >>> @dataclass
    ... class Settings:
    ...     lr: float = 0.01
    ...     layers: tuple[int, ...] = (64,)
    ...     augment: bool = False
    >>> parse_parameters(Settings, {"lr": "1", "layers": "[64, 32]"})
    Settings(lr=1.0, layers=(64, 32), augment=False)
    >>> parse_parameters(Settings, {"augmnet": "true"})
    Traceback (most recent call last):
    ...
    fedcore.tasks.errors.UnknownParameterError: spec.task.parameters.augmnet: unknown parameter
    (did you mean "augment"?); allowed: lr, layers, augment
    """
    declared = [field for field in fields(declaration) if field.init]  # type: ignore[arg-type]
    types = get_type_hints(declaration, include_extras=True)
    _refuse_unknown(parameters, [field.name for field in declared])

    values = {}
    for field in declared:
        _refuse_ambiguous(field.name, types[field.name])
        name = _find_name(field, parameters)
        if name is not None:
            values[field.name] = _convert(name, parameters[name], types[field.name])
        elif field.default is MISSING and field.default_factory is MISSING:
            allowed = _describe(_make_adapter(types[field.name]))
            raise InvalidParameterError(to_camel(field.name), "", allowed, "missing")
    return declaration(**values)


def _refuse_unknown(parameters: Mapping[str, str], field_names: list[str]) -> None:
    names = [to_camel(name) for name in field_names]
    for name, text in parameters.items():
        if name in {*names, *field_names, _ADDED_BY_STUDIES}:
            continue
        problem = "unknown parameter"
        similar = difflib.get_close_matches(name, names, n=1)
        if similar:
            problem += f' (did you mean "{similar[0]}"?)'
        allowed = ", ".join(names) or "none, since this task has no parameters"
        raise UnknownParameterError(name, text, allowed, problem)


def _refuse_ambiguous(name: str, annotation: Any) -> None:
    """Refuse ``int | float``, also within another type."""
    parts = get_args(annotation)
    is_tuple = getattr(annotation, "__origin__", None) is tuple  # each position has its own type
    if int in parts and float in parts and not is_tuple:
        raise TypeError(
            f"the parameter {name} allows both int and float, but Kubernetes stores 1.0 as 1; "
            "declare one of them"
        )
    for part in parts:
        _refuse_ambiguous(name, part)


def _find_name(field: Field[Any], parameters: Mapping[str, str]) -> str | None:
    """Return the name under which the job sets a field, or None if it does not."""
    names = sorted({field.name, to_camel(field.name)} & parameters.keys())
    if len(names) > 1:
        problem = f"the job also sets {names[1]}"
        raise InvalidParameterError(names[0], parameters[names[0]], "one of them", problem)
    return names[0] if names else None


def _make_adapter(annotation: Any) -> TypeAdapter[Any]:
    return TypeAdapter(annotation, config=ConfigDict(allow_inf_nan=False))


def _convert(name: str, text: str, annotation: Any) -> Any:
    """Return the first reading of a text that fits a type."""
    adapter = _make_adapter(annotation)
    # 1. A number, a boolean or a list, as a job's values are stored. Quotes belong to a text.
    if not text.startswith('"'):
        with suppress(ValidationError):
            return adapter.validate_json(text, strict=True)
    # 2. The text itself, or another spelling of a number or a boolean, such as ".5" or "True".
    with suppress(ValidationError):
        return adapter.validate_python(text)
    # 3. A list as typed after --set, such as [a, b]. Its items are read as text and converted.
    if text.startswith("["):
        import yaml  # most workers do not need it

        from fedcore._util.files.yaml_size import check_yaml_size

        with suppress(yaml.YAMLError, ValidationError):
            check_yaml_size(text)
            return adapter.validate_python(yaml.load(text, yaml.BaseLoader))  # noqa: S506 - it creates only text
    raise InvalidParameterError(name, text, _describe(adapter))


def _describe(adapter: TypeAdapter[Any]) -> str:
    """Return the values that a type allows, as a phrase such as "a number above 0"."""
    from fedcore.spec.field_schema import allowed  # slow to import, and only for errors

    schema = adapter.json_schema()
    if "$defs" in schema:
        return "the values of its declared type"
    alternatives = [one for one in schema.get("anyOf", [schema]) if one.get("type") != "null"]
    return " or ".join(map(allowed, alternatives))
