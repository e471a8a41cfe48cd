"""The client's side of the round protocol, which decides in what form an update leaves."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.client.errors import WorkerExitError

if TYPE_CHECKING:
    from collections.abc import Collection

    from fedcore.aggregation.codecs.codec import Codec
    from fedcore.client.lifecycle import Contribution
    from fedcore.protocol.messages import Order, OrderKind, SumAnswer, SumOrder, UpdateReport
    from fedcore.protocol.sums import Addend


class Protection:
    """The plain protocol: updates are sent in the clear.

    Secure aggregation overrides every method.
    """

    kinds: frozenset[OrderKind] = frozenset()
    """The protocol's own kinds of orders, which `answer` carries out."""
    hides_metrics = False
    codec: Codec | None = None
    """If set, this codec replaces the job's."""

    def offer_total(self, name: str, addend: Addend) -> SumAnswer:
        """Keep the values of a sum across sites, and offer keys. Only for `hides_metrics`."""
        raise NotImplementedError

    def mask_total(self, order: SumOrder) -> SumAnswer:  # noqa: ARG002 - for subclasses
        """Return those values under their masks."""
        raise WorkerExitError.invalid("the job has no secure aggregation, but a sum has masks")

    def begin(self, order: Order, model: memoryview | None) -> Order:  # noqa: ARG002 - for subclasses
        """Inspect an order before the task can modify its model, and return the order to carry out.

        ``model`` is None if the order is to create the initial weights.
        """
        return order

    def seal(self, order: Order, contribution: Contribution) -> Contribution:  # noqa: ARG002 - for subclasses
        """Return what to send for a result of training or evaluation.

        A protocol may hold the result back, and send keys instead.
        """
        return contribution

    def take_metrics(self, report: UpdateReport) -> UpdateReport:
        """Keep a report's metrics for a masked sum, and return the report with their names.

        The gate then removes the values.
        """
        return report

    def answer(self, order: Order) -> Contribution:
        """Carry out an order of one of the protocol's own `kinds`."""
        raise WorkerExitError.invalid(
            f"the job has no secure aggregation, but the coordinator orders {order.kind}"
        )

    def summed_with(self, counted: Collection[int]) -> list[int]:
        """Return the members of the current sum, given those that the coordinator has counted."""
        return sorted(counted)

    def forget(self) -> None:
        """Discard the update that `seal` has held back."""
