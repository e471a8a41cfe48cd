"""The uploads of a simulation: each is the exact sum of many clients' updates.

See `fedcore.aggregation.partial_sum`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.aggregation.codecs.codec import Codec
from fedcore.aggregation.tensors.model_file import PartialSumFile
from fedcore.aggregation.tensors.validation import UpdateValidator

if TYPE_CHECKING:
    from fedcore.aggregation.tensors.model_file import BaseVersion
    from fedcore.aggregation.tensors.safetensors_header import Layout

_MAX_GROWTH = 1024
"""Size of an exact sum relative to its model. It is far above that of the widest sums, and only
stops endless uploads."""
_SLACK_BYTES = 2**24


class PartialSumCodec(Codec):
    """Receives partial sums at the coordinator.

    The worker has already validated and transformed each client's update.
    """

    additive = True
    stored_as = PartialSumFile

    def size(self, layout: Layout) -> int:
        """Return an upper bound, because the size depends on the values."""
        return _MAX_GROWTH * layout.file_bytes + _SLACK_BYTES

    def validator(
        self,
        base: BaseVersion | None,
        size_bytes: int,
        max_norm: float | None,
        *,
        limits_sums: bool = False,
    ) -> UpdateValidator:
        """Check only the file's format.

        Its tensors differ from those of the model, and are checked when they are merged.
        """
        del base, max_norm, limits_sums
        return UpdateValidator(size_bytes=size_bytes)
