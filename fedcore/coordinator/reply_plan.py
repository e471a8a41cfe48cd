"""Plan how the replies of a round are received, checked and reduced.

The plan is made once, when the round opens, from the job and the global model. The code that
handles a reply then follows it, and need not know which options of the job have led to it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore.aggregation.codecs.codec import PLAIN
from fedcore.aggregation.tensors.model_file import (
    BaseVersion,
    CheckedLayout,
    StoredFile,
    memory_reader,
)
from fedcore.aggregation.tensors.request import REQUEST, RequestFile
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.coordinator.storage.checkpoints import open_reader

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.aggregation.codecs.codec import Codec, Decoder, Validator
    from fedcore.aggregation.exact_mean import Workspace
    from fedcore.aggregation.interface import RoundAggregation
    from fedcore.coordinator.schemes.scheme import Scheme
    from fedcore.coordinator.storage.checkpoints import StoredVersion

UNCOMPRESSED = ""
"""The compression of an upload that has no such header."""
_MAX_CONCAT_BYTES = 256 * 2**20
"""Maximum size of a reply that is concatenated, which its request does not limit."""
_MAX_EXTRA_BYTES = 2**20
"""How far an upload may exceed its expected size. Programs write safetensors headers of different
lengths."""


@dataclass(frozen=True, slots=True)
class ReplyFormat:
    """One encoding in which a worker may upload its reply: its size limit, decoder and checks."""

    base: BaseVersion | None
    """The file whose layout the reply must have. None for initial weights, which may have any."""
    max_bytes: int
    limit_text: str
    """Explains the limit to a worker that has exceeded it."""
    codec: Codec = PLAIN
    max_norm: float | None = None
    """Maximum L2 norm of the reply's delta from the base."""
    limits_sums: bool = False
    """Whether the reply goes into exact sums, which grow with the range of its values."""
    is_clipped: bool = False
    """Whether the coordinator clips the reply, which changes its stored weights in place."""

    @property
    def stays_compressed(self) -> bool:
        """Whether an upload is stored compressed, and decoded again whenever it is read."""
        return bool(self.codec.compression) and not self.is_clipped

    def stored_bytes(self, upload_bytes: int) -> int:
        """Return how much room an upload of this size needs."""
        if self.base is not None and self.codec.compression and not self.stays_compressed:
            return self.base.layout.file_bytes
        return upload_bytes

    def decoder(self) -> Decoder | None:
        """Return a decoder for one upload, or None if it is not compressed."""
        if self.base is None:
            return None
        return self.codec.decoder(self.base)

    def validator(self, upload_bytes: int) -> Validator:
        """Return a validator for one upload of this size. It is fed the decoded bytes."""
        size_bytes = upload_bytes
        # An upload of the wrong size keeps that size, so that the validator rejects it.
        if self.base is not None and self.codec.compression:
            has_right_size = upload_bytes == self.codec.size(self.base.layout)
            if has_right_size:
                size_bytes = self.base.layout.file_bytes
        return self.codec.validator(
            self.base, size_bytes, self.max_norm, limits_sums=self.limits_sums
        )


@dataclass(frozen=True, slots=True)
class ReplyPlan:
    """What happens to the replies of one round."""

    base: BaseVersion
    """The file that replies are compared with: the global model, or a strategy's blank reply."""
    formats: Mapping[str, ReplyFormat]
    """The encodings that are accepted, by the value of the compression header."""
    codec: Codec
    """The job's codec, which says how a stored upload is read."""
    clip_norm: float | None
    """The norm to which the coordinator clips each delta; None if it does not clip."""
    reducer: RoundAggregation
    """Adds up the replies, and computes the result of the round."""
    keeps_replies: bool
    """Whether the file of each reply is needed until the round is finished."""
    has_bundles: bool
    """Whether each upload has the single replies of several simulated clients."""
    is_model_update: bool
    """Whether the round takes the mean of trained models. Only those can be compressed."""

    @property
    def concatenates(self) -> bool:
        """Whether the replies may differ in length, so that they cannot be added to the reducer."""
        return self.base.layout.any_length


