"""Notice that all workers of a script evaluate the same rows, which then have to count once.

A script that reads one fixed file does so. No hash of the rows is needed to show it: on other rows,
a model would hardly get the same results again and again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection

    from fedcore.metrics.pooling import ClientMetrics

_MIN_RESULTS = 3
"""An accuracy is often equal by chance, and so is the loss of a model that is all zeros. It takes
this many different results in a row."""


class SameRows:
    """Follows the evaluations of a job. A restarted coordinator has to see them agree again."""

    def __init__(self) -> None:
        self._agreed: set[tuple[float, ...]] = set()
        self._is_shown = False

    def observe(self, evaluations: Collection[ClientMetrics]) -> bool:
        """Return whether these evaluations of one model are shown to be of the same rows."""
        if len(evaluations) < 2:
            return False
        first, *others = evaluations
        if any(other != first for other in others):
            self._agreed.clear()
            self._is_shown = False
        elif not self._is_shown:
            self._agreed.add(tuple(first.metrics.values()))
            self._is_shown = len(self._agreed) >= _MIN_RESULTS
        return self._is_shown
