"""The interface of aggregation algorithms. The coordinator knows nothing else about them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.aggregation.exact_mean import Workspace
    from fedcore.aggregation.tensors.model_file import (
        BaseVersion,
        CheckedLayout,
        StoredFile,
        UpdateFile,
        Write,
    )
    from fedcore.aggregation.tensors.safetensors_header import Layout


class Algorithm(Protocol):
    """A value of ``spec.aggregation.algorithm``, with or without a server optimizer."""

    @property
    def name(self) -> str:
        """Name in the job file."""

    @property
    def keeps_updates(self) -> bool:
        """Whether the files of updates are needed until `RoundAggregation.finish` has returned."""

    @property
    def keeps_state(self) -> bool:
        """Whether each checkpoint includes a state file."""

    def check_parameters(self, parameters: Mapping[str, str]) -> list[str]:
        """Return the problems with ``spec.aggregation.parameters``, each as ``NAME: problem``."""

    def min_updates(self, parameters: Mapping[str, str]) -> int:
        """Return the minimum number of updates per round. The job's quorum must not be lower."""

    def state_bytes(self, layout: Layout) -> int:
        """Return the size of the state file of a checkpoint, for a model with this layout."""

    def begin(
        self,
        base: BaseVersion,
        parameters: Mapping[str, str],
        state: StoredFile | None = None,
        workspace: Workspace | None = None,
        seed: str = "",
    ) -> RoundAggregation:
        """Start the aggregation of a round.

        Parameters
        ----------
        base : BaseVersion
            The version from which the workers train. It must stay readable until
            `RoundAggregation.finish` has returned.
        parameters : mapping
            ``spec.aggregation.parameters``. They have passed `check_parameters`.
        state : StoredFile, optional
            What the previous round wrote with ``write_state``; None in the first round.
        workspace : Workspace, optional
            Threads, memory and disk space. All rounds can use the same one, one round at a time.
        seed : str
            Source of any randomness: the job's seed and the round, as ``SEED:ROUND``.

        Raises
        ------
        UnsupportedTensorError
            The algorithm cannot aggregate one of the model's tensors.
        """


class RoundAggregation(Protocol):
    """The aggregation of one round. Only one thread at a time may use it."""

    def add(self, *updates: UpdateFile) -> None:
        """Add updates. The result does not depend on their order.

        Unless the algorithm ``keeps_updates``, their files are not needed after this.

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
            Writes the next bytes of the state, which `Algorithm.begin` gets in the next round. Set
            if the algorithm ``keeps_state``.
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
