"""Download global models, whole or as deltas from the previous one (``transport.compression``)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.files.checksums import checksum_buffer
from fedcore._util.files.scratch import Buffer, allocate, copy_into, scratch_copy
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
        self._cached: tuple[Base, memoryview] | None = None

    def fetch(self, base: Base, buffer: Buffer | None) -> Buffer:
        """Return a global model's file, which the caller may modify.

        ``buffer`` is reused if it has the right size. Raises like `download` and
        `Session.download`.
        """
        # Build the model from the cached one if possible; otherwise download all of it.
        file = self._derive(base, buffer)
        if file is None:
            file = self.download(base, buffer)
        # If the job sends deltas ("steps"), cache a copy to which the next delta can be added.
        if self._session.welcome.steps:
            self._cached = (base, scratch_copy(memoryview(file)))
            self._session.cached_version = base.version
        else:
            self._cached = None
            self._session.cached_version = None
        return file

    def download(self, base: Base, buffer: Buffer | None = None) -> Buffer:
        """Download a complete model file, retrying if it does not match its checksum.

        Raises
        ------
        WeightsFormatError
            It was damaged each time.
        """
        for _ in range(_ATTEMPTS):
            buffer = self._session.download(base, buffer)
            if checksum_buffer(memoryview(buffer)) == base.id:
                return buffer
            log_event("download_damaged", at="warning", version=base.version)
        raise WeightsFormatError(
            f"global model {base.version} does not match its checksum; check the coordinator's "
            "disk and any proxy"
        )

    def _derive(self, base: Base, buffer: Buffer | None) -> Buffer | None:
        """Make a global model from the cached one; None if it has to be downloaded whole."""
        if self._cached is None:
            return None
        cached_base, cached_file = self._cached
        if cached_base.id == base.id:
            if buffer is None or len(buffer) != len(cached_file):
                buffer = allocate(len(cached_file))
            copy_into(memoryview(buffer), cached_file)
            return buffer
        if cached_base.version + 1 == base.version:
            return self._apply_delta(cached_file, base, buffer)
        return None

    def _apply_delta(
        self, previous: memoryview, base: Base, buffer: Buffer | None
    ) -> Buffer | None:
        """Download the delta from the previous version and add it; None if that does not work.

        ``base`` describes the new version. The protocol calls a delta a *step*: ``base.step`` is
        its compression, or None if the coordinator offers no delta.
        """
        if base.step is None:
            return None
        header_bytes = header_size(previous[:PREFIX_BYTES])
        layout = Layout.from_header(bytes(previous[:header_bytes]))
        delta_bytes = base.bytes - saved_bytes(layout)
        # The size was computed from the previous version's tensors. An impossible size means that
        # the new version has other tensors, as a strategy's result may.
        if delta_bytes <= 0:
            return None

        address = base.model_copy(update={"href": base.href + STEP_SUFFIX, "bytes": delta_bytes})
        try:
            delta = self._session.download(address)
        except ModelGoneError:
            return None
        try:
            file = apply_step(layout, previous, memoryview(delta), buffer)
        except InvalidHeaderError:
            file = None
        if file is None or checksum_buffer(memoryview(file)) != base.id:
            log_event("step_unusable", version=base.version)
            return None
        return file
