"""Federated averaging: the new global model is the mean of the updates, weighted by their samples.

References
----------
McMahan, Moore, Ramage, Hampson and Aguera y Arcas, Communication-Efficient Learning of Deep
Networks from Decentralized Data, AISTATS 2017, arXiv:1602.05629: the server's part of Algorithm 1.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.aggregation.exact_mean import Workspace
from fedcore.aggregation.tensors.model_file import (
    BaseVersion,
    SafetensorsWriter,
    StoredFile,
    UpdateFile,
    Write,
)
from fedcore.protocol.capabilities import Option

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.aggregation.exact_mean import Mean
    from fedcore.aggregation.interface import RoundAggregation
    from fedcore.aggregation.tensors.model_file import CheckedLayout
    from fedcore.aggregation.tensors.safetensors_header import Layout


class WeightedMean:
    """The algorithm ``fedavg``. It has no parameters and no state."""

    name = "fedavg"
    keeps_updates = False
    keeps_state = False
    weights_by_samples = True
    parameter_names: tuple[str, ...] = ()

    @property
    def option(self) -> Option:
        """What the algorithm needs from a job, and what it rules out. No subclass inherits it."""
        return Option("aggregation.algorithm", (self.name,))

    def check_parameters(self, parameters: Mapping[str, str]) -> list[str]:
        """Return a problem for every parameter."""
        return [f"{name}: {self.name} has no parameters" for name in parameters]

    def min_updates(self, parameters: Mapping[str, str]) -> int:
        """Return 1."""
        del parameters
        return 1

    def state_bytes(self, layout: Layout) -> int:
        """Return 0."""
        del layout
        return 0

    def begin(
        self,
        base: BaseVersion,
        parameters: Mapping[str, str],
        state: StoredFile | None = None,
        workspace: Workspace | None = None,
        seed: str = "",
    ) -> RoundAggregation:
        """Start the aggregation of a round."""
        del state
        mean = self.begin_mean(base, parameters, workspace or Workspace(), seed)
        return _MeanRound(base, mean)

    def begin_mean(
        self, base: BaseVersion, parameters: Mapping[str, str], workspace: Workspace, seed: str
    ) -> Mean:
        """Return the accumulator that combines the updates.

        A server optimizer starts from its result.
        """
        del parameters, seed
        return workspace.begin_mean(base)


class _MeanRound:
    """A `RoundAggregation` that writes the mean as the new global model."""

    def __init__(self, base: BaseVersion, mean: Mean) -> None:
        self._base = base
        self._mean = mean

    def add(self, *updates: UpdateFile) -> None:
        self._mean.add(*updates)

    def finish(
        self, write: Write, write_state: Write | None = None, *, last: Sequence[UpdateFile] = ()
    ) -> CheckedLayout:
        del write_state
        # This raises if there are no updates, so it must come before the header is written.
        pieces = self._mean.pieces(*last)
        writer = SafetensorsWriter(self._base.layout, write)
        for piece in pieces:
            writer.append(piece.raw)
        return writer.finish()
