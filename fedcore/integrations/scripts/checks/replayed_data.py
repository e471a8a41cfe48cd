"""Notice data that does not come out the same when an epoch is resumed.

The batches that are done are left out, or read again. If they differ from those that the script has
trained on, the following ones will differ too, and rows are repeated or lost. Of a sampler, all
indices so far are compared. Of other data, only the last batch is.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
from xxhash import xxh3_64_hexdigest

from fedcore.integrations.scripts.script_side.loaders import is_loader, is_torch

if TYPE_CHECKING:
    from collections.abc import Sequence

_SCALARS = (int, float, str, bytes, np.number)


class ReplayCheck:
    """Keeps hashes of the epoch so far in the client state. It takes the objects of a loop."""

    def __init__(self, objects: Sequence[Any]) -> None:
        self._has_loader = any(map(is_loader, objects))
        self._latest_batch: Any = None
        self._indices_hash: int | None = None
        self._saved: tuple[str, int | None] = ("", None)

    def after_batch(self, batch: Any, indices_hash: int | None) -> None:
        """Note a batch that is done, and the hash of the indices up to it, if they are known."""
        self._latest_batch = batch
        self._indices_hash = indices_hash

    def has_differed(self, batch: Any, indices_hash: int | None, *, has_iterators: bool) -> bool:
        """Compare what was left out with what was trained on. ``batch`` is None if unknown."""
        saved_digest, saved_indices_hash = self._saved
        if None not in {indices_hash, saved_indices_hash} and indices_hash != saved_indices_hash:
            return True
        if batch is None:
            return False
        # The script iterates over numbers, and fetches its rows where FedCore cannot skip them.
        is_out_of_reach = isinstance(batch, int) and self._has_loader and has_iterators
        return is_out_of_reach or saved_digest not in {"", _digest(batch)}

    def state_dict(self) -> tuple[str, int | None]:
        """Return the hashes of the latest batch, or an empty string, and of the indices."""
        return _digest(self._latest_batch), self._indices_hash

    def load_state_dict(self, hashes: tuple[str, int | None]) -> None:
        """Restore what `state_dict` has returned."""
        self._saved = hashes


def _digest(batch: Any) -> str:
    """Hash the last array of a batch. That is mostly its labels, which transforms leave alone.

    Without any array, hash its numbers and texts.
    """
    leaves = _leaves(batch)
    arrays = (plain_bytes(leaf) for leaf in reversed(leaves) if not isinstance(leaf, _SCALARS))
    scalars = [leaf for leaf in leaves if isinstance(leaf, _SCALARS)]
    content = next(filter(None, arrays), b"") or plain_bytes(scalars)
    return xxh3_64_hexdigest(content) if content else ""


def _leaves(value: Any) -> list[Any]:
    """Return the values in nested mappings, lists and tuples."""
    if isinstance(value, Mapping):
        value = list(value.values())
    if not isinstance(value, list | tuple):
        return [value]
    return [leaf for item in value for leaf in _leaves(item)]


def plain_bytes(value: Any) -> bytes:
    """Return the content of an array, a number, a text or a list of scalars; otherwise nothing."""
    items = value if isinstance(value, list | tuple) else [value]
    if all(isinstance(item, _SCALARS) for item in items):
        return repr(value).encode() if items else b""
    if is_torch(value, "Tensor") and value.is_floating_point():
        value = value.float()  # NumPy has no bfloat16
    if is_torch(value, "Tensor") and not value.is_sparse:
        value = value.detach().cpu().numpy()
    is_plain = isinstance(value, np.ndarray) and value.dtype.kind in "biuf"  # bool, int or float
    return value.tobytes() if is_plain else b""
