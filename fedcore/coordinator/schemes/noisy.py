"""The scheme of a job with client-level privacy: the coordinator publishes only a noisy mean."""

# ruff: noqa: ARG002 - the signatures of the base class

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.aggregation.tensors.update import is_trained
from fedcore.coordinator.errors import StartupError
from fedcore.coordinator.schemes.scheme import SUM_BYTES, Scheme, SumSizes
from fedcore.engine.scheme_traits import SchemeTraits
from fedcore.privacy.client_level.curator import Curator, NoisyMean
from fedcore.privacy.client_level.rounds import ClientPrivateRounds
from fedcore.protocol.errors import AccountingError
from fedcore.simulation.rounds import SecretlySampledRounds

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.aggregation.exact_mean import Workspace
    from fedcore.aggregation.tensors.model_file import BaseVersion
    from fedcore.aggregation.tensors.safetensors_header import Layout
    from fedcore.engine.state import SharedState
    from fedcore.privacy.secure_aggregation.exchange import HeldSum
    from fedcore.protocol.events import PrivacyAccounted
    from fedcore.protocol.lineage import Lineage


class NoisyScheme(Scheme):
    """Clips each update, and adds noise to their sum."""

    traits = SchemeTraits(shows_single_workers=False)

    curator: Curator
    """Set by `open_ledger`."""

    def open_ledger(
        self, path: Path, job: str, run_id: str, version: int, earlier: Lineage | None = None
    ) -> None:
        """Read the ledger, and calibrate the noise."""
        try:
            self.curator = Curator(self.spec, path, job, run_id, version, earlier)
        except AccountingError as error:
            raise StartupError(f"spec.privacy: {error}") from None

    def describe_accounting(self) -> PrivacyAccounted:
        """Return the event with the noise, and the lineage that `open_ledger` has got."""
        return self.curator.describe_start()

    def create_protocol(
        self, state: SharedState, held: HeldSum | None, rollbacks: int
    ) -> ClientPrivateRounds:
        """Return the protocol that removes what reports say about single clients."""
        return ClientPrivateRounds(state, self.curator)

    def create_simulation(self, state: SharedState) -> SecretlySampledRounds:
        """Return the feature that samples simulated clients in secret."""
        return SecretlySampledRounds(state, self.curator)

    def _begin_mean(self, base: BaseVersion, round_number: int, workspace: Workspace) -> NoisyMean:
        return NoisyMean(base, self.curator, workspace.create_store())

    def sum_sizes(self, layout: Layout, *, has_one_pass: bool) -> SumSizes:
        """Return the size of the sum of clipped deltas."""
        values = sum(tensor.values for tensor in layout.tensors if is_trained(layout, tensor))
        return SumSizes(running=values * SUM_BYTES)
