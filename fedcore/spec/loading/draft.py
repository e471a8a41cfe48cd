"""A job between parsing and validation, with the source of each value and the errors so far."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from fedcore.spec.field_schema import FieldPath, show_field
from fedcore.spec.loading.errors import MAX_PROBLEMS, InvalidJobError, Problem, SourceLocation


@dataclass(slots=True)
class Draft:
    """A parsed job file that has not been validated yet."""

    source: str
    data: Any = None
    locations: dict[FieldPath, SourceLocation] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)
    broken: set[FieldPath] = field(default_factory=set)
    """Fields that already have an error. Further errors about them are left out."""
    name_prefix: str | None = None
    """``metadata.generateName``, if the job had no name of its own."""

    def location(self, path: FieldPath) -> SourceLocation:
        """Return the source of a field, or of the nearest field around it if it is missing."""
        for length in range(len(path), -1, -1):
            location = self.locations.get(path[:length])
            if location is not None:
                return location
        return SourceLocation(self.source)

    def add(self, path: FieldPath, message: str, location: SourceLocation | None = None) -> None:
        """Add an error, after which the field gets no others. Raises like `add_problem`."""
        location = location or self.location(path)
        self.add_problem(Problem.at(location, show_field(path), message))
        self.broken.add(path)

    def add_problem(self, problem: Problem) -> None:
        """Add an error, or raise `InvalidJobError` with those so far if there are too many."""
        if len(self.problems) >= MAX_PROBLEMS:
            message = f"more than {MAX_PROBLEMS} errors; correct these to see the others"
            raise InvalidJobError([*self.problems, Problem(self.source, None, "", message)])
        self.problems.append(problem)


def is_within(path: FieldPath, outer: FieldPath) -> bool:
    """Return whether a field is ``outer`` itself, or lies below it."""
    return path[: len(outer)] == outer
