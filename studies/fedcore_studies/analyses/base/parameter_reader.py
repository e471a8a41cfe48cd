"""Read the parameters of an analysis one at a time.

Their defaults and bounds depend on the codebook and on each other, so a dataclass for
`fedcore.tasks.parse_parameters` could not declare them.
"""

from __future__ import annotations

import difflib
import math
from typing import TYPE_CHECKING

from fedcore.tasks.errors import InvalidParameterError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


class ParameterReader:
    """Reads each parameter with one call. `finish` then refuses those that were not read."""

    def __init__(self, values: Mapping[str, str]) -> None:
        self._values = values
        self._read_names: list[str] = []

    def text(self, name: str, default: str) -> str:
        """Read a string."""
        self._read_names.append(name)
        return self._values.get(name, default)

    def choice(self, name: str, default: str, allowed: Sequence[str]) -> str:
        """Read one of several strings, or raise `InvalidParameterError`."""
        value = self.text(name, default)
        if value not in allowed:
            raise InvalidParameterError(name, value, " | ".join(allowed))
        return value

    def number(
        self,
        name: str,
        default: float,
        *,
        above: float = -math.inf,
        at_least: float = -math.inf,
        below: float = math.inf,
    ) -> float:
        """Read a finite number within bounds, or raise `InvalidParameterError`."""
        bounds = []
        if math.isfinite(above):
            bounds.append(f" above {above:g}")
        if math.isfinite(at_least):
            bounds.append(f" of at least {at_least:g}")
        if math.isfinite(below):
            bounds.append(f" below {below:g}")
        allowed = "a number" + " and".join(bounds)

        text = self.text(name, repr(default))
        try:
            value = float(text)
        except ValueError:
            raise InvalidParameterError(name, text, allowed) from None
        is_within_bounds = above < value < below and value >= at_least
        if not (math.isfinite(value) and is_within_bounds):
            raise InvalidParameterError(name, text, allowed)
        return value

    def integer(self, name: str, default: int, *, at_least: int, at_most: int | None = None) -> int:
        """Read an integer within inclusive bounds, or raise `InvalidParameterError`."""
        if at_most is None:
            allowed = f"a whole number of at least {at_least}"
        else:
            allowed = f"a whole number from {at_least} to {at_most}"

        text = self.text(name, str(default))
        try:
            value = int(text)
        except ValueError:
            raise InvalidParameterError(name, text, allowed) from None
        if value < at_least or (at_most is not None and value > at_most):
            raise InvalidParameterError(name, text, allowed)
        return value

    def finish(self) -> None:
        """Raise `InvalidParameterError` for a parameter that has not been read."""
        for name, value in self._values.items():
            # FedCore adds the codebook of the job's study, which a task need not use.
            if name in self._read_names or name == "codebook":
                continue
            problem = "unknown parameter"
            similar = difflib.get_close_matches(name, self._read_names, n=1)
            if similar:
                problem += f' (did you mean "{similar[0]}"?)'
            allowed = (
                ", ".join(dict.fromkeys(self._read_names))
                or "none, since this task has no parameters"
            )
            raise InvalidParameterError(name, value, allowed, problem)
