"""Options of a process, from flags, from ``FEDCORE_*`` variables, or defaults.

A field ``x`` of a subclass is the flag ``--x`` and the variable ``FEDCORE_X``. Its docstring is the
text in ``--help`` (`fedcore.cli.process_command`).
"""

from __future__ import annotations

from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, ClassVar, Self

from pydantic import BaseModel, ConfigDict, ValidationError

if TYPE_CHECKING:
    from collections.abc import Mapping


class InvalidOptionsError(ValueError):
    """Options are missing or invalid. The message has a line for each of the ``problems``."""

    def __init__(self, *problems: str) -> None:
        super().__init__("\n".join(problems))
        self.problems = problems


def is_loopback(host: str) -> bool:
    """Return whether an address is reachable only from this machine."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


class ProcessOptions(BaseModel):
    """Options of one process."""

    model_config = ConfigDict(frozen=True, extra="forbid", use_attribute_docstrings=True)

    VARIABLES: ClassVar[dict[str, str]] = {}
    """Variables whose name differs from the field's."""
    FLAGS: ClassVar[dict[str, str]] = {}
    """Flags whose name differs from the field's."""
    INTERNAL: ClassVar[frozenset[str]] = frozenset()
    """Fields that only a supervisor sets: ``--help`` does not list them."""

    @classmethod
    def variable(cls, field: str) -> str:
        """Return the environment variable of an option."""
        return cls.VARIABLES.get(field, f"FEDCORE_{field.upper()}")

    @classmethod
    def flag(cls, field: str) -> str:
        """Return the flag of an option."""
        return cls.FLAGS.get(field, f"--{field.replace('_', '-')}")

    @classmethod
    def read(cls, environment: Mapping[str, str], given: Mapping[str, Any] | None = None) -> Self:
        """Build the options from given values and, where they are missing or None, from the
        environment.

        Raises
        ------
        InvalidOptionsError
            Options are missing or wrong; the message lists all of them.
        """
        values: dict[str, Any] = {}
        for field in cls.model_fields:
            value = None if given is None else given.get(field)
            if value is None:
                value = environment.get(cls.variable(field)) or None
            if value is not None:
                values[field] = value
        try:
            return cls.model_validate(values)
        except ValidationError as error:
            missing_first = sorted(error.errors(), key=lambda item: item["type"] != "missing")
            raise InvalidOptionsError(*map(cls._problem, missing_first)) from None

    @classmethod
    def _problem(cls, item: Mapping[str, Any]) -> str:
        message = str(item["msg"]).removeprefix("Value error, ")
        if not item["loc"]:
            return message
        field = str(item["loc"][0])
        name = f"{cls.flag(field)} (or {cls.variable(field)})"
        if item["type"] == "missing":
            return f"{name} is required"
        return (
            f"{name}: {message}"
            if item["type"] == "value_error"
            else f"{name}: {message}, got {item['input']!r}"
        )
