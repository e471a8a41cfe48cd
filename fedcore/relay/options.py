"""Options of ``fedcore relay``."""

from __future__ import annotations

from pathlib import Path  # noqa: TC003 - pydantic reads the annotations
from typing import ClassVar, Self

from pydantic import Field, model_validator

from fedcore.client.options import WorkerOptions
from fedcore.coordinator.config import ServerOptions

_OF_DEVICES = (
    "privacy_ledger",
    "epsilon_ceiling",
    "ceiling_delta",
    "ceiling_unit",
    "privacy_slots",
    "slow",
)
"""Worker options that only a process that runs the task can enforce."""


class RelayOptions(WorkerOptions, ServerOptions):
    """Options of a relay: those of a worker towards the coordinator, and those of a server towards its devices."""

    VARIABLES: ClassVar[dict[str, str]] = WorkerOptions.VARIABLES | ServerOptions.VARIABLES
    INTERNAL: ClassVar[frozenset[str]] = WorkerOptions.INTERNAL | {*_OF_DEVICES, "data_dir", "site_dir"}

    devices: int = Field(ge=1, le=1000)
    """Number of devices. Each is a worker with an index below this number that uses the relay as its --coordinator."""
    quorum_percent: int = Field(75, ge=1, le=100)
    """Percentage of the devices whose updates the relay needs in a round, rounded up."""
    grace_seconds: int | None = Field(None, ge=0, le=600)
    """Time to wait for the remaining devices after the quorum is reached. Default: a quarter of the time to quorum, at least 1 s."""
    startup_deadline_seconds: int = Field(1800, ge=1, le=604_800)
    """Time limit for enough devices to become ready."""
    max_norm: float | None = Field(None, gt=0, allow_inf_nan=False)
    """Reject a device's update if the L2 norm of its delta is larger."""
    max_samples: int | None = Field(None, ge=1, lt=2**29)
    """Refuse a device that claims more samples. Default: 1,000 times those of all other devices together."""
    insecure: bool = False
    """Allow plain HTTP to the coordinator, and devices without tokens or TLS. Anyone who can reach the port can then join."""
    entrypoint: str = ""
    """The devices' task, as MODULE:ATTRIBUTE. Used only for the check by --policy."""
    state_dir: Path | None = None
    """Directory for the relay's secure aggregation keys and the files of a round. Default: a temporary directory."""

    @model_validator(mode="after")
    def _fit_a_relay(self) -> Self:
        if given := [self.flag(name) for name in _OF_DEVICES if name in self.model_fields_set]:
            raise ValueError(f"{', '.join(given)}: not supported by a relay, which runs no task")
        if self.policy is not None and not self.entrypoint:
            raise ValueError("--policy needs --entrypoint, the task that it allows")
        return self
