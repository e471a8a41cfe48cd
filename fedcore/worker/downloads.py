"""Download global models, as complete files or as deltas from the previous version
(``transport.download``).
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import xxhash

from fedcore._util.files.scratch import copy_into, scratch_copy
from fedcore._util.process.log import log_event
from fedcore.aggregation.codecs.quantization import apply_step, saved_bytes
from fedcore.aggregation.tensors.errors import InvalidHeaderError, WeightsFormatError
from fedcore.aggregation.tensors.safetensors_header import PREFIX_BYTES, Layout, header_size
from fedcore.protocol.messages import STEP_SUFFIX
from fedcore.worker.errors import ModelGoneError

if TYPE_CHECKING:
    from fedcore.protocol.messages import Base
    from fedcore.worker.session import Session

_ATTEMPTS = 3


class ModelDownloader:
    """Downloads global models, and keeps a copy of the latest one if the job sends deltas."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._kept: tuple[Base, memoryview] | None = None

    def fetch(self, base: Base, buffer: bytearray | None) -> bytearray:
        """Return a global model's file, which the caller may modify.

        Raises like `download` and `Session.download`.
        """
        file = self._derive(base, buffer) or self.download(base, buffer)
        self._kept = (base, scratch_copy(memoryview(file))) if self._session.welcome.steps else None
        self._session.kept_version = None if self._kept is None else base.version
        return file

    def download(self, base: Base, buffer: bytearray | None = None) -> bytearray:
        """Download a complete model file, retrying if it does not match its checksum.

        Raises
        ------
        WeightsFormatError
            It was damaged each time.
        """
        for _ in range(_ATTEMPTS):
            buffer = self._session.download(base, buffer)
            if xxhash.xxh3_128_hexdigest(buffer) == base.id:
                return buffer
            log_event("download_damaged", at="warning", version=base.version)
        raise WeightsFormatError(
            f"global model {base.version} does not match its checksum; check the coordinator's "
            "disk and any proxy"
        )

    def _derive(self, base: Base, buffer: bytearray | None) -> bytearray | None:
        """Reconstruct a global model from the cached one and a delta, if possible."""
        if self._kept is None:
            return None
        before, kept = self._kept
        if before.id == base.id:
            file = (
                buffer if buffer is not None and len(buffer) == len(kept) else bytearray(len(kept))
            )
            copy_into(memoryview(file), kept)
            return file
        if base.step is None or before.version + 1 != base.version:
            return None
        layout = Layout.from_header(bytes(kept[: header_size(kept[:PREFIX_BYTES])]))
        # A strategy's result need not have the same tensors.
        if (size := base.bytes - saved_bytes(layout, base.step)) <= 0:
            return None
        try:
            step = self._session.download(
                base.model_copy(update={"href": base.href + STEP_SUFFIX, "bytes": size})
            )
        except ModelGoneError:
            return None
        with suppress(InvalidHeaderError):
            file = apply_step(layout, kept, memoryview(step), base.step, buffer)
            if xxhash.xxh3_128_hexdigest(file) == base.id:
                return file
        log_event("step_unusable", version=base.version)
        return None
