"""Choose the global model that is sent along with an order, to save the worker a download."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.protocol.messages import MAX_ATTACHED_BYTES, STEP_SUFFIX, OrderKind

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.coordinator.storage.checkpoints import CheckpointStore
    from fedcore.protocol.messages import NextRequest, Order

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
        self._cached_model = (-1, "")
        """Version and checksum of the cached model. The version alone is not enough, because a
        strategy's request may be renewed."""
        self._files: dict[str, bytes | None] = {}
        """That model's files, by download path. None for a file that is too large or missing."""

    def find(self, order: Order, request: NextRequest, workers: int) -> tuple[str | None, bytes]:
        """Return the download path and the content of the file to attach, or None and b""."""
        base = order.base
        # The steps of a masked sum need no model.
        if base is None or order.kind is OrderKind.SUM:
            return _NOTHING
        # The worker has not asked for the model, or has cached this version (`kept`) already.
        if not request.model or request.kept == base.version:
            return _NOTHING
        # A long list of simulated clients leaves no room for a model in the response.
        if len(order.clients) + len(order.evaluators or "") > _MAX_CLIENTS_CHARS:
            return _NOTHING

        # The cache holds the files of one model only, so a new model empties it.
        if (base.version, base.id) != self._cached_model:
            self._cached_model = (base.version, base.id)
            self._files = {}
        # A worker that has the previous model needs only the delta, if one is offered (`step`).
        is_delta = base.step is not None and request.kept == base.version - 1
        href = base.href + STEP_SUFFIX if is_delta else base.href
        if href not in self._files:
            max_bytes = min(MAX_ATTACHED_BYTES, _ALL_WORKERS_BYTES // workers)
            self._files[href] = _read(self._path(base.version, is_delta=is_delta), max_bytes)
        content = self._files[href]
        if content is None:
            return _NOTHING
        return href, content

    def _path(self, version: int, *, is_delta: bool) -> Path:
        if is_delta:
            return self._versions.step_path(version)
        return self._versions.find(version)


def _read(path: Path, max_bytes: int) -> bytes | None:
    try:
        return path.read_bytes() if path.stat().st_size <= max_bytes else None
    except OSError:  # the worker falls back to a download, which reports the error
        return None