class ReplyPlanner:
    """Makes the plan of each round of one job.

    Parameters
    ----------
    scheme : Scheme
        That of the job.
    workspace : Workspace
        The threads and memory of the reducers.
    """

    def __init__(self, scheme: Scheme, workspace: Workspace) -> None:
        self._scheme = scheme
        self._spec = scheme.spec
        self._codec = scheme.create_codec()
        self._rule = scheme.spec.aggregation.rule
        self._workspace = workspace
        # A masked update or a sum of updates cannot be clipped.
        self._clip_norm = None if self._codec.additive else self._spec.aggregation.clip_norm

    def plan(self, stored: StoredVersion) -> ReplyPlan:
        """Return the plan of the round that starts from this global model."""
        request = self._read_request(stored)
        # Replies are checked against a base: the global model, or, for a strategy's request, the
        # blank reply that the workers fill in.
        if request is None:
            base = BaseVersion(stored.checked, open_reader(stored.path))
        else:
            base = _blank_reply(request)

        strategy_needs_each_reply = request is not None and not request.call.is_additive
        keeps_replies = self._rule.needs_each_update or strategy_needs_each_reply
        # A worker of a simulation then uploads its clients' single replies together, as a bundle.
        has_bundles = keeps_replies and self._spec.simulation is not None
        return ReplyPlan(
            base=base,
            formats=self._bundle_formats(base) if has_bundles else self._formats(base),
            codec=self._codec,
            clip_norm=self._clip_norm,
            reducer=self._reducer(base, stored),
            keeps_replies=keeps_replies,
            has_bundles=has_bundles,
            is_model_update=request is None or request.is_model_update,
        )

    def _read_request(self, stored: StoredVersion) -> RequestFile | None:
        """Return the strategy's request in a global model, or None if the round just trains it."""
        if self._spec.strategy is None or REQUEST not in stored.checked.layout.indices:
            return None
        return RequestFile.read(WeightsFile(bytearray(stored.path.read_bytes())))

    def _formats(self, base: BaseVersion) -> dict[str, ReplyFormat]:
        codec = self._codec
        # Masked updates and partial sums cannot be mixed with plain weights.
        if codec.additive:
            return {UNCOMPRESSED: self._format(base, codec)}
        # A worker that does not implement the job's compression sends plain weights.
        formats = {UNCOMPRESSED: self._format(base, PLAIN)}
        if codec.compression:
            formats[codec.compression] = self._format(base, codec)
        return formats

    def _bundle_formats(self, base: BaseVersion) -> dict[str, ReplyFormat]:
        single = self._format(base, PLAIN)
        max_bytes = self._spec.clients * single.max_bytes
        limit_text = f"{single.limit_text} for each client"
        return {UNCOMPRESSED: ReplyFormat(base, max_bytes, limit_text, self._codec)}

    def _format(self, base: BaseVersion, codec: Codec) -> ReplyFormat:
        """Return the format of replies in this codec, with the size limit that follows from it."""
        if codec is not PLAIN:
            size_bytes = codec.size(base.layout)
            source = "the job's encoding"
        elif base.layout.any_length:
            size_bytes = _MAX_CONCAT_BYTES
            source = "the reduction concat"
        else:
            size_bytes = base.layout.file_bytes
            source = "the global model"
        return ReplyFormat(
            base,
            max_bytes=size_bytes + _MAX_EXTRA_BYTES,
            limit_text=f"{source} allows {size_bytes}",
            codec=codec,
            max_norm=self._spec.aggregation.max_norm,
            limits_sums=self._has_exact_sums(base),
            is_clipped=self._clip_norm is not None,
        )

    def _has_exact_sums(self, base: BaseVersion) -> bool:
        keeps_files = self._rule.needs_each_update or base.layout.any_length
        return self._scheme.has_exact_sums and not keeps_files

    def _reducer(self, base: BaseVersion, stored: StoredVersion) -> RoundAggregation:
        """Start the next round's aggregation, with the server optimizer's stored state, if any."""
        optimizer_state = None
        if stored.optimizer is not None:
            optimizer_state = StoredFile(stored.optimizer, open_reader(stored.algorithm_state_path))
        accumulator = self._scheme.begin_accumulator(base, stored.version + 1, self._workspace)
        return self._rule.begin(base, accumulator, optimizer_state)


def _blank_reply(request: RequestFile) -> BaseVersion:
    """Return the file that workers overwrite with their reply, as the base of the round."""
    body = request.blank_reply().body
    return BaseVersion(CheckedLayout(request.reply_layout), memory_reader(body), memory=body)
