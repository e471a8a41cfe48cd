"""The worker's side of secure aggregation: its key, its persistent state, and its responses to the
protocol steps.
"""

from __future__ import annotations

import hashlib
import math
import os
from contextlib import contextmanager
from typing import TYPE_CHECKING

from fedcore._util.files.slots import TwoSlotFile
from fedcore._util.process.log import log_event
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause, needs_rollback
from fedcore.client.lifecycle import Contribution
from fedcore.client.protection import Protection
from fedcore.metrics.pooling import find_problem
from fedcore.metrics.statistic import Statistic
from fedcore.privacy.secure_aggregation.encoding import EncodedUpdate, SecureCodec
from fedcore.privacy.secure_aggregation.errors import (
    InvalidSharesError,
    ProtocolViolationError,
    Violation,
)
from fedcore.privacy.secure_aggregation.history import SumHistory
from fedcore.privacy.secure_aggregation.member import Binning, Member, MemberState, Trust
from fedcore.privacy.secure_aggregation.metrics import (
    FAILURE,
    LARGEST_VALUE,
    METRIC,
    STATISTIC,
    TRAIN_LOSS,
    TRAIN_METRIC,
    name_statistic,
)
from fedcore.protocol.auth.keys import create_site_key, read_site_key
from fedcore.protocol.cohort import NOBODY, ORGANIZER, SUM_FORMAT, SumContext, hash_share
from fedcore.protocol.groups import decide_members
from fedcore.protocol.messages import SumAnswer, SumStep, TaskKind, UpdateReport
from fedcore.protocol.seeds import task_seed

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator
    from pathlib import Path

    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.cohort import SumCohort
    from fedcore.protocol.messages import SecureAggregationTerms, SumOrder, TaskOrder, Welcome

_FOLDER = ".fedcore"
"""Folder in the task's state directory."""


