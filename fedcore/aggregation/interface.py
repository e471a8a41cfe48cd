"""The interface of aggregation algorithms.

An algorithm only says what it needs: the weighted mean of the updates, or each of them. The job's
scheme (`fedcore.coordinator.schemes`) hands that over, with its masks or noise. So no algorithm can
skip a protection.
"""

# ruff: noqa: ARG002 - the arguments are for subclasses

from __future__ import annotations

from types import MappingProxyType
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from fedcore.aggregation.exact_mean import MeanPiece
    from fedcore.aggregation.single_updates import SingleUpdates
    from fedcore.aggregation.tensors.model_file import CheckedLayout, UpdateFile, Write


class Algorithm:
    """A value of ``spec.aggregation.algorithm`` whose result is the weighted mean.

    Its methods get its own ``spec.aggregation.parameters``, completed by the `defaults`.
    """

    name: str
    """Name in the job file."""
    defaults: Mapping[str, str] = MappingProxyType({})
    """Its parameters, with their default values."""

    def check_parameters(self, parameters: Mapping[str, str]) -> list[str]:
        """Return the problems with their values, each as ``NAME: problem``."""
        return []

    def min_updates(self, parameters: Mapping[str, str]) -> int:
        """Return the minimum number of updates per round. The job's quorum must not be lower."""
        return 1


class SingleUpdateAlgorithm(Algorithm):
    """An algorithm that needs each update, and counts each once.

    A job with it is refused if it has an option that hides the updates, or relies on their weights.
    """

    def combine(
        self, updates: SingleUpdates, parameters: Mapping[str, str], seed: str
    ) -> Iterator[MeanPiece]:
        """Return the pieces of the aggregate, which `SingleUpdates.by_coordinate` makes.

        ``seed`` is the source of any randomness: the job's seed and the round, as ``SEED:ROUND``.
        """
        raise NotImplementedError


class RoundAggregation(Protocol):
    """The aggregation of one round. Only one thread at a time may use it."""

    def add(self, *updates: UpdateFile) -> None:
        """Add updates. The result does not depend on their order.

        Unless the algorithm needs each update, their files are not needed after this.

        Raises
        ------
        UpdateRefusedError
            An update does not match the global model; none of them was added.
        """

    def finish(
        self, write: Write, write_state: Write | None = None, *, last: Sequence[UpdateFile] = ()
    ) -> CheckedLayout:
        """Write the new global model as a complete safetensors file.

        Return what `check_file` would return for that file.

        Parameters
        ----------
        write : callable
            Writes the next bytes of the model.
        write_state : callable, optional
            Writes the next bytes of the state, which `AggregationRule.begin` gets in the next
            round. Set if there is a server optimizer.
        last : sequence of UpdateFile
            Updates to add first. This costs less than `add`, since one pass over the model adds
            them and writes the result.

        Raises
        ------
        NoUpdatesError
            There are no updates; nothing was written.
        InvalidResultError
            The aggregate cannot be stored. The job ends with the message.
        """
