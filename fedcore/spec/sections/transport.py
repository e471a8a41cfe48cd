"""``spec.transport``: how updates and the global model travel."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from fedcore._util.files.strict_model import Model
from fedcore.spec.rules import DEPENDENT_DEFAULT


class Transport(Model):
    """How updates and the global model are transferred."""

    upload: Literal["weights", "bfloat16", "int8", "fixed32", "fixed40", "fixed64"] = Field(
        "weights", json_schema_extra=DEPENDENT_DEFAULT
    )
    """``weights``: the new weights, unchanged. ``bfloat16`` and ``int8``: the quantized delta, in
    half or a quarter of the bytes of float32. The rounding error is added to the worker's next
    update (error feedback). ``fixed32``, ``fixed40`` and ``fixed64``: only with secure aggregation,
    the bits per value of the tensors that ``exactBytes`` does not cover. If unset, ``weights``, or
    ``fixed40`` with secure aggregation, which keeps at least 28 bits of each tensor's largest
    delta.
    """
    download: Literal["weights", "bfloat16", "int8"] = "weights"
    """``bfloat16`` and ``int8``: the delta between consecutive global models is quantized to this
    type, and workers download only that."""
    exact_bytes: int | None = Field(None, ge=0, le=2**30)
    """With secure aggregation: bytes of an upload to spend on float tensors that are summed
    exactly, smallest first. A float32 value takes 40 bytes and a float64 value 268. Integers are
    always exact. If unset, 4194304 (4 MiB).
    """

    @property
    def is_fixed_point(self) -> bool:
        """Whether ``upload`` names an encoding of secure aggregation."""
        return self.upload.startswith("fixed")
