"""Notice data that does not come out the same when an epoch is resumed.

The batches that are done are read again. If the last of them differs from the one that the script
has trained on, the following ones will differ too, and rows are repeated or lost.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
from xxhash import xxh3_64_hexdigest

from fedcore.integrations.scripts.script_side.loaders import is_loader, is_torch

if TYPE_CHECKING:
    from collections.abc import Sequence


class ReplayCheck:
    """Keeps a digest of the latest batch in the client state. It takes the objects of a loop."""

    def __init__(self, objects: Sequence[Any]) -> None:
        self._has_loader = any(map(is_loader, objects))
        self.latest_batch: Any = None
        self._saved_digest = ""
        self.has_differed = False

    def after_replay(self, batch: Any) -> None:
        """Compare the last batch that was read again with the one from before the restart."""
        # The script iterates over numbers, and fetches its rows where FedCore cannot skip them.
        is_out_of_reach = isinstance(batch, int) and self._has_loader
        is_different = self._saved_digest not in {"", _digest(batch)}
        self.has_differed |= is_out_of_reach or is_different

    def state_dict(self) -> str:
        """Return the digest, or an empty string if the batch is unknown or has no array."""
        return _digest(self.latest_batch)

    def load_state_dict(self, digest: str) -> None:
        """Restore what `state_dict` has returned."""
        self._saved_digest = digest


def _digest(batch: Any) -> str:
    """Hash the last array of a batch. That is mostly its labels, which transforms leave alone."""
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    if isinstance(batch, list | tuple):
        # Take the last item that has a digest.
        return next(filter(None, map(_digest, reversed(batch))), "")
    if is_torch(batch, "Tensor") and batch.is_floating_point():
        batch = batch.float()  # NumPy has no bfloat16
    if is_torch(batch, "Tensor") and not batch.is_sparse:
        batch = batch.detach().cpu().numpy()
    is_plain = isinstance(batch, np.ndarray) and batch.dtype.kind in "biuf"  # bool, int or float
    return xxh3_64_hexdigest(batch.tobytes()) if is_plain else ""
