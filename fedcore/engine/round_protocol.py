"""How the updates of a round become an aggregate: the interface, and the plain protocol."""

# ruff: noqa: ARG002 - the arguments are for subclasses

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.exchange import Conclusion
from fedcore.engine.feature import Feature
from fedcore.engine.report_kinds import UploadedUpdate, sum_answer_of
from fedcore.engine.sampling import sample_workers
from fedcore.protocol.reasons import Result

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from fedcore.engine.exchange import WorkerExchange
    from fedcore.engine.membership import Worker
    from fedcore.engine.report_kinds import ReportKind
    from fedcore.engine.round import Round
    from fedcore.protocol.messages import SumAnswer
    from fedcore.protocol.reasons import Outcome


class RoundProtocol(Feature, ABC):
    """Decides how the reports of a round become an aggregate. A job has exactly one.

    A report passes through `screen`, `judge` and `accept`. When the round has enough of them,
    `conclude` closes it, or begins a `WorkerExchange`.
    """

    @abstractmethod
    def screen(self, worker: Worker, submission: msg.SubmitUpdate) -> msg.SubmitUpdate:
        """Return a submission as the engine and the features may see it.

        Remove what the job must not publish, and mark a violation of the protocol with
        `SubmitUpdate.with_violation`. Nothing has been recorded before this call.
        """

    def judge(self, worker: Worker, kind: ReportKind | None) -> Result | None:
        """Return whether a report is accepted, stale or a duplicate; None lets the engine decide.

        ``kind`` is None if the worker is only starting its upload.
        """
        return None

    @abstractmethod
    def accept(self, worker: Worker, submission: msg.SubmitUpdate, arrived: float) -> None:
        """Accept a valid report for the open round, with its time of arrival."""

    @abstractmethod
    def conclude(self, current: Round, outcome: Outcome) -> Conclusion | WorkerExchange:
        """Conclude a round that has enough reports, or return the exchange that has to follow."""

    def sample(self, current: Round, now: float) -> list[Worker]:
        """Return the live workers to add to the round's participants."""
        return sample_workers(self.state, current, now)

    def count_usable(self, indexes: Collection[int]) -> int:
        """Return how many updates would count towards the quorum if these workers answered."""
        return len(indexes)

    def describe_requirement(self) -> str:
        """Say why a job ends in which enough workers remain, but too few pass `count_usable`."""
        return "the round protocol needs them"

    def resume(self, now: float) -> bool:
        """Continue an exchange that a restart has interrupted, and return whether there was one."""
        return False

    def combine_evaluations(self, offers: Mapping[int, SumAnswer]) -> WorkerExchange | None:
        """Return the exchange that collects the deferred evaluations of the final model."""
        return None


class PlainRounds(RoundProtocol):
    """Each worker uploads its update, which is added to the aggregate as it arrives."""

    def screen(self, worker: Worker, submission: msg.SubmitUpdate) -> msg.SubmitUpdate:
        """Refuse the messages of other protocols."""
        if sum_answer_of(submission.kind) is None:
            return submission
        return submission.with_violation(
            "it is for secure aggregation, which this job does not use"
        )

    def accept(self, worker: Worker, submission: msg.SubmitUpdate, arrived: float) -> None:
        """Add the update."""
        assert isinstance(submission.kind, UploadedUpdate)
        upload = submission.kind.upload
        weight = self.state.spec.weighting.weight(submission.content)
        self.state.emit(msg.Merge(upload, worker.name, weight, worker.index))
        self.state.record_submission(worker, submission, Result.ACCEPTED, arrived)

    def conclude(self, current: Round, outcome: Outcome) -> Conclusion:
        """Close the round at once."""
        return Conclusion(outcome)
