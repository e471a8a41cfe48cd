"""A job's algorithm, followed by its server optimizer if it has one."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fedcore.aggregation.interface import SingleUpdateAlgorithm
from fedcore.aggregation.single_updates import UpdateCollector
from fedcore.aggregation.tensors.model_file import SafetensorsWriter

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.aggregation.exact_mean import Mean
    from fedcore.aggregation.interface import Algorithm, RoundAggregation
    from fedcore.aggregation.server_optimizers import ServerOptimizer
    from fedcore.aggregation.tensors.model_file import (
        BaseVersion,
        CheckedLayout,
        StoredFile,
        UpdateFile,
        Write,
    )
    from fedcore.aggregation.tensors.safetensors_header import Layout


@dataclass(frozen=True, slots=True)
class AggregationRule:
    """How the updates of a round become the next global model."""

    algorithm: Algorithm
    optimizer: ServerOptimizer | None = None
    parameters: Mapping[str, str] = field(default_factory=dict)
    """``spec.aggregation.parameters``: those of the algorithm and of the optimizer."""

    @property
    def needs_each_update(self) -> bool:
        """Whether the files of updates are needed until `RoundAggregation.finish` has returned."""
        return isinstance(self.algorithm, SingleUpdateAlgorithm)

    @property
    def keeps_state(self) -> bool:
        """Whether each checkpoint includes a state file."""
        return self.optimizer is not None

    @property
    def min_updates(self) -> int:
        """The minimum number of updates per round."""
        return self.algorithm.min_updates(self._algorithm_parameters)

    @property
    def _algorithm_parameters(self) -> dict[str, str]:
        defaults = self.algorithm.defaults
        return {name: self.parameters.get(name, defaults[name]) for name in defaults}

    def check_parameters(self) -> list[str]:
        """Return the problems with the parameters, each as ``NAME: problem``."""
        owner = self.algorithm.name  # named in the message about an unknown parameter
        known = list(self.algorithm.defaults)
        invalid = self.algorithm.check_parameters(self._algorithm_parameters)
        if self.optimizer is not None:
            owner = self.optimizer.name
            known += self.optimizer.defaults
            invalid += self.optimizer.check_parameters(self.parameters)

        choices = ", ".join(known) or "no parameters"
        unknown = [name for name in self.parameters if name not in known]
        return [f"{name}: {owner} has {choices}" for name in unknown] + invalid

    def state_bytes(self, layout: Layout) -> int:
        """Return the size of the state file of a checkpoint, for a model with this layout."""
        return 0 if self.optimizer is None else self.optimizer.state_bytes(layout)

    def collect(self, base: BaseVersion, seed: str) -> Mean:
        """Return the accumulator of an algorithm that `needs_each_update`."""
        algorithm = self.algorithm
        assert isinstance(algorithm, SingleUpdateAlgorithm)
        parameters = self._algorithm_parameters
        return UpdateCollector(base, lambda updates: algorithm.combine(updates, parameters, seed))

    def begin(
        self, base: BaseVersion, accumulator: Mean, state: StoredFile | None = None
    ) -> RoundAggregation:
        """Start the aggregation of a round.

        Parameters
        ----------
        base : BaseVersion
            The version from which the workers train. It must stay readable until
            `RoundAggregation.finish` has returned.
        accumulator : Mean
            Combines the updates. The job's scheme provides it.
        state : StoredFile, optional
            What the previous round wrote with ``write_state``; None in the first round.
        """
        if self.optimizer is None:
            return _MeanRound(base, accumulator)
        return self.optimizer.begin(base, self.parameters, state, accumulator)


class _MeanRound:
    """A `RoundAggregation` that writes the accumulator's result as the new global model."""

    def __init__(self, base: BaseVersion, mean: Mean) -> None:
        self._base = base
        self._mean = mean

    def add(self, *updates: UpdateFile) -> None:
        self._mean.add(*updates)

    def finish(
        self, write: Write, write_state: Write | None = None, *, last: Sequence[UpdateFile] = ()
    ) -> CheckedLayout:
        del write_state  # without a server optimizer, there is no state to write
        # This raises if there are no updates, so it must come before the header is written.
        pieces = self._mean.pieces(*last)
        writer = SafetensorsWriter(self._base.layout, write)
        for piece in pieces:
            writer.append(piece.raw)
        return writer.finish()
