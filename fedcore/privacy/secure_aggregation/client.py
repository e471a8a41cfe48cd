"""The worker's side of secure aggregation: its key, its state, and its answer to each step."""

from __future__ import annotations

import hashlib
import math
import os
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.files.slots import TwoSlotFile
from fedcore._util.process.log import log_event
from fedcore._util.process.notes import leave_note
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import PublicCause, needs_rollback, rollback_approval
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
from fedcore.privacy.secure_aggregation.history_format_1 import base_of_total
from fedcore.privacy.secure_aggregation.member import Binning, Member, MemberState
from fedcore.privacy.secure_aggregation.metrics import (
    FAILURE,
    LARGEST_VALUE,
    METRIC,
    STATISTIC,
    TOTAL,
    TRAIN_LOSS,
    TRAIN_METRIC,
    context_of_total,
    name_statistic,
)
from fedcore.privacy.secure_aggregation.trust import decide_trust, log_trust
from fedcore.protocol.auth.keys import create_site_key, read_site_key
from fedcore.protocol.cohort import SUM_FORMAT, SumContext, hash_share
from fedcore.protocol.format_1 import downgrade_welcome
from fedcore.protocol.messages import OrderKind, SumAnswer, SumStep, UpdateReport
from fedcore.protocol.seeds import task_seed

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping
    from pathlib import Path

    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.messages import Order, SecureAggregationTerms, SumOrder, Welcome
    from fedcore.protocol.sums import Addend

_FOLDER = ".fedcore"
"""Folder in the task's state directory."""
_ENTROPY_BYTES = 32


