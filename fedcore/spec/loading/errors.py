"""The errors of a job file, each with its place."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Self

from fedcore._util.text import printable, shorten

if TYPE_CHECKING:
    from collections.abc import Sequence

MAX_PROBLEMS = 20
"""A job's check ends after this many errors."""
_MAX_FIELD_CHARS = 400
_MAX_MESSAGE_CHARS = 4000


@dataclass(frozen=True, slots=True)
class SourceLocation:
    """Source of a value."""

    source: str
    """The file as the user named it, or ``--set spec.rounds``."""
    line: int | None = None
    """None for an override, and for a file as a whole."""
    text: str | None = None
    """The scalar as written in the source."""
    override: str | None = None
    """The field of the override that has set the value, or None if the value is from a file."""

    @classmethod
    def of_override(cls, field: str, text: str | None = None) -> Self:
        """Return the source of a value that the override of this field has set."""
        return cls(f"--set {field}", text=text, override=field)

    def __str__(self) -> str:
        return self.source if self.line is None else f"{self.source}:{self.line}"


@dataclass(frozen=True, slots=True)
class Problem:
    """One error in a job.

    Examples
    --------
    >>> message = "0 is out of range; allowed: a whole number from 1 to 100000"
    >>> str(Problem("job.yaml", 9, "spec.rounds", message))
    'job.yaml:9: spec.rounds: 0 is out of range; allowed: a whole number from 1 to 100000'
    """

    file: str
    line: int | None
    field: str
    message: str
    override: str | None = None
    """The field of the override that has caused the error, or None if a file has."""

    @classmethod
    def at(cls, location: SourceLocation, field: str, message: str) -> Self:
        """Return the error of a field whose value comes from this location."""
        return cls(location.source, location.line, field, message, location.override)

    def __str__(self) -> str:
        location = SourceLocation(self.file, self.line)
        message = shorten(self.message, _MAX_MESSAGE_CHARS)
        # The source of an override already names the field.
        if not self.field or self.field == self.override:
            return printable(f"{location}: {message}")
        return printable(f"{location}: {shorten(self.field, _MAX_FIELD_CHARS)}: {message}")

    def describe(self, override_prefix: str) -> str:
        """Like ``str``, for callers whose overrides do not come from ``--set``.

        ``override_prefix`` replaces that option in front of the field of an override.
        """
        if self.override is None:
            return str(self)
        return str(replace(self, file=override_prefix + self.override))


class InvalidJobError(Exception):
    """The job is invalid. ``problems`` has its errors, in the order of the file."""

    def __init__(self, problems: Sequence[Problem]) -> None:
        self.problems = sorted(
            problems, key=lambda problem: (problem.line is None, problem.line or 0)
        )
        super().__init__("\n".join(str(problem) for problem in self.problems))


def invalid_file(source: str, message: str, line: int | None = None) -> InvalidJobError:
    """Return the error for a problem of a whole file, not of one field."""
    return InvalidJobError([Problem(source, line, "", message)])
