"""The interface of an exchange: further orders and answers after the workers' reports."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Collection

    from fedcore.engine.inputs_and_effects import SubmitUpdate
    from fedcore.engine.membership import Worker
    from fedcore.engine.round import Round
    from fedcore.metrics.pooling import ClientMetrics
    from fedcore.protocol.messages import Order
    from fedcore.protocol.reasons import Outcome


class Conclusion(NamedTuple):
    """The decision that a round can close."""

    outcome: Outcome
    opening: Any = None
    """What the aggregator needs to decode the sum, see `AggregateRound`."""


class WorkerExchange(ABC):
    """Collects the results that workers have deferred, as secure aggregation does.

    A `RoundProtocol` creates one for a round, or for the evaluation of the final model. While it
    is `SharedState.exchange`, the engine takes the workers' orders from it, and hands it their
    answers. The workers in it are its *members*.
    """

    @property
    @abstractmethod
    def members(self) -> Collection[int]:
        """Indexes of the workers whose answers may still be needed."""

    @property
    @abstractmethod
    def has_updates(self) -> bool:
        """Whether any member has uploaded a valid update."""

    @abstractmethod
    def order_for(self, index: int) -> Order | None:
        """Return the next order of a member, if it has one."""

    @abstractmethod
    def describe_waiting(self) -> dict[int, str]:
        """Return what the exchange is waiting for, by the index of the member that owes it."""

    @abstractmethod
    def accept(self, worker: Worker, submission: SubmitUpdate, arrived: float) -> None:
        """Accept an `ExchangeStep` or a valid `UploadedUpdate`, with its time of arrival."""

    @abstractmethod
    def reject_upload(self, index: int) -> bool:
        """Stop waiting for a member whose upload is invalid, and return whether it was awaited."""

    @abstractmethod
    def advance(self, current: Round, now: float) -> Conclusion | None:
        """Continue the exchange of a round, and return the conclusion once it is complete."""

    @abstractmethod
    def on_durable(self) -> None:
        """Continue now that `PersistSum` has been carried out."""

    @abstractmethod
    def evaluations(self) -> dict[int, ClientMetrics]:
        """Return the metrics of the final model, by index."""
