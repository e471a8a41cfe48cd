"""Show the workers of sites under the sites' names.

The event log and the CSV files keep ``worker-INDEX``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.protocol.events import RunStarted, SpecChanged

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.protocol.events import Event


class SiteNames:
    """The names of a run's workers, as its events have announced them so far."""

    def __init__(self) -> None:
        self._names: Mapping[str, str] = {}

    def apply(self, event: Event) -> Event:
        """Take the next event, and return it with the name to show as its ``worker``."""
        if isinstance(event, RunStarted | SpecChanged):
            self._names = event.sites or {}
        if not self._names:
            return event
        name = self._names.get(getattr(event, "worker", ""))
        return event.model_copy(update={"worker": name}) if name else event
