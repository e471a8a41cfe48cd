"""Options of a process, from flags, from ``FEDCORE_*`` variables, or defaults.

A field ``x`` of a subclass is the flag ``--x`` and the variable ``FEDCORE_X``. Its docstring is the
text in ``--help`` (`fedcore.cli.process_command`).
"""

from __future__ import annotations

from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, ClassVar, Self

from pydantic import BaseModel, ConfigDict, ValidationError

from fedcore._util.text import validation_message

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
    FROM_POLICY: ClassVar[frozenset[str]] = frozenset()
    """Fields that only a policy file sets. They have no flag, and their variables are refused."""

    @classmethod
    def variable(cls, field: str) -> str:
        """Return the environment variable of an option."""
        return cls.VARIABLES.get(field, f"FEDCORE_{field.upper()}")

    @classmethod
    def flag(cls, field: str) -> str:
        """Return the flag of an option."""
        return cls.FLAGS.get(field, f"--{field.replace('_', '-')}")

    @classmethod
    def read(cls, environment: Mapping[str, str], flags: Mapping[str, Any] | None = None) -> Self:
        """Build the options from the values of flags by field name, and else from the environment.

        A flag that is None and a variable that is empty count as not set.

        Raises
        ------
        InvalidOptionsError
            Options are missing or wrong; the message lists all of them.
        """
        values: dict[str, Any] = {}
        for field in cls.model_fields:
            variable = cls.variable(field)
            if field in cls.FROM_POLICY and environment.get(variable):
                raise InvalidOptionsError(
                    f"{variable} is not an option; unset it, and use --policy"
                )
            if flags is not None and flags.get(field) is not None:
                values[field] = flags[field]
            elif environment.get(variable):
                values[field] = environment[variable]
        try:
            return cls.model_validate(values)
        except ValidationError as error:
            missing_first = sorted(error.errors(), key=lambda details: details["type"] != "missing")
            problems = [cls._describe(details) for details in missing_first]
            raise InvalidOptionsError(*problems) from None

    @classmethod
    def _describe(cls, details: Mapping[str, Any]) -> str:
        """Return the line for one of pydantic's errors."""
        message = validation_message(details)
        if not details["loc"]:  # from a rule across options
            return message
        field = str(details["loc"][0])
        name = f"{cls.flag(field)} (or {cls.variable(field)})"
        if details["type"] == "missing":
            return f"{name} is required"
        if details["type"] == "value_error":  # a validator decides itself whether to show the value
            return f"{name}: {message}"
        return f"{name}: {message}, got {details['input']!r}"
