"""The scheme of a job with secure aggregation: the coordinator learns only the sum of updates."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore._util.text import first_names
from fedcore.aggregation.tensors.dtypes import DtypeKind, dtype_of
from fedcore.coordinator.errors import StrategyFailedError
from fedcore.coordinator.schemes.scheme import SUM_BYTES, Scheme, SumSizes
from fedcore.coordinator.storage.checkpoints import open_reader
from fedcore.engine.scheme_traits import SchemeTraits
from fedcore.privacy.secure_aggregation.encoding import SecureCodec, UploadFormat, exact_digits
from fedcore.privacy.secure_aggregation.mean import MaskedMean
from fedcore.privacy.secure_aggregation.rounds import SecureRounds
from fedcore.protocol.events import PrecisionLost

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.aggregation.exact_mean import Workspace
    from fedcore.aggregation.tensors.model_file import BaseVersion, UpdateFile
    from fedcore.aggregation.tensors.request import RequestFile
    from fedcore.aggregation.tensors.safetensors_header import Layout
    from fedcore.coordinator.storage.held_sums import HeldSums
    from fedcore.coordinator.storage.run_storage import RunStorage
    from fedcore.engine.state import SharedState
    from fedcore.privacy.secure_aggregation.exchange import HeldSum
    from fedcore.privacy.secure_aggregation.secure_sum import SecureSum
    from fedcore.spec import Spec

_TENSORS_IN_EVENT = 20
_LISTED_TENSORS = 5
_DIGIT_BYTES = 4
"""Size of one digit of an exact value in a masked upload."""


class MaskedScheme(Scheme):
    """Adds up masked updates, and removes the masks from their sum with the workers' help."""

    traits = SchemeTraits(offers_keys_first=True, sums_metrics=True, has_fixed_sample=True)
    needs_sha256 = True

    _held_sums: HeldSums
    """Set by `open_held_sums`."""
    _mean: MaskedMean
    """The sum of the open round."""

    def __init__(self, spec: Spec) -> None:
        super().__init__(spec)
        assert spec.encoding is not None
        self._encoding = spec.encoding

    def open_held_sums(self, storage: RunStorage) -> HeldSums:
        """Return where the masked sum is stored before any worker helps to unmask it."""
        self._held_sums = storage.held_sums()
        return self._held_sums

    def create_protocol(
        self, state: SharedState, held: HeldSum | None, rollbacks: int
    ) -> SecureRounds:
        """Return the protocol of secure aggregation."""
        return SecureRounds(state, held, rollbacks)

    def create_codec(self) -> SecureCodec:
        """Return the codec of masked integers."""
        return SecureCodec(self._encoding)

    def _begin_mean(self, base: BaseVersion, round_number: int, workspace: Workspace) -> MaskedMean:
        self._mean = MaskedMean(base, self._encoding, self.spec.groups(round_number), workspace)
        return self._mean

    def check_request(self, request: RequestFile) -> None:
        """Refuse a sum over all clients that would be rounded, and lose its small values."""
        sections = UploadFormat(request.reply_layout, self._encoding).sections
        # Find the summed tensors that would be rounded: those whose section has a scale.
        rounded_names = []
        for section in sections:
            is_summed = request.call.reply[section.tensor.name].reduce == "sum"
            if is_summed and section.scale is not None:
                rounded_names.append(section.tensor.name)
        if not rounded_names:
            return

        # For the error message, compute the bytes needed to send all floating-point tensors
        # exactly.
        needed_bytes = 0
        for section in sections:
            dtype = dtype_of(section.tensor)
            if dtype.kind is DtypeKind.FLOAT:
                needed_bytes += _DIGIT_BYTES * exact_digits(dtype) * section.tensor.values
        names = first_names(rounded_names, _LISTED_TENSORS)
        raise StrategyFailedError(
            f"secure aggregation would round the sum of {names} from {request.call.method}(); "
            f"start a new run with a transport.exactBytes of at least {needed_bytes}"
        )

    def hold_sum(self, last: Sequence[UpdateFile], state: Mapping[str, Any]) -> None:
        """Store the masked sum of the updates so far and the last ones, with the engine's state."""
        self._held_sums.write(self._mean.dump(*last), state)
        # From here on, the round goes the same way with and without a restart.
        self.resume_sum(self._mean.updates)

    def resume_sum(self, updates: Sequence[tuple[int, int]]) -> None:
        """Continue with the stored sum, given the index and weight of each worker in it."""
        self._mean.load(open_reader(self._held_sums.words), updates)

    def open_sum(self, answers: SecureSum) -> None:
        """Recover the masks of each group's sum. They are removed while the mean is taken."""
        for part in answers.parts:
            masks = answers.recover_masks(part)
            self._mean.open(part.group.number, masks, answers.exponents(part))

    def find_lost_precision(self, round_number: int) -> PrecisionLost | None:
        """Return an event if the scale of some tensors was too coarse for their change."""
        imprecise = sorted(self._mean.imprecise)
        if not imprecise:
            return None
        return PrecisionLost(round=round_number, tensors=imprecise[:_TENSORS_IN_EVENT])

    def upload_bytes(self, layout: Layout) -> int:
        """Return the size of a masked upload."""
        return UploadFormat(layout, self._encoding).size_bytes

    def sum_sizes(self, layout: Layout, *, has_one_pass: bool) -> SumSizes:
        """Return the size of all groups' sums. They are stored in the format of an upload."""
        upload = UploadFormat(layout, self._encoding)
        sections = upload.sections
        # One pass adds the updates straight into the stored sum. Only the exact tensors then have
        # running sums, once they are unmasked.
        if has_one_pass:
            sections = [section for section in sections if section.is_exact]
        words = sum(section.tensor.values * section.digits for section in sections)
        groups = len(self.spec.groups(1))
        return SumSizes(running=groups * words * SUM_BYTES, stored=groups * upload.size_bytes)