class _HeldUpdate(NamedTuple):
    """The update that the latest keys were made for. These keys never mask another update."""

    round: int
    base_id: str
    report: UpdateReport
    update: EncodedUpdate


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

    Raises
    ------
    WorkerExitError
        A file cannot be used, or the job has another format or entrypoint, or would form sums that
        lack a required member.
    """

    kinds = frozenset({OrderKind.SUM})
    hides_metrics = True

    def __init__(self, options: WorkerOptions, welcome: Welcome, state_dir: Path) -> None:
        """Check the job's terms, and load this worker's key, state and history of sums."""
        assert welcome.masking is not None
        assert welcome.encoding is not None
        _check_terms(options, welcome.masking)
        self.codec = SecureCodec(welcome.encoding)
        self._run = welcome.run_id
        self._terms = welcome.signed_terms
        self._min_epochs = welcome.masking.min_epochs
        self._max_epochs = welcome.masking.max_epochs
        self._job_seed = welcome.seed
        self._index = welcome.index
        self._approved_rollback = options.approve_rollback if options.has_demands else None
        """The value of ``--approve-rollback``; None if the worker follows any rollback."""
        self._needs_coarse_bins = (
            options.dataset is not None and options.dataset.disclosure != "detailed"
        )
        """Whether the site allows only coarse histograms."""

        # What the worker knows about the current order, and about earlier ones.
        self._model_sha256 = ""
        self._held: _HeldUpdate | None = None
        self._metrics: Mapping[str, tuple[float, int] | Statistic | Addend] = {}
        """The metrics that the latest keys will mask, each as (value, samples) or as a
        statistic; or the values of a sum across sites."""
        self._eval_samples = 0
        self._has_trained = False
        self._last_sum_members: set[int] = set()
        """The members whose updates were in the last sum."""

        # What outlives the process.
        folder = state_dir / _FOLDER
        folder.mkdir(mode=0o700, exist_ok=True)
        try:
            key = read_site_key(options.site_key or _create_identity(folder))
            roster = None if options.roster is None else _read_roster(options.roster)
            self._state_file = TwoSlotFile(folder / "masked-sums")
            state = MemberState.model_validate_json(self._state_file.line or "{}")
        except (OSError, ValueError) as error:
            raise WorkerExitError.invalid(str(error)) from error
        self._history = _open_history(options, welcome, folder)

        trust = decide_trust(options, welcome, roster, coarse=self._needs_coarse_bins)
        self._colluding = trust.colluding
        self._member = Member(welcome.index, key, trust, state, self._save, self._history)
        log_trust(trust, has_roster=roster is not None)

    # -- a sum across sites ------------------------------------------------------------------------

    def offer_total(self, name: str, addend: Addend) -> SumAnswer:
        """Keep the values of a sum across sites, and return the offer of keys to mask them."""
        self._metrics = {TOTAL: addend}
        context = context_of_total(self._run, self._terms)
        self._history.adopt(base_of_total(name), context.base, TOTAL)
        with _exit_on_violation():
            offer = self._member.offer(context, os.urandom(_ENTROPY_BYTES))
        return SumAnswer(offer=offer, metric_weights={TOTAL: 1})

    def mask_total(self, order: SumOrder) -> SumAnswer:
        """Return those values under their masks, if the order has enough members to hide them."""
        if order.step is not SumStep.SHARE or order.cohort is None or TOTAL not in self._metrics:
            raise WorkerExitError.invalid("the coordinator's order does not fit a sum across sites")
        with _exit_on_violation():
            return self._share(order)

    # -- before the task runs ----------------------------------------------------------------------

    def begin(self, order: Order, model: memoryview | None) -> Order:
        """Check the order, and hash the model, to which the keys are bound.

        A coordinator could isolate this worker's update by varying only its training between two
        sums. To prevent that, the seed is derived from the signed terms, and a given model is
        always trained for the same number of epochs.
        """
        self.forget()
        with _exit_on_violation():
            self._check_order(order, model)
        self._follow_rollback(order)
        self._model_sha256 = "" if model is None else hashlib.sha256(model).hexdigest()
        if order.kind is not OrderKind.TRAIN:
            return order

        assert order.work is not None, "it has been checked"
        self._has_trained = True
        work = order.work
        # If this worker has uploaded an update of this model before, stop at the same batch again.
        earlier = self._history.fraction(self._model_sha256)
        if earlier is not None:
            work = work.model_copy(update={"fraction": earlier, "min_fraction": earlier})
        seed = task_seed(self._job_seed, self._index, order.round)
        return order.model_copy(update={"work": work, "seed": seed})

    def _check_order(self, order: Order, model: memoryview | None) -> None:
        """Raise `ProtocolViolationError` if following the order could expose an update."""
        # Initial weights are not masked, and ``initial_weights`` could now return a trained model.
        if model is None and self._has_trained:
            raise ProtocolViolationError(
                Violation.CLEAR_UPLOAD,
                "the coordinator asks for initial weights after this worker has trained",
            )
        # If the other members hardly trained, the sum would be this worker's update.
        lowest = self._min_epochs
        highest = self._max_epochs
        work = order.work
        is_agreed = work is not None and work.epochs == highest and work.min_epochs >= lowest
        if order.kind is OrderKind.TRAIN and not is_agreed:
            raise ProtocolViolationError(
                Violation.OTHER_WORK,
                f"the order is not for {lowest:g} to {highest:g} epochs, as the job says",
            )

    def _follow_rollback(self, order: Order) -> None:
        """Agree to repeat rounds after a rollback.

        A worker that distrusts the coordinator needs an approval for exactly this one.
        """
        if order.kind not in {OrderKind.TRAIN, OrderKind.EVALUATE}:
            return
        number = _round_of_sum(order)
        rollbacks = order.rollbacks or 0
        if not self._member.needs_rollback(self._run, number, rollbacks):
            return
        needs_approval = self._approved_rollback is not None
        if needs_approval and self._approved_rollback != rollback_approval(rollbacks, number):
            raise WorkerExitError(needs_rollback(rollbacks, number))
        self._member.roll_back(self._run, number, rollbacks)
        log_event("rolled_back", at="warning", round=number)

    # -- after the task has run --------------------------------------------------------------------

    def seal(self, order: Order, contribution: Contribution) -> Contribution:
        """Replace the result of training or evaluation with an offer of new keys.

        An update stays in this object until the coordinator asks for it under its masks. An
        evaluation has no update, so its keys will mask only metrics.
        """
        self._follow_rollback(order)
        context = SumContext(
            run=self._run, round=_round_of_sum(order), base=self._model_sha256, terms=self._terms
        )

        # Discard the metrics of the previous keys. `take_metrics` stores those for the new keys.
        self._metrics = {}
        # Store the update for the upload step. The result is None for an evaluation.
        update = self._hold_back(order, contribution)
        entropy = os.urandom(_ENTROPY_BYTES)
        with _exit_on_violation():
            if update is None:
                offer = self._member.offer(context, entropy)
            else:
                offer = self._member.offer(
                    context, entropy, update.exponents, is_empty=update.is_empty
                )

        # Tell the coordinator if this worker joins a sum of updates only with certain members.
        members = () if update is None else self._member.required_members(context)
        answer = SumAnswer(
            offer=offer,
            members=members,
            coarse=self._needs_coarse_bins or None,  # a message has True or None, never False
        )
        return Contribution(contribution.report.model_copy(update={"sum": answer}))

    def _hold_back(self, order: Order, contribution: Contribution) -> EncodedUpdate | None:
        """Keep an answer's update for the next keys, and return it; None for an evaluation."""
        assert order.base is not None
        update = contribution.sealed
        if update is None:
            self._held = None
            return None
        assert isinstance(update, EncodedUpdate)
        self._held = _HeldUpdate(order.round, order.base.id, contribution.report, update)
        return update

    def forget(self) -> None:
        """Drop the update that was held back."""
        self._held = None

    def take_metrics(self, report: UpdateReport) -> UpdateReport:
        """Keep the metrics of a report that offers keys, and add their names and weights to it."""
        answer = report.sum
        if answer is not None and answer.offer is not None:
            self._metrics, failures = _name_metrics(report)
            self._eval_samples = report.eval_samples
            weights = {}
            for name, metric in self._metrics.items():
                if isinstance(metric, tuple):
                    _, samples = metric
                else:
                    samples = report.eval_samples
                weights[name] = samples
            answer = answer.model_copy(update={"metric_weights": weights | failures})
        return report.model_copy(update={"sum": answer})

    # -- the steps of a sum ------------------------------------------------------------------------

    def answer(self, order: Order) -> Contribution:
        """Carry out a step of the protocol."""
        step = order.sum
        lacks_members = step is not None and step.step is SumStep.SHARE and step.cohort is None
        if step is None or order.base is None or lacks_members:
            raise WorkerExitError.invalid(
                "an order of secure aggregation must name its step and its members"
            )
        if step.step is SumStep.UPLOAD:
            return self._mask_update(step, order.round, order.base.id)
        return Contribution(UpdateReport(base=order.base.id, sum=self._answer_step(step)))

    def _answer_step(self, order: SumOrder) -> SumAnswer:
        """Answer any step but the upload."""
        # A worker that has restarted without its state has no keys, and cannot take part.
        if not self._member.has_keys:
            return SumAnswer(unable=True)
        with _exit_on_violation():
            if order.counted:
                self._track_sum_members(order)
            if order.step is SumStep.SHARE:
                return self._share(order)
            if order.step is SumStep.AGREE:
                return self._agree(order)
            shares = self._member.open(order.counted, order.signatures, order.encrypted_shares)
            return SumAnswer(shares=shares)

    def _share(self, order: SumOrder) -> SumAnswer:
        """Share this worker's secrets with the other members, and send its masked metrics."""
        assert order.cohort is not None
        encrypted_shares, signature = self._member.share(order.cohort)
        metrics = {}
        statistics = {}
        for name, masked in self._mask_metrics(order).items():
            if name.startswith(STATISTIC) or name == TOTAL:
                statistics[name] = masked
            else:
                metrics[name] = masked
        return SumAnswer(
            encrypted_shares=encrypted_shares,
            shares_signature=signature,
            metrics=metrics,
            statistics=statistics,
        )

    def _mask_metrics(self, order: SumOrder) -> dict[str, str]:
        binning = Binning(order.bins, order.eval_samples, self._eval_samples)
        masked = self._member.mask_metrics(self._metrics, order.holders, binning)
        withheld = sorted(self._metrics.keys() - masked.keys())
        if withheld:
            why = (
                "too few members have them (see members: all), "
                "or different members than before for this global model, or their bins are too fine"
            )
            log_event("metrics_withheld", names=", ".join(withheld), why=why)
        return masked

    def _mask_update(self, order: SumOrder, round_number: int, base_id: str) -> Contribution:
        """Return the held update under its masks, or the reason why it cannot be sent."""
        held = self._held
        # The update is held only in memory, so a worker that has restarted no longer has it.
        if held is None or held.round != round_number or held.base_id != base_id:
            return Contribution(UpdateReport(base=base_id, sum=SumAnswer(unable=True)))

        try:
            with _exit_on_violation():
                exponents, masks = self._member.masks(order.encrypted_shares)
        except InvalidSharesError as error:
            log_event("shares_invalid", at="warning", round=round_number, error=str(error))
            complaints = {
                index: hash_share(order.encrypted_shares.get(index, "")) for index in error.senders
            }
            return Contribution(UpdateReport(base=base_id, sum=SumAnswer(complaints=complaints)))

        # If the job allows a range of epochs, record those that were used, so that `begin` uses the
        # same number whenever this global model is trained again.
        if self._min_epochs < self._max_epochs:
            self._history.add_fraction(self._model_sha256, held.report.fraction)
        answer = SumAnswer(cohort=self._member.cohort.digest, exponents=exponents)
        report = held.report.model_copy(update={"sum": answer})
        return Contribution(report, held.update.mask(exponents, masks))

    def _agree(self, order: SumOrder) -> SumAnswer:
        """Sign the list of the members that are in the sum."""
        signature = self._member.agree(order.counted)
        shares = None
        # If no member is missing, the order brings the shares, and the sum is opened at once.
        if order.encrypted_shares:
            shares = self._member.open_complete(order.counted, order.encrypted_shares)
        return SumAnswer(signature=signature, shares=shares)

    def summed_with(self, counted: Collection[int]) -> list[int]:
        """Return those of the workers that are in the member list that this worker has verified."""
        return self._member.included(counted)

    def _track_sum_members(self, order: SumOrder) -> None:
        """Remember the members of this sum, and compare them with those of the previous sum.

        Log a warning if subtracting one sum from the other would reveal members' updates.
        """
        previous = self._last_sum_members
        self._last_sum_members = set(order.counted)
        differing = previous ^ self._last_sum_members
        # An update is hidden only among two members that do not collude with the coordinator.
        needed_to_hide = self._colluding + 2
        if previous and 0 < len(differing) < needed_to_hide:
            hint = (
                "the difference between sums with nearly the same workers reveals their updates; "
                "spec.privacy, or a quorum of all workers, prevents that"
            )
            log_event(
                "cohort_changed",
                round=self._member.cohort.context.round,
                workers=",".join(map(str, sorted(differing))),
                hint=hint,
            )

    def _save(self, state: MemberState) -> None:
        self._state_file.write(state.model_dump_json().encode())


