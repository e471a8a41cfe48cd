"""What a place with sites can do, besides all that `fedcore.jobs.interface` lists."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, runtime_checkable

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.spec import StudySpec
    from fedcore_studies.federation.standing import StudyOverview


@dataclass(frozen=True, slots=True)
class SiteState:
    """A site of a federation, as its organizer sees it."""

    name: str
    state: str
    fingerprint: str
    note: str = ""
    studies: tuple[str, ...] = ()
    """A sentence on where it stands on each study."""


@runtime_checkable
class StudyBackend(Protocol):
    """A backend that can ask its sites to approve a study: a hub or a cluster."""

    def members(self) -> Sequence[str]:
        """Return the names of the sites that are admitted."""

    def request_study(self, study: StudySpec) -> str:
        """Offer a study with terms to its sites until it expires, and return the request's UID.

        It replaces any study of that name. The UID stays the same if nothing has changed.
        """

    def read_study(self, name: str) -> StudyOverview:
        """Return the sites' last answers to the current request of a study."""
