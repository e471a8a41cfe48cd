"""Decide on what workers submit: their uploads and their reports."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.hopeless_jobs import note_failure
from fedcore.engine.repeated_failures import Failure
from fedcore.engine.report_kinds import (
    CompletedOrder,
    DeclinedOrder,
    DeferredResult,
    ExchangeStep,
    UploadedUpdate,
    sum_answer_of,
)
from fedcore.engine.sample_counts import is_valid_sample_count
from fedcore.engine.state import Stage
from fedcore.metrics.pooling import find_problem
from fedcore.protocol.messages import ReportContent, SubmitReply
from fedcore.protocol.reasons import Rejection, Result

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.engine.evaluators import Evaluators
    from fedcore.engine.feature import Feature
    from fedcore.engine.final_orders import FinalOrders
    from fedcore.engine.initialization import Initialization
    from fedcore.engine.membership import Worker
    from fedcore.engine.report_kinds import ReportKind
    from fedcore.engine.round_protocol import RoundProtocol
    from fedcore.engine.state import SharedState
    from fedcore.engine.training import TrainingRounds


class Submissions:
    """Checks each upload and report, and hands it to the stage that has ordered it."""

    def __init__(
        self,
        state: SharedState,
        protocol: RoundProtocol,
        features: Sequence[Feature],
        *,
        initialization: Initialization,
        training: TrainingRounds,
        evaluators: Evaluators,
        final: FinalOrders,
    ) -> None:
        """Keep the stages to which reports are handed."""
        self._state = state
        self._protocol = protocol
        self._features = features
        self._initialization = initialization
        self._training = training
        self._evaluators = evaluators
        self._final = final

    # -- uploads -----------------------------------------------------------------------------------

    def offer_upload(self, worker: Worker, offer: msg.OfferUpload, now: float) -> msg.UploadAnswer:
        """Return whether an update is still needed, before its body is read."""
        # The update may be on its way already, so its claim counts even if it is turned away.
        if offer.report is not None and offer.report.claimed_epsilon:
            claim = ReportContent(base=offer.base, claimed_epsilon=offer.report.claimed_epsilon)
            for feature in self._features:
                feature.on_report(worker, offer.round, claim)
        verdict = self._judge(worker, offer.round, offer.base, kind=None)
        if verdict is Result.ACCEPTED:
            return msg.UploadAnswer(str(verdict))
        self._state.record_update(worker, offer.round, verdict, now)
        return msg.UploadAnswer(str(verdict), self._training.explain(worker, verdict))

    def reject_upload(self, worker: Worker, rejected: msg.RejectUpload, now: float) -> None:
        """Handle an upload whose body is invalid."""
        failed_check = msg.FailedCheck(rejected.reason, rejected.detail)
        self._reject(worker, rejected.round, failed_check, now, rejected.size_bytes)
        if self._initialization.expects(worker, rejected.round):
            self._initialization.reject(worker, rejected.reason, rejected.detail)

    def discard_upload(self, submission: msg.SubmitUpdate) -> None:
        """Have the upload that a report names deleted, if there is one."""
        kind = submission.kind
        if isinstance(kind, UploadedUpdate | DeclinedOrder) and kind.upload:
            self._state.emit(msg.DiscardUpload(kind.upload))

    # -- reports -----------------------------------------------------------------------------------

    def submit(self, worker: Worker, submission: msg.SubmitUpdate, now: float) -> SubmitReply:
        """Handle a report, and return the reply."""
        if not worker.trains:
            return self._submit_from_evaluator(worker, submission)

        # The protocol first removes from the report what must not be seen, so that no feature or
        # event gets it.
        submission = self._protocol.screen(worker, submission)
        for feature in self._features:
            feature.on_report(worker, submission.round, submission.content)

        if isinstance(submission.kind, ExchangeStep):
            return self._submit_step(worker, submission, now)
        if self._answers_final_order(submission):
            self.discard_upload(submission)
            return self._final.accept(worker, submission)
        return self._submit_update(worker, submission, now)

    def _answers_final_order(self, submission: msg.SubmitUpdate) -> bool:
        """Return whether a report answers an evaluate or finish order, not init or train."""
        match submission.kind:
            case CompletedOrder():
                return True
            case DeferredResult() if submission.failed_check is None:
                return self._final.is_for(submission.round, submission.content.base)
            case DeclinedOrder():
                # Match by round, not by base: an aborted round has the same base.
                return self._final.is_for(submission.round)
            case _:
                return False

    def _submit_from_evaluator(self, worker: Worker, submission: msg.SubmitUpdate) -> SubmitReply:
        """Take an evaluator's metrics, of the final model or an earlier one. Discard any upload."""
        for feature in self._features:
            feature.on_evaluator_report(worker, submission.content)
        self.discard_upload(submission)
        if self._final.is_for(submission.round):
            return self._final.accept(worker, submission)
        return self._evaluators.accept(worker, submission)

    def _submit_step(self, worker: Worker, submission: msg.SubmitUpdate, now: float) -> SubmitReply:
        """Handle the answer to a step of an exchange."""
        state = self._state
        if submission.failed_check is not None:
            return SubmitReply(result=str(Result.REJECTED), reason=submission.failed_check.detail)
        may_have_exchange = state.stage in {Stage.SUMMING, Stage.EVALUATING}
        if not may_have_exchange or submission.round != state.current_round:
            return SubmitReply(result=str(Result.STALE))
        if state.exchange is not None:
            state.exchange.accept(worker, submission, now)
        return SubmitReply(result=str(Result.ACCEPTED))

    def _submit_update(
        self, worker: Worker, submission: msg.SubmitUpdate, now: float
    ) -> SubmitReply:
        """Handle the answer to an init or train order."""
        kind = submission.kind
        content = submission.content

        # 1. Turn away an answer that is stale or a duplicate.
        verdict = self._judge(worker, submission.round, content.base, kind)
        if verdict is not Result.ACCEPTED:
            self.discard_upload(submission)
            if not isinstance(kind, DeclinedOrder):
                self._state.record_submission(worker, submission, verdict, now)
            return SubmitReply(result=str(verdict), reason=self._training.explain(worker, verdict))

        # 2. Let a worker decline its order.
        if isinstance(kind, DeclinedOrder):
            self.discard_upload(submission)
            if self._state.stage is Stage.INIT:
                self._initialization.decline(worker)
            else:
                self._training.decline(worker, kind.decline)
            return SubmitReply(result=str(Result.ACCEPTED), reason="declined")

        # 3. Reject an invalid result.
        failed_check = submission.failed_check or self._check_content(worker, submission)
        if failed_check is not None:
            self.discard_upload(submission)
            self._reject(
                worker, submission.round, failed_check, now, submission.size_bytes, content
            )
            reason = f"{failed_check.reason}: {failed_check.detail}".rstrip(": ")
            return SubmitReply(result=str(Result.REJECTED), reason=reason)

        # 4. Accept the result, as the initial weights or as an update of the round.
        if self._state.stage is Stage.INIT:
            assert isinstance(kind, UploadedUpdate)
            self._initialization.adopt(kind.upload)
        else:
            self._training.accept(worker, submission, now)
        return SubmitReply(result=str(Result.ACCEPTED))

    def _judge(
        self, worker: Worker, round_number: int, base: str, kind: ReportKind | None
    ) -> Result:
        """Return whether an update is accepted, stale or a duplicate, regardless of its content.

        ``kind`` is None if the worker is only starting its upload.
        """
        # The initial weights bypass the round protocol, so they must not be masked.
        if self._initialization.expects(worker, round_number):
            is_masked = kind is not None and sum_answer_of(kind) is not None
            return Result.STALE if is_masked else Result.ACCEPTED
        if not worker.trains:
            return Result.STALE
        return self._training.judge(worker, round_number, base, kind)

    def _check_content(
        self, worker: Worker, submission: msg.SubmitUpdate
    ) -> msg.FailedCheck | None:
        """Check the sample count and the metrics of a report."""
        has_weight = submission.round != 0  # the initial weights are not averaged
        if has_weight and not is_valid_sample_count(self._state.spec, worker, submission.content):
            return msg.FailedCheck(Rejection.SAMPLES, "")
        problem = find_problem(submission.content)
        if problem:
            return msg.FailedCheck(Rejection.METRICS, problem)
        return None

    def _reject(
        self,
        worker: Worker,
        round_number: int,
        failed_check: msg.FailedCheck,
        now: float,
        size_bytes: int,
        content: ReportContent | None = None,
    ) -> None:
        """Record a rejected update. If it was the worker's last chance, count it as a failure."""
        self._state.record_update(
            worker,
            round_number,
            Result.REJECTED,
            now,
            size_bytes=size_bytes,
            content=content,
            failed_check=failed_check,
        )
        was_last_chance = self._training.reject(worker, round_number)
        if was_last_chance:
            failure = Failure.of_update(failed_check.reason, failed_check.detail)
            note_failure(self._state, worker, failure)