def _round_of_sum(order: Order) -> int:
    """Return the number of an order's sum. The final evaluation is the round after the last."""
    return order.round + 1 if order.kind is OrderKind.EVALUATE else order.round


def _create_identity(folder: Path) -> Path:
    """Return the key file of a worker without a site's key, and create it if necessary."""
    key_file = folder / "identity.key"
    create_site_key(key_file)
    return key_file


def _open_history(options: WorkerOptions, welcome: Welcome, folder: Path) -> SumHistory:
    """Return the record of the sums in which this worker has taken part under the same terms."""
    # A worker that distrusts the coordinator ignores the run ID here, so that claiming a new run
    # does not erase its history of sums.
    if options.has_demands:
        welcome = welcome.model_copy(update={"run_id": ""})
    path = (options.site_dir or folder) / "sums.log"
    earlier_scope = f"{downgrade_welcome(welcome).signed_terms} {welcome.index}"
    return SumHistory(path, f"{welcome.signed_terms} {welcome.index}", earlier_scope)


def _name_metrics(
    report: UpdateReport,
) -> tuple[dict[str, tuple[float, int] | Statistic], dict[str, int]]:
    """Return a report's metrics to be summed, and the samples behind those that have failed.

    Both are keyed by their names in an offer. A value that is too large to be masked counts as
    failed.
    """
    # If the metrics are not acceptable, go on with only the training loss.
    problem = find_problem(report)
    if problem:
        log_event("metric_dropped", at="warning", name="all", why=problem)
        leave_note("metric_dropped", "all")
        report = UpdateReport(
            base=report.base, samples=report.samples, train_loss=report.train_loss
        )

    summed: dict[str, tuple[float, int] | Statistic] = {}
    failures = {}
    for name, (value, samples) in _list_means(report).items():
        if samples <= 0:
            continue
        if abs(value) < LARGEST_VALUE:
            summed[name] = (value, samples)
        else:
            failures[FAILURE + name] = samples
    if report.eval_samples:
        for name, text in sorted(report.statistics.items()):
            statistic = Statistic.from_text(text)
            summed[name_statistic(name, statistic)] = statistic
    return summed, failures


