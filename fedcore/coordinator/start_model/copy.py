"""Write the run's copy of the model that it starts from."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

from fedcore._util.files.sync import part_name, sync_directory, sync_file
from fedcore.coordinator.errors import StartupError

if TYPE_CHECKING:
    from collections.abc import AsyncIterable
    from pathlib import Path

FIELD = "spec.task.initialWeights"


async def write_copy(
    pieces: AsyncIterable[bytes | memoryview], target: Path, expected_sha256: str
) -> str:
    """Write a file piece by piece, and return its SHA-256. It appears whole or not at all.

    Raises
    ------
    StartupError
        ``expected_sha256`` is not empty, and the content has another digest.
    OSError
        The file cannot be written.
    """
    part = target.with_name(part_name(target.name))
    part.unlink(missing_ok=True)  # left by a crash
    digest = hashlib.sha256()
    try:
        with part.open("xb") as file:
            async for piece in pieces:
                digest.update(piece)
                file.write(piece)
            file.flush()
            sync_file(file.fileno())
        sha256 = digest.hexdigest()
        if expected_sha256 and sha256 != expected_sha256:
            raise StartupError(
                f"{FIELD}: the model has the SHA-256 {sha256}, not {expected_sha256}, so it has "
                "been replaced or damaged; restore it, or start a new job"
            )
        part.replace(target)
    finally:
        part.unlink(missing_ok=True)
    sync_directory(target.parent)
    return sha256
