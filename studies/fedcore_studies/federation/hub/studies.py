"""A study's standing request on disk: a folder with the study's name and two files.

As with a job, commands write the request, and only the server writes the status.
"""

from __future__ import annotations

import uuid
from contextlib import suppress
from typing import TYPE_CHECKING, Self

from pydantic import Field, ValidationError, model_validator

from fedcore._util.files.strict_model import Model
from fedcore._util.files.sync import sync_directory, write_atomically
from fedcore.spec import StudySpec  # noqa: TC001 - likewise
from fedcore_studies.federation.hub.file_format import HubFile, read_hub_file
from fedcore_studies.federation.standing import SiteAnswer  # noqa: TC001 - pydantic reads the annotations

if TYPE_CHECKING:
    from fedcore.spec.sections.study import StudyTerms
    from fedcore_studies.federation.hub.directory import HubDirectory


class HubStudyRequest(HubFile, Model):
    """The study that the sites are asked to approve."""

    uid: str
    """Each amendment gets a new one, so that earlier answers do not count for it."""
    study: StudySpec

    @model_validator(mode="after")
    def _has_terms(self) -> Self:
        if self.study.terms is None:
            raise ValueError("a study's request needs terms")
        return self

    @property
    def terms(self) -> StudyTerms:
        """The terms of the study."""
        assert self.study.terms is not None
        return self.study.terms


class HubStudyStatus(HubFile):
    """The sites' last answers to the request with this UID."""

    uid: str
    answers: dict[str, SiteAnswer] = Field(default_factory=dict)


class HubStudy:
    """The folder of one study.

    Its methods raise ValueError with a message for the organizer, and OSError if a write fails.
    """

    def __init__(self, hub: HubDirectory, name: str) -> None:
        self._hub = hub
        self.name = name
        self.path = hub.studies / name
        self.request_file = self.path / "request.json"
        self.status_file = self.path / "status.json"

    def request(self, study: StudySpec) -> str:
        """Store the study as it is now, and return the UID of its request."""
        with self._hub.locked():
            with suppress(FileNotFoundError, ValidationError):
                stored = read_hub_file(self.request_file, HubStudyRequest)
                if stored.study == study:
                    return stored.uid
            for folder in self._hub.studies, self.path:
                folder.mkdir(exist_ok=True)
                sync_directory(folder.parent)
            request = HubStudyRequest(uid=str(uuid.uuid4()), study=study)
            write_atomically(self.request_file, request.model_dump_json(by_alias=True, indent=2))
        return request.uid

    def read_request(self) -> HubStudyRequest:
        """Return the request."""
        try:
            return read_hub_file(self.request_file, HubStudyRequest)
        except (FileNotFoundError, ValidationError):
            raise ValueError(
                f"{self.request_file} is missing or damaged; call wait_for_approval() again"
            ) from None

    def read_status(self, uid: str) -> HubStudyStatus:
        """Return the answers to one request. If they are lost, the sites repeat them."""
        with suppress(FileNotFoundError, ValidationError):
            status = read_hub_file(self.status_file, HubStudyStatus)
            if status.uid == uid:
                return status
        return HubStudyStatus(uid=uid)

    def write_status(self, status: HubStudyStatus) -> None:
        """Replace the status."""
        write_atomically(self.status_file, status.model_dump_json(indent=2))


def list_studies(hub: HubDirectory) -> list[HubStudy]:
    """Return the studies that have a request, in alphabetical order."""
    studies = [HubStudy(hub, path.name) for path in sorted(hub.studies.glob("*"))]
    return [study for study in studies if study.request_file.exists()]


def amend_request(hub: HubDirectory, study: StudySpec | None) -> None:
    """If a job's study has a request, update it, so that no steward approves outdated terms."""
    if study is None or study.terms is None:
        return
    folder = HubStudy(hub, study.terms.name)
    if folder.request_file.exists():
        folder.request(study)
