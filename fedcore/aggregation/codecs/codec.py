"""The interface of a codec.

The base class sends an update as the safetensors file of its weights.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from fedcore.aggregation.tensors.model_file import UpdateFile
from fedcore.aggregation.tensors.validation import UpdateValidator

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.aggregation.tensors.model_file import BaseVersion, CheckedLayout, ReadAt
    from fedcore.aggregation.tensors.safetensors_header import Layout
    from fedcore.aggregation.tensors.update import Update
    from fedcore.aggregation.tensors.validation import Rejected


class Decoder(Protocol):
    """Turns an upload into a safetensors file while it arrives."""

    def feed(self, sent: memoryview) -> Iterator[memoryview]:
        """Take the next bytes of the upload, and yield the parts of the file that they complete."""


class Validator(Protocol):
    """Checks a decoded upload while it arrives."""

    def feed(self, piece: memoryview | bytes) -> Rejected | None:
        """Check the next bytes, and return the first problem so far."""

    def finish(self) -> CheckedLayout | Rejected:
        """Return the result for the complete upload."""


class SealedUpdate:
    """An encoded update that has no bytes to upload.

    Only the `fedcore.client.protection.Protection` of its codec can produce them.
    """


class Codec:
    """Encodes an update on the client, and decodes it on the coordinator.

    A codec that compresses overrides `compression`, `encode`, `size`, `decoder` and `reader`. An
    additive codec overrides `validator` instead of the last two.
    """

    compression = ""
    """The format that an upload names in its header, if the coordinator has to decode it."""
    additive = False
    """Whether encoded updates are summed without being decoded, so that the coordinator never has
    their weights."""
    stored_as: type[UpdateFile] = UpdateFile
    """How the aggregation is to read an upload."""

    def encode(self, update: Update) -> memoryview | SealedUpdate | Rejected:
        """Return the body of the upload, or the check that the update fails.

        A rejection must quote no value of the update.
        """
        return update.weights.body

    def size(self, layout: Layout) -> int:
        """Return the length in bytes of an encoded update of this model."""
        return layout.file_bytes

    def decoder(self, base: BaseVersion) -> Decoder | None:  # noqa: ARG002 - for subclasses
        """Return a decoder for one update, or None if uploads need no decoding."""
        return None

    def reader(self, base: BaseVersion, read_body: ReadAt) -> ReadAt:  # noqa: ARG002 - for subclasses
        """Return a reader of the file that `decoder` makes of a valid upload."""
        return read_body

    def validator(
        self,
        base: BaseVersion | None,
        size_bytes: int,
        max_norm: float | None,
        *,
        limits_sums: bool = False,
    ) -> Validator:
        """Return a validator for one decoded upload; see `UpdateValidator` for the parameters."""
        return UpdateValidator(
            base, size_bytes=size_bytes, max_norm=max_norm, limits_sums=limits_sums
        )


PLAIN = Codec()