class SecureAggregationClient(Protection):
    """Participates in a job's secure aggregation.

    Parameters
    ----------
    options : WorkerOptions
        This worker's requirements.
    welcome : Welcome
        The job's requirements.
    state_dir : Path
        Folder that outlives the process.
    code : str
        Checksum of the task's code, to compare with those of the other members.

    Raises
    ------
    WorkerExitError
        A file cannot be used, or the job has another format or entrypoint, or would form sums that
        lack a required member.
    """

    kinds = frozenset({TaskKind.SUM})
    hides_metrics = True

    def __init__(
        self, options: WorkerOptions, welcome: Welcome, state_dir: Path, code: str = ""
    ) -> None:
        assert welcome.masking is not None
        assert welcome.encoding is not None
        _check_terms(options, welcome.masking)
        self.codec = SecureCodec(welcome.encoding)
        self._run, self._terms = welcome.run_id, welcome.signed_terms
        self._epochs = welcome.masking.min_epochs, welcome.masking.max_epochs
        self._seeds = welcome.seed, welcome.index
        self._trained_epochs = 0.0
        self._code = code
        self._approved_rollback = options.approve_rollback if options.has_demands else None
        self._other_code: set[tuple[int, str]] = set()
        self._metrics: dict[str, tuple[float, int] | Statistic] = {}
        """The metrics that the latest keys will mask, each as (value, samples) or as a
        statistic."""
        self._eval_samples = 0
        self._coarse = options.dataset is not None and options.dataset.disclosure != "detailed"
        self._sealed: tuple[tuple[int, str], UpdateReport, EncodedUpdate] | None = None
        """The update that the latest keys were made for, as ((round, base), report, update). These
        keys never mask another update."""
        self._model_sha256 = ""
        self._has_trained = False
        self._counted: set[int] = set()
        """The members whose updates were in the last sum."""
        folder = state_dir / _FOLDER
        folder.mkdir(mode=0o700, exist_ok=True)
        try:
            key_file = options.site_key or folder / "identity.key"
            if options.site_key is None:
                create_site_key(key_file)
            key, roster = (
                read_site_key(key_file),
                None if options.roster is None else _read_roster(options.roster),
            )
            self._state = TwoSlotFile(folder / "masked-sums")
            state = MemberState.model_validate_json(self._state.line or "{}")
        except (OSError, ValueError) as error:
            raise WorkerExitError(ExitStatus(ExitReason.INVALID, str(error))) from error
        # A worker that distrusts the coordinator ignores the run ID here, so that claiming a new
        # run does not erase its history of sums.
        terms = (
            welcome.model_copy(update={"run_id": ""}).signed_terms
            if options.has_demands
            else self._terms
        )
        self._history = SumHistory(
            (options.site_dir or folder) / "sums.log", f"{terms} {welcome.index}"
        )
        workers = welcome.replicas if roster is None else len(roster)
        sites = {
            index: key for index, key in (roster or {}).items() if key not in {ORGANIZER, NOBODY}
        }
        required = decide_members(options.members, sites, workers, welcome.masking.per_round)
        if required.problem:
            raise WorkerExitError(
                ExitStatus(ExitReason.INVALID, required.problem, cause=PublicCause.POLICY)
            )
        trust = Trust(
            workers,
            max(options.minimum_cohort, welcome.masking.minimum_cohort),
            max(options.colluding if options.has_demands else 0, welcome.masking.colluding),
            roster,
            (welcome.masking.per_round, welcome.seed),
            required.everyone,
            coarse=self._coarse,
        )
        self._colluding = trust.colluding
        self._member = Member(welcome.index, key, trust, state, self._save, self._history)
        against = (
            "a coordinator that is honest but curious and invents no workers, because there is no "
            "--roster"
            if roster is None
            else "the coordinator"
        )
        members = "all" if trust.all_members else "quorum"
        log_event(
            "updates_masked",
            protects_against=against,
            minimum_cohort=trust.minimum_cohort,
            colluding=trust.colluding,
            members=members,
        )

    def begin(self, order: TaskOrder, model: memoryview | None) -> TaskOrder:
        """Check the order, and hash the model, to which the keys are bound.

        A coordinator could isolate this worker's update by varying only its training between two
        sums. To prevent that, the seed is derived from the signed terms, and a given model is
        always trained for the same number of epochs.
        """
        self.forget()
        with _exit_on_violation():
            # ``initial_weights`` could now return the trained model
            if model is None and self._has_trained:
                raise ProtocolViolationError(
                    Violation.CLEAR_UPLOAD,
                    "the coordinator asks for initial weights after this worker has trained",
                )
            lowest, highest = self._epochs
            if order.kind is TaskKind.TRAIN and (
                order.work is None or not lowest <= order.work.epochs <= highest
            ):
                raise ProtocolViolationError(
                    Violation.OTHER_WORK,
                    f"the order is not for {lowest:g} to {highest:g} epochs, as the job says",
                )
        self._follow_rollback(order)
        self._has_trained |= order.kind is TaskKind.TRAIN
        self._model_sha256 = "" if model is None else hashlib.sha256(model).hexdigest()
        if order.kind is not TaskKind.TRAIN or order.work is None:
            return order
        self._trained_epochs = self._history.epochs(self._model_sha256) or order.work.epochs
        work = order.work.model_copy(update={"epochs": self._trained_epochs})
        return order.model_copy(update={"work": work, "seed": task_seed(*self._seeds, order.round)})

    def seal(self, order: TaskOrder, contribution: Contribution) -> Contribution:
        """Hold the update back, and offer new keys for it instead.

        The final evaluation is numbered as the round after the last.
        """
        assert order.base is not None
        self._follow_rollback(order)
        number, update = order.round + (order.kind is TaskKind.EVALUATE), contribution.sealed
        assert update is None or isinstance(update, EncodedUpdate)
        context = SumContext(
            run=self._run, round=number, base=self._model_sha256, terms=self._terms
        )
        self._metrics, self._sealed = (
            {},
            None if update is None else ((order.round, order.base.id), contribution.report, update),
        )
        with _exit_on_violation():
            if update is None:
                offer = self._member.offer(context, os.urandom(32))
            else:
                offer = self._member.offer(
                    context, os.urandom(32), update.exponents, is_empty=update.is_empty
                )
        members = () if update is None else self._member.required_members(context)
        answer = SumAnswer(
            offer=offer.model_copy(update={"code": self._code}),
            members=members,
            coarse=self._coarse or None,
        )
        return Contribution(contribution.report.model_copy(update={"sum": answer}))

    def _follow_rollback(self, order: TaskOrder) -> None:
        """Agree to repeat rounds after a rollback.

        A worker that distrusts the coordinator needs an approval for exactly this one.
        """
        number, rollbacks = order.round + (order.kind is TaskKind.EVALUATE), order.rollbacks or 0
        if order.kind not in {TaskKind.TRAIN, TaskKind.EVALUATE} or not self._member.needs_rollback(
            self._run, number, rollbacks
        ):
            return
        if self._approved_rollback not in {None, f"{rollbacks}:{number}"}:
            raise WorkerExitError(needs_rollback(rollbacks, number))
        self._member.roll_back(self._run, number, rollbacks)
        log_event("rolled_back", at="warning", round=number)

    def forget(self) -> None:
        """Drop the sealed update."""
        self._sealed = None

    def take_metrics(self, report: UpdateReport) -> UpdateReport:
        """If the report offers keys, keep its metrics for the masked sum, and add their names and
        weights to it.
        """
        answer = report.sum
        if answer is not None and answer.offer is not None:
            self._metrics, failed = _name_metrics(report)
            self._eval_samples = report.eval_samples
            weights = {
                name: own[1] if isinstance(own, tuple) else report.eval_samples
                for name, own in self._metrics.items()
            }
            answer = answer.model_copy(update={"metric_weights": weights | failed})
        return report.model_copy(update={"sum": answer})

    def summed_with(self, counted: Collection[int]) -> list[int]:
        """Return those of the workers that are in the member list that this worker has verified."""
        return self._member.included(counted)

    def answer(self, order: TaskOrder) -> Contribution:
        """Carry out a step of the protocol."""
        if (
            order.sum is None
            or order.base is None
            or (order.sum.step is SumStep.SHARE and order.sum.cohort is None)
        ):
            raise WorkerExitError(
                ExitStatus(
                    ExitReason.INVALID,
                    "an order of secure aggregation must name its step and its members",
                )
            )
        if order.sum.step is not SumStep.UPLOAD:
            return Contribution(UpdateReport(base=order.base.id, sum=self._answer(order.sum)))
        # The update was lost with an earlier process.
        if self._sealed is None or self._sealed[0] != (order.round, order.base.id):
            return Contribution(UpdateReport(base=order.base.id, sum=SumAnswer(unable=True)))
        _, report, update = self._sealed
        try:
            with _exit_on_violation():
                exponents, masks = self._member.masks(order.sum.encrypted_shares)
        except InvalidSharesError as error:
            log_event("shares_invalid", at="warning", round=order.round, error=str(error))
            complaints = {
                index: hash_share(order.sum.encrypted_shares.get(index, ""))
                for index in error.senders
            }
            return Contribution(
                UpdateReport(base=order.base.id, sum=SumAnswer(complaints=complaints))
            )
        if self._epochs[0] < self._epochs[1]:  # otherwise the terms leave no choice
            self._history.add_epochs(self._model_sha256, self._trained_epochs)
        answer = SumAnswer(cohort=self._member.cohort.digest, exponents=exponents)
        return Contribution(
            report.model_copy(update={"sum": answer}), update.mask(exponents, masks)
        )

    def _answer(self, order: SumOrder) -> SumAnswer:
        if not self._member.has_keys:
            return SumAnswer(unable=True)
        with _exit_on_violation():
            if order.counted:
                self._warn_of_difference(order)
            match order.step:
                case SumStep.SHARE:
                    assert order.cohort is not None
                    encrypted_shares, signature = self._member.share(order.cohort)
                    self._compare_code(order.cohort)
                    masked = self._mask_metrics(order)
                    statistics = {
                        name: masked.pop(name)
                        for name in list(masked)
                        if name.startswith(STATISTIC)
                    }
                    return SumAnswer(
                        encrypted_shares=encrypted_shares,
                        shares_signature=signature,
                        metrics=masked,
                        statistics=statistics,
                    )
                case SumStep.AGREE:
                    signature = self._member.agree(order.counted)
                    shares = (
                        self._member.open_complete(order.counted, order.encrypted_shares)
                        if order.encrypted_shares
                        else None
                    )
                    return SumAnswer(signature=signature, shares=shares)
                case _:
                    return SumAnswer(
                        shares=self._member.open(
                            order.counted, order.signatures, order.encrypted_shares
                        )
                    )

    def _mask_metrics(self, order: SumOrder) -> dict[str, str]:
        masked = self._member.mask_metrics(
            self._metrics,
            order.holders,
            Binning(order.bins, order.eval_samples, self._eval_samples),
        )
        if withheld := sorted(self._metrics.keys() - masked.keys()):
            why = (
                "too few members have them (see members: all), "
                "or different members than before for this global model, or their bins are too fine"
            )
            log_event("metrics_withheld", names=", ".join(withheld), why=why)
        return masked

    def _compare_code(self, cohort: SumCohort) -> None:
        """Log a warning, once per member, if its task's code differs from this worker's."""
        differing = {
            (one.index, one.code) for one in cohort.members if one.code not in {"", self._code}
        } - self._other_code
        if differing and self._code:
            self._other_code |= differing
            log_event(
                "code_differs",
                at="warning",
                workers=",".join(str(index) for index, _ in sorted(differing)),
                own=self._code,
            )

    def _warn_of_difference(self, order: SumOrder) -> None:
        """Log a warning if this sum and the previous one differ by so few members that their
        difference leaks their updates.
        """
        before, self._counted = self._counted, set(order.counted)
        if before and 0 < len(differing := before ^ self._counted) < self._colluding + 2:
            hint = (
                "the difference between sums with nearly the same workers reveals their updates; "
                "spec.privacy, or a quorum of all workers, prevents that"
            )
            workers = ",".join(map(str, sorted(differing)))
            log_event(
                "cohort_changed",
                round=self._member.cohort.context.round,
                workers=workers,
                hint=hint,
            )

    def _save(self, state: MemberState) -> None:
        self._state.write(state.model_dump_json().encode())