def _list_means(report: UpdateReport) -> dict[str, tuple[float, int]]:
    """Return (value, samples) of each metric that is no statistic; infinite if it has failed."""
    means = {}
    for name, value in sorted(report.metrics.items()):
        if name not in report.statistics:
            means[METRIC + name] = (value, report.eval_samples)
    for name, value in sorted(report.train_metrics.items()):
        means[TRAIN_METRIC + name] = (value, report.samples)
    if report.train_loss is not None:
        means[TRAIN_LOSS] = (report.train_loss, report.samples)
    for name in report.failed_metrics:
        means[METRIC + name] = (math.inf, report.eval_samples)
    for name in report.train_failed_metrics:
        means[TRAIN_METRIC + name] = (math.inf, report.samples)
    return means


def _check_terms(options: WorkerOptions, terms: SecureAggregationTerms) -> None:
    if terms.format != SUM_FORMAT:
        older = "coordinator" if terms.format < SUM_FORMAT else "worker"
        message = (
            f"the coordinator has version {terms.format} of secure aggregation, and this worker "
            f"version {SUM_FORMAT}; upgrade the {older}"
        )
        raise WorkerExitError.invalid(message, PublicCause.VERSION)
    # Members sign the job's entrypoint, not their own.
    if options.policy is not None and options.entrypoint != terms.entrypoint:
        message = (
            f"the job's entrypoint is {terms.entrypoint}, but this worker runs {options.entrypoint}"
        )
        raise WorkerExitError.invalid(message, PublicCause.POLICY)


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
        message = f"secure aggregation refused: {error}"
        raise WorkerExitError.invalid(message, PublicCause.VIOLATION) from error


def _read_roster(path: Path) -> dict[int, str]:
    """Read the organizations' public keys from a YAML file, by indexes such as 0-3,7."""
    # Slow to import, and few workers have a roster.
    from fedcore.privacy.secure_aggregation.roster import read_roster

    return read_roster(path)
