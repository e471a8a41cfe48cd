"""The model that a run starts from, if ``task.initialWeights`` names a URL or an earlier job."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from pydantic import BaseModel, ConfigDict

if TYPE_CHECKING:
    from fedcore.protocol.agreed_values import AgreedValues


class ModelLocation(BaseModel):
    """Where a supervisor tells its coordinator to get the model."""

    model_config = ConfigDict(frozen=True, defer_build=True)

    job: str = ""
    uid: str = ""
    sha256: str = ""
    """Empty for a URL that no coordinator has read yet."""
    url: str = ""
    """An object in a bucket."""
    path: str = ""
    """A file on the coordinator's machine."""
    port: int | None = None
    """The port to which a pod sends it from a volume."""


class ModelOrigin(BaseModel):
    """Where the model has come from, as the run records it."""

    model_config = ConfigDict(frozen=True, defer_build=True)

    source: str
    """The value of ``task.initialWeights``."""
    job: str
    """Name of the earlier job, or of the directory of a local run; empty for a URL."""
    uid: str
    """UID of that job, or ID of that run."""
    sha256: str


class CopiedModel(NamedTuple):
    """What is known about a run's copy of the model, beyond its file."""

    origin: ModelOrigin | None = None
    """None if there is no copy, or if the run's log has lost this."""
    withheld: AgreedValues | None = None
    """The earlier job's agreed values, if the file lacks them."""
