"""The exact sum of the updates of a worker's simulated clients."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from fedcore.aggregation.clipping import clip_update
from fedcore.aggregation.exact_mean import ExactMean, Workspace
from fedcore.aggregation.partial_sum import write_partial_sum
from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.aggregation.tensors.model_file import (
    BaseVersion,
    CheckedLayout,
    ClientReply,
    memory_reader,
)
from fedcore.aggregation.tensors.update import ModelBytes
from fedcore.aggregation.tensors.validation import Rejected, check_file
from fedcore.metrics.pooling import ClientMetrics
from fedcore.privacy.client_level.clipped_sum import ClippedSum
from fedcore.simulation.reply_bundle import ReplyBundle

if TYPE_CHECKING:
    from fedcore.aggregation.tensors.weights_file import WeightsFile
    from fedcore.client.lifecycle import Contribution, UploadSettings
    from fedcore.protocol.messages import ClientSums


class RunningSum:
    """The exact sum of the updates that this worker's clients make in one round.

    With ``sums.each``, they are collected instead.
    """

    def __init__(
        self, base: WeightsFile, upload: UploadSettings, sums: ClientSums, workspace: Workspace
    ) -> None:
        """Start an empty sum of updates to the global model ``base``."""
        self._upload = upload
        self._sums = sums
        self._accepted: list[ClientReply] = []
        self.norms: list[float] = []
        """The L2 norms of the accepted deltas."""
        # Adding a small model is several times faster if its tensors are joined into one. That is
        # not possible with a codec, clipping or single replies.
        file = base
        self._blocks_by_tensor: dict[str, slice] = {}
        """Where each original tensor is in the joined one; empty if they are not joined."""
        needs_separate_tensors = upload.needs_base or sums.clip or sums.each
        if not needs_separate_tensors:
            file, self._blocks_by_tensor = base.joined()
        self.file = file
        """The global model to train from."""
        checked = check_file(memory_reader(file.body), len(file.body), any_values=True)
        if isinstance(checked, Rejected):
            raise WeightsFormatError(f"cannot use the downloaded weights: {checked.detail}")
        if file.layout.any_length:  # which the file's header does not say
            checked = replace(checked, layout=file.layout)
        self._base = BaseVersion(checked, memory_reader(file.body), memory=file.body)
        self._accumulator: ExactMean | ClippedSum | ReplyBundle
        if sums.each:
            self._accumulator = ReplyBundle()
        # Only client-level privacy sets ``clip``, and needs a sum of clipped deltas instead of a
        # mean.
        elif sums.clip is None:
            self._accumulator = ExactMean(self._base, workspace)
        else:
            self._accumulator = ClippedSum(self._base, sums.clip)

    def accept(self, index: int, contribution: Contribution, max_samples: int) -> str | None:
        """Queue a client's update for `add_accepted`, or return why it is rejected."""
        body = contribution.body
        report = contribution.report
        if body is None:
            return report.detail or report.declined

        # Decode and validate the update.
        codec = self._upload.codec
        decoder = codec.decoder(self._base)
        if decoder is not None:
            body = memoryview(bytearray().join(decoder.feed(body)))
        is_exact = isinstance(self._accumulator, ExactMean)
        validator = codec.validator(
            self._base, len(body), self._sums.max_norm, limits_sums=is_exact
        )
        validator.feed(body)
        checked = validator.finish()
        if isinstance(checked, Rejected):
            return checked.detail

        if not 1 <= report.samples <= max_samples:
            return f"{report.samples} samples; allowed: 1 to {max_samples}"

        if checked.norm is not None:
            self.norms.append(checked.norm)
        self._clip_after_decoding(checked, body)
        update = ClientReply(
            checked,
            memory_reader(body),
            worker=f"client-{index}",
            samples=self._upload.weight(report),
            index=index,
            reported_samples=report.samples,
            metrics=ClientMetrics.of_training(report).values_or_nan,
            memory=body,
        )
        self._accepted.append(update)
        return None

    def _clip_after_decoding(self, checked: CheckedLayout, body: memoryview) -> None:
        """Clip a decoded update in place, because quantization can lengthen a delta."""
        limit = self._upload.clip_norm
        if limit is not None:
            base = ModelBytes(self.file.layout, self.file.body)
            clip_update(ModelBytes(checked.layout, body), base, limit)

    def add_accepted(self) -> None:
        """Add the accepted updates, in one pass over the sums."""
        if self._accepted:
            self._accumulator.add(*self._accepted)
            self._accepted.clear()

    def encode(self) -> memoryview:
        """Return the body of the upload."""
        if not isinstance(self._accumulator, ExactMean):
            return self._accumulator.encode()
        body = bytearray()
        write_partial_sum(self._accumulator, body.extend, self._blocks_by_tensor)
        return memoryview(body)
