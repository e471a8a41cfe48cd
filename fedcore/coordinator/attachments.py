"""Choose the global model that is sent along with a task, so that the worker need not
download it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.protocol.messages import MAX_ATTACHED_BYTES, STEP_SUFFIX, TaskKind

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.coordinator.storage.checkpoints import CheckpointStore
    from fedcore.protocol.messages import NextRequest, TaskOrder

_ALL_WORKERS_BYTES = 16 * 2**20
"""Limit for the attachments of all workers together. Unlike downloads, they do not wait for a slot,
so all may be in memory at once."""
_MAX_CLIENTS_CHARS = 2**18
"""Attach nothing if the order's list of simulated clients is longer than this: the response could
exceed its size limit."""
_NOTHING = None, b""


class Attachments:
    """Caches small global models and their deltas, so that each is read from disk once.

    Parameters
    ----------
    versions : CheckpointStore
        The store to read from.
    """

    def __init__(self, versions: CheckpointStore) -> None:
        self._versions = versions
        self._model = (-1, "")
        """Version and checksum of the cached model. The version alone is not enough, because a
        strategy's request may be renewed."""
        self._files: dict[str, bytes | None] = {}
        """That model's files, by download path. None for a file that is too large or missing."""

    def find(self, task: TaskOrder, request: NextRequest, workers: int) -> tuple[str | None, bytes]:
        """Return the download path and content of the file that a worker needs for this task, or
        (None, b"") to attach nothing.
        """
        base = task.base
        if (
            base is None
            or task.kind is TaskKind.SUM
            or not request.model
            or request.kept == base.version
        ):
            return _NOTHING
        if len(task.clients) + len(task.evaluators or "") > _MAX_CLIENTS_CHARS:
            return _NOTHING
        if (base.version, base.id) != self._model:
            self._model, self._files = (base.version, base.id), {}
        is_step = base.step is not None and request.kept == base.version - 1
        href = base.href + STEP_SUFFIX if is_step else base.href
        if href not in self._files:
            path = (
                self._versions.step_path(base.version)
                if is_step
                else self._versions.find(base.version)
            )
            self._files[href] = _read(path, min(MAX_ATTACHED_BYTES, _ALL_WORKERS_BYTES // workers))
        return _NOTHING if (content := self._files[href]) is None else (href, content)


def _read(path: Path, max_bytes: int) -> bytes | None:
    try:
        return path.read_bytes() if path.stat().st_size <= max_bytes else None
    except OSError:  # the worker falls back to a download, which reports the error
        return None
