"""How the updates of a round become an aggregate: the interface, and the plain protocol, in which
each worker uploads its update.
"""

# ruff: noqa: ARG002 - the arguments are for subclasses

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore.engine import messages as msg
from fedcore.engine.feature import Feature
from fedcore.engine.sampling import sample_workers
from fedcore.protocol.reasons import Result

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from fedcore.engine.membership import Worker
    from fedcore.engine.round import Round
    from fedcore.metrics.pooling import ClientMetrics
    from fedcore.protocol.messages import Hello, SumAnswer, TaskOrder, UpdateReport
    from fedcore.protocol.reasons import Outcome


class Aggregate(NamedTuple):
    """Returned by a protocol when the round can close."""

    outcome: Outcome
    opening: Any = None
    """What the aggregator needs to decode the sum, see `AggregateRound`."""


class RoundProtocol(Feature, ABC):
    """Decides how accepted answers become an aggregate. A job has exactly one.

    A protocol may need an *exchange*: further orders and answers after the workers have trained or
    evaluated, such as the key sharing and unmasking of secure aggregation. The workers in an
    exchange are its *members*. A protocol without an exchange implements only the abstract methods.
    """

    requirement = "the round protocol needs them"
    """The explanation in a job's end message if enough workers remain, but too few of them pass
    `count_usable`."""
    evaluates_once = False
    """If True, skip the final evaluation of a model that has already been evaluated."""

    @abstractmethod
    def verify(self, worker: Worker, report: UpdateReport) -> str:
        """Return why a report violates the protocol, or an empty string."""

    @abstractmethod
    def accept(self, worker: Worker, event: msg.SubmitUpdate, arrived: float) -> None:
        """Accept a valid answer for the open round, with its time of arrival."""

    @abstractmethod
    def conclude(self, current: Round, outcome: Outcome, now: float) -> Aggregate | None:
        """Return the aggregate of a round that has enough answers, or enter ``Stage.SUMMING`` to
        start an exchange and return None.
        """

    def redact_hello(self, hello: Hello) -> Hello:
        """Return an admitted registration without the fields that the job must not publish."""
        return hello

    def redact_report(self, report: UpdateReport) -> UpdateReport:
        """Return a report without the fields that the job must not publish.

        The engine and the features see only the result.
        """
        return report

    def sample(self, current: Round, now: float) -> list[Worker]:
        """Return the live workers to add to the round's participants."""
        return sample_workers(self.state, current, now)

    def count_usable(self, indexes: Collection[int]) -> int:
        """Return how many updates would count towards the quorum if exactly these
        workers answered.
        """
        return len(indexes)

    def judge(self, worker: Worker, report: UpdateReport | None, *, upload: bool) -> Result | None:
        """Return whether an answer is accepted, stale or a duplicate, or None to let the engine
        decide.

        ``report`` is None if the worker is only starting its upload.
        """
        return None

    # -- the exchange ------------------------------------------------------------------------------

    @property
    def members(self) -> Collection[int] | None:
        """Indexes of the workers that take part in the exchange; None if there is no exchange."""
        return None

    def order_for(self, index: int) -> TaskOrder | None:
        """Return the next order of a member, if it has one."""
        return None

    def describe_waiting(self) -> dict[int, str]:
        """Return what the exchange is waiting for, by the index of each member that has yet to
        answer.
        """
        return {}

    def accept_step(self, index: int, answer: SumAnswer) -> None:
        """Accept a member's answer to an order from `order_for`."""

    def reject_upload(self, index: int) -> bool:
        """Handle a member's invalid upload: stop waiting for it, and return whether the exchange
        was waiting for it.
        """
        return False

    def has_updates(self) -> bool:
        """Return whether an update has arrived in the open round."""
        return (
            self.state.round is not None
            and self.state.round_open
            and bool(self.state.round.counted)
        )

    def advance(self, current: Round, now: float) -> Aggregate | None:
        """Continue the exchange, and return the aggregate once it is complete."""
        return None

    def on_stored(self) -> None:
        """Continue the exchange now that its sum is on disk (`SumIsDurable`)."""

    def resume(self, now: float) -> bool:
        """Continue an exchange that a restart has interrupted, and return whether there was one."""
        return False

    def reset(self) -> None:
        """Discard the current exchange, if any."""

    def combine_evaluations(self, deferred: Mapping[int, SumAnswer]) -> None:
        """Start an exchange for the deferred evaluations of the final model, if that
        is possible.
        """

    def evaluations(self) -> dict[int, ClientMetrics]:
        """Return the metrics from the exchange that `combine_evaluations` started, by index."""
        return {}


class PlainRounds(RoundProtocol):
    """Each update is added to the aggregate as it arrives."""

    def verify(self, worker: Worker, report: UpdateReport) -> str:
        """Refuse the messages of other protocols."""
        return (
            ""
            if report.sum is None
            else "it is for secure aggregation, which this job does not use"
        )

    def accept(self, worker: Worker, event: msg.SubmitUpdate, arrived: float) -> None:
        """Add the update."""
        self.state.emit(
            msg.Merge(event.report.upload, worker.name, event.report.samples, worker.index)
        )
        self.state.record_update(
            worker,
            event.round,
            Result.ACCEPTED,
            arrived,
            size_bytes=event.size_bytes,
            report=event.report,
        )

    def conclude(self, current: Round, outcome: Outcome, now: float) -> Aggregate:
        """Close the round at once."""
        return Aggregate(outcome)