def _name_metrics(
    report: UpdateReport,
) -> tuple[dict[str, tuple[float, int] | Statistic], dict[str, int]]:
    """Return a report's contributions to the sums of metrics, and the samples behind its failed
    metrics, by their names in an offer.

    A value that is too large to be masked counts as failed.
    """
    if problem := find_problem(report):
        log_event("metric_dropped", at="warning", name="all", why=problem)
        report = UpdateReport(
            base=report.base, samples=report.samples, train_loss=report.train_loss
        )
    known = {
        METRIC + name: (value, report.eval_samples)
        for name, value in sorted(report.metrics.items())
        if name not in report.statistics
    }
    known |= {
        TRAIN_METRIC + name: (value, report.samples)
        for name, value in sorted(report.train_metrics.items())
    }
    if report.train_loss is not None:
        known[TRAIN_LOSS] = report.train_loss, report.samples
    known |= {METRIC + name: (math.inf, report.eval_samples) for name in report.failed_metrics}
    known |= {
        TRAIN_METRIC + name: (math.inf, report.samples) for name in report.train_failed_metrics
    }
    statistics = {
        name: Statistic.from_text(text)
        for name, text in sorted(report.statistics.items())
        if report.eval_samples
    }
    summed: dict[str, tuple[float, int] | Statistic] = {
        **{
            name: (value, weight)
            for name, (value, weight) in known.items()
            if weight > 0 and abs(value) < LARGEST_VALUE
        },
        **{name_statistic(name, statistic): statistic for name, statistic in statistics.items()},
    }
    return summed, {
        FAILURE + name: weight
        for name, (_, weight) in known.items()
        if weight > 0 and name not in summed
    }


