"""How a job was submitted.

``submit`` notes it on the job, so that ``why`` can print the command that ships the folder again.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel, ConfigDict, ValidationError

from fedcore._util.text import printable

if TYPE_CHECKING:
    from collections.abc import Mapping

ORIGIN_ANNOTATION = "fedcore.dev/origin"


class Origin(BaseModel):
    """The arguments of ``kubectl fedjob submit`` that decide the job's spec."""

    model_config = ConfigDict(frozen=True)

    path: str = ""
    """Absolute path of the folder or job file. Empty if it is unknown."""
    image: str | None = None
    assignments: tuple[tuple[str, str], ...] = ()
    sites: tuple[str, ...] = ()
    validation_sites: tuple[str, ...] = ()

    def with_assignment(self, field: str, value: str) -> Origin:
        """Return the origin with a ``--set`` that replaces any other for this field."""
        others = (assignment for assignment in self.assignments if assignment[0] != field)
        return self.model_copy(update={"assignments": (*others, (field, value))})

    def command(self, name: str, namespace: str, flag: str) -> str:
        """Return the command that submits the job again, with ``--continue`` or ``--replace``."""
        # Others may have written it, so it must not become an option.
        path = self.path if self.path.startswith("/") else "FOLDER"
        words = ["kubectl", "fedjob", "submit", path, flag, "--name", name, "-n", namespace]
        words += [] if self.image is None else ["--image", self.image]
        words += ["--sites", ",".join(self.sites)] if self.sites else []
        words += (
            ["--validation-sites", ",".join(self.validation_sites)] if self.validation_sites else []
        )
        words += [
            word for field, value in self.assignments for word in ("--set", f"{field}={value}")
        ]
        return printable(shlex.join(words))


def read_origin(job: Mapping[str, Any]) -> Origin | None:
    """Return the origin of a job, which is empty if it was applied with kubectl.

    Return None if the job has no project.
    """
    if "project" not in job["spec"]:
        return None
    try:
        return Origin.model_validate_json(
            (job["metadata"].get("annotations") or {}).get(ORIGIN_ANNOTATION, "{}")
        )
    except ValidationError:
        return Origin()
