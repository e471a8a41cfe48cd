"""The scheme of a job whose coordinator may see each update."""

# ruff: noqa: ARG002 - the signatures of the base class

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.aggregation.exact_mean import ExactMean
from fedcore.coordinator.schemes.scheme import SUM_BYTES, Scheme, SumSizes
from fedcore.engine.round_protocol import PlainRounds

if TYPE_CHECKING:
    from fedcore.aggregation.exact_mean import Mean, Workspace
    from fedcore.aggregation.tensors.model_file import BaseVersion
    from fedcore.aggregation.tensors.safetensors_header import Layout
    from fedcore.engine.state import SharedState
    from fedcore.privacy.secure_aggregation.exchange import HeldSum

_DOUBLE_SUM_BYTES = 24
"""Size of the exact sum of one float64."""


class PlainScheme(Scheme):
    """Gives an algorithm the exact mean, or each update."""

    has_exact_sums = True

    def create_protocol(
        self, state: SharedState, held: HeldSum | None, rollbacks: int
    ) -> PlainRounds:
        """Return the protocol in which each worker uploads its update."""
        return PlainRounds(state)

    def _begin_mean(self, base: BaseVersion, round_number: int, workspace: Workspace) -> Mean:
        return ExactMean(base, workspace)

    def _collect_updates(self, base: BaseVersion, round_number: int) -> Mean:
        return self.spec.aggregation.rule.collect(base, seed=f"{self.spec.seed}:{round_number}")

    def sum_sizes(self, layout: Layout, *, has_one_pass: bool) -> SumSizes:
        """Return the size of the running sums that are kept while updates arrive.

        There are none if one pass over the model adds all updates, or if each update is kept.
        """
        if has_one_pass or self.spec.aggregation.rule.needs_each_update:
            return SumSizes(running=0)
        sizes = [
            tensor.values * (_DOUBLE_SUM_BYTES if tensor.dtype == "F64" else SUM_BYTES)
            for tensor in layout.tensors
        ]
        return SumSizes(running=sum(sizes))