def _check_terms(options: WorkerOptions, terms: SecureAggregationTerms) -> None:
    if terms.format != SUM_FORMAT:
        older = "coordinator" if terms.format < SUM_FORMAT else "worker"
        message = (
            f"the coordinator has version {terms.format} of secure aggregation, and this worker "
            f"version {SUM_FORMAT}; upgrade the {older}"
        )
        raise WorkerExitError(ExitStatus(ExitReason.INVALID, message, cause=PublicCause.VERSION))
    # Members sign the job's entrypoint, not their own.
    if options.policy is not None and options.entrypoint != terms.entrypoint:
        message = (
            f"the job's entrypoint is {terms.entrypoint}, but this worker runs {options.entrypoint}"
        )
        raise WorkerExitError(ExitStatus(ExitReason.INVALID, message, cause=PublicCause.POLICY))


def demand_masks(welcome: Welcome) -> None:
    """Stop the worker if the job does not use secure aggregation."""
    if welcome.masking is None:
        with _exit_on_violation():
            Member.refuse_clear(1)


@contextmanager
def _exit_on_violation() -> Iterator[None]:
    """Stop the worker if the coordinator makes a request that could reveal an individual update."""
    try:
        yield
    except ProtocolViolationError as error:
        raise WorkerExitError(
            ExitStatus(
                ExitReason.INVALID,
                f"secure aggregation refused: {error}",
                cause=PublicCause.VIOLATION,
            )
        ) from error


def _read_roster(path: Path) -> dict[int, str]:
    """Read the public keys of the organizations: a YAML mapping from indexes, such as 0-3,7, to
    keys.
    """
    # Slow to import, and few workers have a roster.
    from fedcore.privacy.secure_aggregation.roster import read_roster

    return read_roster(path)
