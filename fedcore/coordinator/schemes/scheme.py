"""The interface of a scheme."""

# ruff: noqa: ARG002 - the arguments are for subclasses

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore.aggregation.codecs.codec import PLAIN
from fedcore.aggregation.codecs.partial_sums import PartialSumCodec
from fedcore.aggregation.codecs.quantization import Quantization
from fedcore.aggregation.tensors.errors import InvalidResultError
from fedcore.engine.scheme_traits import SchemeTraits
from fedcore.protocol.events import PrivacyAccounted
from fedcore.protocol.lineage import Lineage

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from fedcore.aggregation.codecs.codec import Codec
    from fedcore.aggregation.exact_mean import Mean, Workspace
    from fedcore.aggregation.tensors.model_file import BaseVersion, UpdateFile
    from fedcore.aggregation.tensors.request import RequestFile
    from fedcore.aggregation.tensors.safetensors_header import Layout
    from fedcore.coordinator.storage.held_sums import HeldSums
    from fedcore.coordinator.storage.run_storage import RunStorage
    from fedcore.engine.feature import Feature
    from fedcore.engine.round_protocol import RoundProtocol
    from fedcore.engine.state import SharedState
    from fedcore.privacy.secure_aggregation.exchange import HeldSum
    from fedcore.privacy.secure_aggregation.secure_sum import SecureSum
    from fedcore.protocol.events import PrecisionLost
    from fedcore.spec import Spec

SUM_BYTES = 8
"""Size of the running sum of one value, or of one masked word."""


class SumSizes(NamedTuple):
    """The bytes that the sums of a round take."""

    running: int
    """In memory, as far as they fit."""
    stored: int = 0
    """On disk, to survive a restart."""


class Scheme(ABC):
    """Owns a job's round protocol, its codec, its accumulator, and what these need on disk."""

    traits = SchemeTraits()
    has_exact_sums = False
    """Whether its sums grow with the range of an update's values, which then has to be limited."""
    needs_sha256 = False
    """Whether workers compare the SHA-256 of each global model, because the fast checksum of its ID
    could be forged."""

    def __init__(self, spec: Spec) -> None:
        self.spec = spec

    # -- opening a run -----------------------------------------------------------------------------

    def open_held_sums(self, storage: RunStorage) -> HeldSums | None:
        """Return where the sum of an open round survives a restart; None if it does not."""
        return None

    def open_ledger(  # noqa: B027 - optional
        self, path: Path, job: str, run_id: str, version: int, earlier: Lineage | None = None
    ) -> None:
        """Read what a run with this many rounds has spent, if the coordinator keeps a budget.

        ``earlier`` has the runs that have trained the start file. Raises `StartupError` if the
        ledger cannot be used.
        """

    def describe_accounting(self) -> PrivacyAccounted | None:
        """Return the event that says what the job's epsilon covers, if there is any doubt."""
        if self.spec.privacy is None or self.spec.task.initial_weights is None:
            return None
        # Each worker accounts for its own records, and knows nothing of the start file.
        return PrivacyAccounted(earlier=Lineage.empty(complete=False))

    # -- the rounds --------------------------------------------------------------------------------

    @abstractmethod
    def create_protocol(
        self, state: SharedState, held: HeldSum | None, rollbacks: int
    ) -> RoundProtocol:
        """Return the engine's round protocol; see `build_engine` for the arguments."""

    def create_simulation(self, state: SharedState) -> Feature:
        """Return the feature that samples simulated clients."""
        from fedcore.simulation.rounds import SimulatedRounds

        return SimulatedRounds(state)

    def create_codec(self) -> Codec:
        """Return the codec of the uploads."""
        if self.spec.simulation is not None:
            return PartialSumCodec()
        return Quantization() if self.spec.transport.compression else PLAIN

    def begin_accumulator(self, base: BaseVersion, round_number: int, workspace: Workspace) -> Mean:
        """Return what combines a round's updates, as the job's algorithm needs them.

        Raises `InvalidResultError` if it needs each update, and this scheme protects them.
        """
        if self.spec.aggregation.rule.needs_each_update:
            return self._collect_updates(base, round_number)
        return self._begin_mean(base, round_number, workspace)

    @abstractmethod
    def _begin_mean(self, base: BaseVersion, round_number: int, workspace: Workspace) -> Mean:
        """Return the accumulator of a round's weighted mean."""

    def _collect_updates(self, base: BaseVersion, round_number: int) -> Mean:
        """Refuse to show the algorithm each update. A scheme that may do so overrides this."""
        # Validation already refuses such a job. This is a second line of defense.
        raise InvalidResultError(
            f"{self.spec.aggregation.algorithm} needs each update, but this job protects them; "
            "set aggregation.algorithm to fedavg"
        )

    def check_request(self, request: RequestFile) -> None:  # noqa: B027 - optional
        """Raise `StrategyFailedError` if the replies to a request cannot be added up faithfully."""

    def find_lost_precision(self, round_number: int) -> PrecisionLost | None:
        """Return an event if the mean that has just been taken is imprecise."""
        return None

    # -- a sum that is opened in further steps; only a protocol that has these asks for them -------

    def hold_sum(self, last: Sequence[UpdateFile], state: Mapping[str, Any]) -> None:
        """Add the last updates, and store the sum of the open round with the engine's state."""
        raise NotImplementedError

    def resume_sum(self, updates: Sequence[tuple[int, int]]) -> None:
        """Continue with the stored sum, given the index and weight of each worker in it."""
        raise NotImplementedError

    def open_sum(self, answers: SecureSum) -> None:
        """Make the stored sum readable with the workers' answers."""
        raise NotImplementedError

    # -- the disk ----------------------------------------------------------------------------------

    def upload_bytes(self, layout: Layout) -> int:
        """Return the size of a stored upload, for a model with this layout."""
        return layout.file_bytes

    @abstractmethod
    def sum_sizes(self, layout: Layout, *, has_one_pass: bool) -> SumSizes:
        """Return the size of a round's sums, for a model with this layout.

        With ``has_one_pass``, all updates are added in the pass that writes the new model, or the
        stored sum.
        """
