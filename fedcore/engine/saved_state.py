"""The engine's state, which is saved with each global model and read after a restart."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel, ConfigDict

from fedcore.protocol.messages import OrderKind  # noqa: TC001 - pydantic reads the annotations


class SavedPatience(BaseModel):
    """See `fedcore.engine.patience`."""

    round_seconds: list[float] = []
    samples: dict[int, int] = {}
    """The registered samples of each worker, by index."""
    load_seconds: dict[int, float] = {}
    """How long each worker has last taken to load its data, by index."""
    absent: list[int] = []
    """The workers without which the round has closed. They are not waited for again."""


class EngineState(BaseModel):
    """The engine's state after a closed round.

    An open round is not saved: after a restart it collects its updates again. Features add their
    entries as extra fields, see `Feature.save`.
    """

    model_config = ConfigDict(extra="allow")

    version: int
    run_format: int | None = None
    """See `Welcome.run_format`."""
    base: str = ""
    """ID of the global model: the checksum of its file."""
    size_bytes: int = 0
    sha256: str = ""
    """SHA-256 of the file, if the round protocol needs it."""
    attempts: dict[int, int] = {}
    names: dict[int, str] = {}
    displaced: dict[int, dict[str, int]] = {}
    kinds: dict[int, list[OrderKind]] = {}
    """The orders that each worker could carry out when it was last live, by index."""
    metrics: dict[str, float] = {}
    metrics_version: int | None = None
    counted: dict[int, int] = {}
    """For each worker index, the last round that included the worker's update. See
    `Order.counted`."""
    patience: SavedPatience = SavedPatience()
    retained: list[int] = []
    """Earlier versions that stay on disk, see `Feature.save`."""

    def to_json(self) -> dict[str, Any]:
        """Return the state as JSON.

        It lacks the checksums and the size, which are known only after the model file is written.
        """
        return self.model_dump(mode="json", exclude={"base", "size_bytes", "sha256"})
