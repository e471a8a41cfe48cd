"""Let the built-in ``enumerate`` count on in an epoch that is resumed.

Its count is in no variable, and cannot be set. So until such an epoch has reached its batches, the
script's modules get another ``enumerate``. The one during whose call the batches begin adds those
that are done, also through a progress bar.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_NAME = "enumerate"


class Enumeration:
    """Replaces ``enumerate`` in these globals, unless they have that name themselves."""

    def __init__(self, namespaces: Iterable[dict[str, Any]]) -> None:
        self._namespaces = [namespace for namespace in namespaces if _NAME not in namespace]
        self._left_out = 0
        for namespace in self._namespaces:
            namespace[_NAME] = self._enumerate

    def end(self, left_out: int) -> None:
        """Give the script the built-in one back, now that its batches begin after so many."""
        self._left_out = left_out
        while self._namespaces:
            del self._namespaces.pop()[_NAME]

    def _enumerate(self, iterable: Iterable[Any], start: int = 0) -> Iterator[tuple[int, Any]]:
        return self._count(iter(iterable), start)

    def _count(self, items: Iterator[Any], index: int) -> Iterator[tuple[int, Any]]:
        while True:
            left_out_before = self._left_out
            try:
                item = next(items)
            except StopIteration:
                return
            index += self._left_out - left_out_before
            yield index, item
            index += 1
