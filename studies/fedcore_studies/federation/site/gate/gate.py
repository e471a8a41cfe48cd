"""The gate of a worker with a policy: it adds everything that a site has approved to `Gate`.

A site runs one worker for each of its *slots*, which are its indexes in the job. A *request* is an
`Order` of the coordinator: to initialize, to train, to evaluate, or to finish with the final model.
The last may also ask for a *baseline*, which the site trains alone to compare with that model.

Each request is *charged* to the approval before the task runs. A `Ticket` identifies it, and
`RequestCounts.latest` has the last ticket that was charged for each kind of request. To *clear* a
message is to let it leave, as customs would.

Whatever the organizer can see and no mask hides may carry information about the records: a crash, a
refusal, a count that changes. Each such event is a *failure*, and `MAX_FAILURES` stop the worker.
"""

from __future__ import annotations

import hashlib
import json
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from fedcore._util.files.fingerprint import hash_listing
from fedcore._util.process.log import log_event
from fedcore._util.text import count
from fedcore.aggregation.tensors.safetensors_header import PREFIX_BYTES, header_size
from fedcore.client.activity import Abilities
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import (
    OTHER_RUN,
    ExitReason,
    ExitStatus,
    PublicCause,
    needs_rollback,
    rollback_approval,
)
from fedcore.client.lifecycle import Contribution
from fedcore.metrics.pooling import ClientMetrics, without_histograms
from fedcore.privacy.secure_aggregation.metrics import TOTAL
from fedcore.protocol.causes import is_permanently_declined
from fedcore.protocol.messages import OrderKind, UpdateReport
from fedcore.shipping.requirements import installed_versions
from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.sums import SumThreshold, check_allowance
from fedcore.worker import allowlist
from fedcore.worker.gate import Gate, HeartbeatProgress
from fedcore_studies.federation.site.gate import format_1
from fedcore_studies.federation.site.gate.audit import (
    AUDIT,
    SMALL_BYTES,
    describe_arrays,
    describe_bytes,
    write_audit,
)
from fedcore_studies.federation.site.gate.request_record import RequestRecord, Ticket
from fedcore_studies.federation.site.gate.row_minimum import RowMinimum
from fedcore_studies.federation.site.rows_per_person import find_sum_threshold
from fedcore_studies.federation.site.worker_policy import WorkerPolicy

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from threading import Event

    from fedcore.aggregation.tensors.request import RequestFile
    from fedcore.client.options import WorkerOptions
    from fedcore.client.protection import Protection
    from fedcore.protocol.messages import Hello, ModelScore, Order, SumOrder, Welcome
    from fedcore.protocol.sums import Addend, SumLayout
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Task
    from fedcore_studies.federation.site.gate.audit import AuditEvent

REFUSED = str(PublicCause.POLICY)
"""The only explanation of a refusal that the coordinator gets. The details are in the site's own
log and audit log."""
MAX_FAILURES = 3
"""Each failure can tell the organizer something about the records, so after this many a person has
to look."""
_TOO_FEW_SAMPLES = "it has fewer samples than its dataset requires"
"""Unlike `REFUSED`, this is not the coordinator's fault, so the job does not need to be approved
again."""
_FRACTION_DIGITS = 1
_EVALUATION = "(evaluation)"
"""A key that no method can have as its name."""


@dataclass(frozen=True, slots=True)
class _AdmittedRequest:
    """The request that the gate has admitted last."""

    ticket: Ticket
    is_training: bool = False
    """Whether it is answered with an update, by ``train`` or by a method that a strategy calls."""
    method: str = "train"
    """The task's method that a training calls."""
    evaluates: bool = False
    """Whether its answer may have validation metrics."""


class PolicyGate(Gate):
    """Enforces a site's policy, whatever the coordinator says, and writes the audit log."""

    def __init__(self, options: WorkerOptions) -> None:
        super().__init__(options)
        assert options.state_dir is not None
        self._state_dir = options.state_dir
        self._registered = Abilities()
        """What the coordinator is told about the task, with rounded sample counts."""
        self._unrounded_samples = 0
        self._has_run_task = False
        self._last_sum: object = None
        """The round, model and members of the sum of updates that was logged last."""
        self._last_progress: HeartbeatProgress | None = None
        self._request = _AdmittedRequest(Ticket(0))

    # -- the job -----------------------------------------------------------------------------------

    def read_policy(self) -> None:
        """Read the policy and open the audit log, before any code of the job is imported."""
        assert self._options.policy is not None
        try:
            self._policy = WorkerPolicy.read(self._options.policy)
        except ValueError as error:
            raise WorkerExitError(ExitStatus(ExitReason.INVALID, f"--policy: {error}")) from None
        self._state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._audit = self._policy.audit or self._state_dir / AUDIT
        with self._auditing():  # before joining a job, which would otherwise wait for this worker
            self._audit.touch(0o600)

    def isolate_code(self, stopping: Event) -> Callable[[Context], Task] | None:
        """Return what starts a hub's code in another process, or None for the site's own code."""
        return self._policy.isolate_code(self._options.entrypoint, stopping)

    def admit_job(self, welcome: Welcome) -> tuple[Welcome, WorkerOptions]:
        """Refuse terms that the policy does not allow, and return the options with its settings."""
        welcome = self._welcome = self._policy.pin(self._options.entrypoint, welcome)
        try:
            self._grant = grant = self._policy.admit(self._options.entrypoint, welcome)
            options = self._policy.apply(grant, self._options)
        except ValueError as error:
            raise self._refusal(str(error)) from None

        # The index selects the task's share of the data, so it must be that of this worker's slot.
        # An evaluator also has a number among the evaluators, whose slots come after the others.
        indexes = [welcome.index]
        if welcome.evaluator is not None:
            indexes.append(welcome.replicas + welcome.evaluator)
        for index in indexes:
            if options.index not in {None, index}:
                raise self._refusal(
                    f"the task would get the index {index}, but this is slot {options.index}"
                )
        self._data_dir = options.data_dir
        sandbox = self._policy.approved.sandbox
        self._log(
            "joined",
            confined=None if sandbox is None else sandbox.enabled,
            dataset=grant.name,
            disclosure=grant.disclosure.level,
            columns=grant.disclosure.columns,
            requirements=installed_versions(self._policy.approved.requirements) or None,
            terms=welcome.model_dump(mode="json", exclude_none=True, exclude={"session"}),
        )
        return welcome, options

    def open(self, protection: Protection) -> None:
        """Load what this worker has been charged before any restart, and note what has changed."""
        super().open(protection)
        self._record = RequestRecord(self._state_dir / f".{self._options.display_name}.requests")
        self._counts = self._record.counts
        self._forgive_reviewed_failures()
        self._handle_changed_terms()
        # New files explain a new sample count in `_compare_sample_counts`.
        self._files_at_start = self._hash_data_files()

    def _forgive_reviewed_failures(self) -> None:
        """Forgive the failures that a person has looked at, but none that are yet to happen."""
        counts = self._counts
        reviewed = min(self._options.approve_failures, counts.failures)
        counts.approved_failures = max(counts.approved_failures, reviewed)

    def _handle_changed_terms(self) -> None:
        """Compare the job's terms with those from before this worker's restart.

        If they differ, count a failure, and let no earlier request be repeated.
        """
        terms = self._with_dataset(self._welcome.terms)
        shown = self._counts.shown
        # An upgrade from format 1 changes the hashes, although the organizer sees nothing new.
        if shown.get("terms") == _digest(self._with_dataset(format_1.list_terms(self._welcome))):
            shown["terms"] = _digest(terms)
            for subject in list(filter(format_1.is_about_a_sum, shown)):
                del shown[subject]

        # A stored answer may lack a protection that the new terms require, so none is sent again.
        has_same_terms = shown.get("terms") == _digest(terms)
        if not has_same_terms:
            for kind in self._counts.latest:
                self._counts.forbid_repeat(kind)
        self._count_failure_if_changed("terms", terms, "the job's terms have changed")
        self._count_failure_if_changed(
            "replicas", self._welcome.replicas, "the job's number of workers has changed"
        )

    def _with_dataset(self, job_terms: dict[str, Any]) -> list[object]:
        """Return the dataset's name, and the terms without the run's ID."""
        return [self._grant.name, {name: job_terms[name] for name in job_terms.keys() - {"run_id"}}]

    def _hash_data_files(self) -> str:
        """Return a checksum of the names and sizes of the dataset's files."""
        folders = [self._data_dir, *self._grant.dataset.link_targets]
        return hash_listing([folder for folder in folders if folder is not None])

    def identify_code(self) -> object:
        """Return a JSON value that changes if the task's code does.

        For a hub's code, that is the checksum that was approved. `Gate` would parse the code to
        find its imports, and this process, which has the keys, must not handle untrusted code.
        """
        return self._policy.approved.code_sha256 or super().identify_code()

    def limit_abilities(self, abilities: Abilities) -> Abilities:
        """Round the sample counts, and refuse to take part with too few."""
        samples = abilities.samples
        is_unknown = abilities.samples_unknown
        if not samples:  # it only evaluates
            samples = abilities.eval_samples
            is_unknown = abilities.eval_samples_unknown
        shortage = self._describe_shortage("train", samples)
        if shortage and not is_unknown:
            raise self._refusal(f"{shortage} to take part", is_shortage=True)

        self._unrounded_samples = abilities.samples
        self._registered = replace(
            abilities,
            samples=self.rounded(abilities.samples),
            eval_samples=self.rounded(abilities.eval_samples),
        )
        self._compare_sample_counts([self._registered.samples, self._registered.eval_samples])
        return self._registered

    def _compare_sample_counts(self, sample_counts: list[int]) -> None:
        """Count a failure if the sample counts have changed although the data files have not."""
        shown = self._counts.shown
        files_last_time = shown.get("files")
        shown["files"] = self._files_at_start
        has_other_counts = shown.get("samples") != _digest(sample_counts)
        if has_other_counts:
            files_now = self._hash_data_files()  # some may have arrived while the task was loading
            has_same_files = files_last_time == self._files_at_start == files_now
            if not has_same_files:
                shown.pop("samples", None)  # the old counts are not comparable, so forget them
        self._count_failure_if_changed("samples", sample_counts, "the sample counts have changed")

    # -- sums across sites -------------------------------------------------------------------------

    def find_sum_threshold(self, options: WorkerOptions) -> SumThreshold:
        """Return the dataset's ``minCount``, unless the worker adds to no sum."""
        if not self._policy.approved.sums or self._welcome.evaluator is not None:
            return SumThreshold()
        return find_sum_threshold(self._welcome, options)

    def admit_sum_layout(self, layout: SumLayout, position: int) -> None:
        """Record the name and the shapes of a sum across sites, which leave unmasked.

        ``position`` counts the task's calls of `fedcore.sum_across_sites`. If the task asked for
        another sum there before its restart, that could tell something about the records, so it
        counts as a failure.
        """
        subject = f"sum {position} of {self._policy.approved.code_sha256}"
        self._count_failure_if_changed(
            subject, str(layout), "the name or shape of a sum has changed"
        )
        self._log("announced", name=layout.name, shapes=[part.shape for part in layout.parts])

    def admit_sum(self, layout: SumLayout, values: Sequence[float], addend: Addend) -> Addend:
        """Refuse a sum that exceeds the approval, and charge any other durably.

        ``values`` are for the audit log, and ``addend`` has their form on the wire.

        If the sum is repeated, return the addend of its first attempt. Otherwise, the
        organizer could subtract the two totals, and see how this site's values have changed.
        """
        approved = self._policy.approved
        key = _digest([approved.code_sha256, self._counts.shown["terms"], layout.model_dump()])
        charged = self._counts.sums.setdefault(approved.code_sha256, {})

        # 1. Refuse it after a training, when the code could compute values from a crafted model.
        has_seen_model = bool(self._counts.latest.keys() - {OrderKind.INIT})
        if has_seen_model:
            raise self._refusal(f"a request to add to the sum {layout.name!r} after training")

        # 2. Charge a new sum, and record its values.
        if key not in charged:
            self._check_failures()
            sizes = [earlier.size for earlier in charged.values()]
            try:
                check_allowance([*sizes, layout.size], approved.sums)
            except TaskRefusedError as error:
                self._log("refused", problem=str(error))
                raise WorkerExitError.invalid(error.message, PublicCause.SUMS) from None
            charged[key] = self._record.store_sum(key, addend, layout.size)
            self._record.save()
            self._log(
                "contributed",
                name=layout.name,
                values=values,
                masked=self._protection.hides_metrics,
            )

        # 3. The first values rest on the totals of that time. Among the values of workers that have
        #    been given other totals, they could stand out.
        first = self._record.recall_sum(key, charged[key])
        if first.basis != addend.basis:
            raise self._refusal(
                f"a request to repeat the sum {layout.name!r} with other earlier totals"
            )
        return first

    def note_sum_members(self, layout: SumLayout, order: SumOrder) -> None:
        """Record the members of a masked sum across sites."""
        self._log("summed", name=layout.name, members=sorted(order.holders.get(TOTAL, ())))

    # -- requests ----------------------------------------------------------------------------------

    def check_run(self, welcome: Welcome) -> None:
        """Stop the worker if another run has started at the same address."""
        if welcome.run_id != self._welcome.run_id:
            raise WorkerExitError(OTHER_RUN)

    def admit(
        self, order: Order, model: memoryview | None, request: RequestFile | None
    ) -> tuple[Order, Contribution | None]:
        """Refuse an order that exceeds the approval, and charge any other durably.

        ``request`` has the method that a strategy calls, with its arguments.

        Return the order without any work that the approval no longer covers. Also return the stored
        answer if the order is a repetition, and otherwise None.
        """
        kind = order.kind
        model_facts = describe_bytes(model)

        # 1. Check the order against the limits.
        model_bytes = model_facts.get("bytes", 0)
        self._refuse_any(self._policy.check_request(self._grant, order, request, model_bytes))
        ticket = self._make_ticket(order, model_facts.get("sha256"))
        method = "train" if request is None else request.call.method
        self._request = _AdmittedRequest(ticket, is_training=kind is OrderKind.TRAIN, method=method)

        # 2. Charge it, unless its answer is stored. An order to finish always reaches the task, so
        #    that the site gets the model.
        is_repeated = ticket == self._counts.latest.get(kind) and kind is not OrderKind.FINISH
        stored = self._record.recall(kind, self._answer_key) if is_repeated else None
        if stored is None:
            order = self._charge_and_trim(order)
            order = self._require_rows(order)

        # 3. Record it in the audit log.
        asked = model_facts | self._describe_request(order, request)
        asked |= {"repeated": True} if is_repeated else describe_arrays(model)
        self._log("asked", sync=False, kind=kind, round=order.round, **asked)
        if stored is not None:
            return order, stored

        # 4. The task will run. Note for `settle` whether its answer may have validation metrics.
        evaluates_first = self._request.is_training and order.evaluate
        evaluates = kind is OrderKind.EVALUATE or evaluates_first
        self._request = replace(self._request, evaluates=evaluates)
        self._has_run_task = True
        return order, None

    def _make_ticket(self, order: Order, model_sha256: str | None) -> Ticket:
        """Return what identifies an order: its round, and the model that it is about."""
        # An approval covers one order to initialize, and one to finish. Their numbers are fixed, so
        # that naming another round does not make them new requests.
        fixed_numbers = {OrderKind.INIT: 0, OrderKind.FINISH: self._policy.limits.rounds}
        # A request for initial weights has no model.
        digest = model_sha256 or f"{order.seed} {order.layout_only}"
        return Ticket(fixed_numbers.get(order.kind, order.round), digest)

    def _describe_request(self, order: Order, request: RequestFile | None) -> dict[str, Any]:
        """Return the settings of a request, for the audit log."""
        fields = order.model_dump(
            mode="json", exclude_defaults=True, exclude={"kind", "round", "base", "sum"}
        )
        if self._request.is_training:
            fields["method"] = self._request.method
            if request is not None and len(json.dumps(request.call.config)) <= SMALL_BYTES:
                fields["config"] = request.call.config
        return fields

    def _charge_and_trim(self, order: Order) -> Order:
        """Charge a request durably. Return it without an evaluation or baseline that is used up."""
        kind = order.kind
        ticket = self._request.ticket
        counts = self._counts

        # 1. Stop the worker if the request is not allowed. It may always take the final model.
        if kind is not OrderKind.FINISH:
            self._check_failures()
        # As its initial weights, the task could return the model that it has trained.
        has_had_other_request = counts.latest not in ({}, {kind: ticket})
        if kind is OrderKind.INIT and has_had_other_request:
            raise self._refusal("a request for initial weights after another request")
        if kind is not OrderKind.FINISH and not counts.allows(kind, ticket):
            self._roll_back_or_stop(order)

        # 2. Charge it, and any further work that it includes.
        if counts.is_new(kind, ticket):
            counts.latest[kind] = ticket
        if kind is OrderKind.TRAIN and order.evaluate:
            order = self._charge_evaluation(order)
        if kind is OrderKind.FINISH and order.baseline is not None:
            order = self._charge_baseline(order)

        # 3. A task may keep state between rounds, which belongs to its last update. Any request but
        #    a training may discard that state, so the update must not be sent again.
        if kind is not OrderKind.TRAIN:
            counts.forbid_repeat(OrderKind.TRAIN)
        self._record.save()
        return order

    def _require_rows(self, order: Order) -> Order:
        """Refuse a training that would use too few rows even if it did all its work.

        Return any other order, with a ``min_fraction`` that keeps it from stopping too early.
        """
        # Only `_check_answer` can judge a task that learns its count by training.
        if order.kind is not OrderKind.TRAIN or self._registered.samples_unknown:
            return order
        assert order.work is not None
        minimum = self._find_row_minimum(self._unrounded_samples)
        shortage = minimum.describe_shortage(order.work)
        if shortage:
            self._count_failure(shortage)  # it tells something about the exact count
            raise self._refusal(shortage, is_shortage=True)
        return order.model_copy(update={"work": minimum.raise_min_fraction(order.work)})

    def _find_row_minimum(self, samples: int) -> RowMinimum:
        """Return the rule for how many of its ``samples`` rows a training has to use."""
        # Private training draws batches of random size, whose rows the noise protects.
        needed = 1 if self._registered.private else self._grant.min_rows(self._request.method)
        return RowMinimum(needed, samples, self._registered.batch_size, self._welcome.local_steps)

    def _roll_back_or_stop(self, order: Order) -> None:
        """Handle an order for a round that was answered before, as after a restored backup.

        Stop the worker, unless a person has approved this *rollback*.
        """
        # An evaluation names a version of the model, and round r starts from version r - 1.
        first_round = order.round + 1 if order.kind is OrderKind.EVALUATE else order.round
        # Each rollback has a higher number than the last, so that no approval serves twice.
        rollbacks = max(order.rollbacks or 0, self._counts.rollbacks + 1)
        if self._options.approve_rollback != rollback_approval(rollbacks, first_round):
            self._log("refused", problem=f"a second request to {order.kind} in round {order.round}")
            raise WorkerExitError(needs_rollback(rollbacks, first_round))
        self._counts.roll_back(first_round, rollbacks)

    def _charge_evaluation(self, order: Order) -> Order:
        """Charge the evaluation of the model that a training starts from, or else leave it out."""
        evaluation = self._request.ticket._replace(number=order.round - 1)
        if not self._counts.allows(OrderKind.EVALUATE, evaluation):
            return order.model_copy(update={"evaluate": False})
        self._counts.latest[OrderKind.EVALUATE] = evaluation
        return order

    def _is_first_final_model(self) -> bool:
        """Return whether the current order to finish has the same model as the first such order."""
        # A ticket has a number and the model's checksum. `latest` changes only for a higher number.
        # All orders to finish have the same one, so it still holds the ticket of the first.
        return self._request.ticket == self._counts.latest[OrderKind.FINISH]

    def _has_answered(self, kind: OrderKind) -> bool:
        """Return whether an answer to the current request is stored."""
        return self._record.recall(kind, self._answer_key) is not None

    def _charge_baseline(self, order: Order) -> Order:
        """Charge an attempt to train the baseline, or return the order without it.

        An approval covers one comparison, with the first final model that the site is given.
        """
        # Attempts are limited, because even a canceled one can show by its duration whether the
        # task fails on a chosen model.
        approved_rounds = self._request.ticket.number  # attempts are counted for each approval
        has_attempts_left = self._counts.baselines.count(approved_rounds) < MAX_FAILURES
        if (
            self._is_first_final_model()
            and has_attempts_left
            and not self._has_answered(order.kind)
        ):
            self._counts.baselines.append(approved_rounds)
            return order
        why = "the policy allows one comparison for its number of rounds"
        log_event("baseline_skipped", at="warning", why=why)
        return order.model_copy(update={"baseline": None})

    @property
    def _answer_key(self) -> str:
        """Identifies an answer.

        One from before an approved rollback, or before the site changed its code or its counts, is
        obsolete.
        """
        samples = self._registered.samples, self._registered.eval_samples
        code = self._policy.approved.code_sha256
        return json.dumps([self._request.ticket, self._counts.rollbacks, code, samples])

    # -- answers -----------------------------------------------------------------------------------

    def rounded(self, samples: int) -> int:
        """Round a sample count as the policy says, but never to zero."""
        step = self._policy.reveal.round_samples_to
        return samples if samples <= 0 else max(step, (samples + step // 2) // step * step)

    def as_reported(self, report: UpdateReport) -> UpdateReport:
        """Return a training's report with the sample count and the fraction that will be sent.

        The worker weights its update by them, as the coordinator will. The task's own count is not
        used, because it could depend on the model.
        """
        samples = self._public_count(self._request.method, report.samples)
        return _with_rounded_fraction(report).model_copy(update={"samples": samples})

    def _public_count(self, method: str, samples: int) -> int:
        """Return the count that leaves the site in place of the one that a method reports."""
        registered = self._registered
        if method == _EVALUATION and not registered.eval_samples_unknown:
            return registered.eval_samples
        if method != _EVALUATION and not registered.samples_unknown:
            return registered.samples

        # Otherwise, the task learns its count only by working. With secure aggregation, that count
        # is all that leaves unmasked, so it must not vary with the model: always send the first.
        is_masked = self._protection.hides_metrics
        if is_masked:
            weight = self.rounded(max(samples, 1))  # 0 would leave the site out of all later sums
            return self._counts.samples.setdefault(method, weight)
        return self.rounded(samples)

    def settle(self, order: Order, answer: Contribution) -> Contribution:
        """Record the task's answer, and return the part of it that may leave the site."""
        kind = order.kind
        report = answer.report
        file = answer.weights or answer.body

        # 1. Record the task's answer as it is.
        self._log(
            "answered",
            sync=False,
            kind=kind,
            round=order.round,
            report=_dump(report),
            **describe_bytes(file),
            **describe_arrays(file),
        )

        # 2. The site keeps each final model that it is handed, but reports only on the first.
        if kind is OrderKind.FINISH:
            if not self._is_first_final_model():
                return Contribution(
                    UpdateReport(base=report.base, samples=self._registered.samples)
                )
            stored = self._record.recall(kind, self._answer_key)
            if stored is not None:
                return stored

        # 3. Count any failure, and decline if the answer may not leave. A decline is not stored, so
        #    that the site can correct its data. The answer to an order to finish has no update to
        #    withhold, and goes through the thresholds even if the task has declined.
        declined = self._check_answer(order, answer)
        if declined and kind is not OrderKind.FINISH:
            return Contribution(UpdateReport(base=report.base, declined=declined))

        # 4. Store what may leave, for a repetition of the request. An invalid update, such as one
        #    with NaN, is neither sent nor stored, so a second training may succeed.
        answer = replace(answer, report=self._apply_thresholds(report))
        self._record.save()
        is_invalid = bool(report.rejection)
        if not is_invalid:
            self._record.store(kind, self._answer_key, answer)
        return answer

    def _check_answer(self, order: Order, answer: Contribution) -> str:
        """Count a failure if the task has failed, or if its reply breaks a rule.

        Return the reason for declining that the coordinator gets, or an empty string.
        """
        report = answer.report
        # 1. An update has to be small enough, and to rest on enough data.
        has_update = self._request.is_training and not report.declined
        if has_update:
            reply_bytes = _data_bytes(answer.weights)
            self._refuse_any(self._policy.limits.check_reply(self._request.method, reply_bytes))
            problem = self._describe_bad_count(report.samples) or self._describe_few_rows(
                order, answer
            )
            if problem:
                log_event("declined", at="warning", round=order.round, reason=problem)
                self._count_failure(problem)
                return REFUSED

        # 2. The task has failed if its update is invalid, or if it has refused the request.
        failure: str | None = report.rejection
        if not failure and is_permanently_declined(report):
            failure = report.declined
        if failure:
            self._count_failure(failure)
        return report.declined

    def _describe_shortage(self, method: str, samples: int) -> str:
        """Return why so many samples are too few for a method, or an empty string."""
        needed = self._grant.min_samples(method)
        if samples >= needed:
            return ""
        return f"{count(samples, 'sample')}, at least {count(needed, 'is', 'are')} needed"

    def _describe_bad_count(self, samples: int) -> str:
        """Return why a reply with this many samples may not leave, or an empty string."""
        method = self._request.method
        shortage = self._describe_shortage(method, samples)
        if shortage:
            return shortage
        # The count that leaves is fixed for the job, so it may differ from the task's.
        public_count = self._public_count(method, samples)
        if public_count == self.rounded(samples):
            return ""

        # For `train`, that only changes the weight of the update.
        if method == "train":
            log_event("samples_replaced", at="warning", reported=samples, sent=public_count)
            return ""
        # A strategy may compute with the count of any other method, and would get a wrong result.
        return (
            f"{method}() reported {count(samples, 'sample')} instead of {public_count}; return "
            "other counts as arrays"
        )

    def _describe_few_rows(self, order: Order, answer: Contribution) -> str:
        """Return why the work that the task has done is too little, or an empty string."""
        assert order.work is not None
        report = answer.report
        # Some tasks learn their number of samples only by training.
        samples = report.samples if self._registered.samples_unknown else self._unrounded_samples
        minimum = self._find_row_minimum(samples)
        # A script that reads a stream has counted its rows. For all others, they follow from the
        # ordered work, and from the fraction of it that was done.
        if answer.rows is not None:
            return minimum.describe_rows(answer.rows)
        return minimum.describe_shortage(order.work, report.fraction)

    def _apply_thresholds(self, report: UpdateReport) -> UpdateReport:
        """Return a report with the rounded counts, and without the metrics of too few samples."""
        needed = self._grant.dataset.rules.min_count
        request = self._request
        changes: dict[str, Any] = {"samples": self._registered.samples, "eval_samples": 0}

        # 1. The training.
        if request.is_training:
            changes["samples"] = self._public_count(request.method, report.samples)
        if report.samples < needed:
            changes |= {"train_loss": None, "train_metrics": {}, "train_failed_metrics": ()}

        # 2. The evaluation of the global model.
        if request.evaluates:
            changes["eval_samples"] = self._public_count(_EVALUATION, report.eval_samples)
        may_send_metrics = request.evaluates and report.eval_samples >= needed
        if not may_send_metrics:
            changes |= {"metrics": {}, "statistics": {}, "intervals": {}, "failed_metrics": ()}
            if report.metrics or report.statistics:
                why = f"there are fewer than {needed} validation samples (minCount)"
                log_event("metrics_withheld", why=why)
        else:
            changes |= self._apply_class_threshold(report, needed)

        # 3. The comparison with a baseline.
        changes["scores"] = tuple(
            score.model_copy(update={"samples": self._public_count(_EVALUATION, score.samples)})
            for score in report.scores
            if score.samples >= needed
        )
        return report.model_copy(update=changes)

    def _apply_class_threshold(self, report: UpdateReport, needed: int) -> dict[str, Any]:
        """Return the changes that keep a class of fewer people from leaving the site unmasked."""
        evaluation = ClientMetrics.of_evaluation(report)
        if self._protection.hides_metrics:
            released = evaluation.with_pooled_threshold(needed)
        else:
            released = evaluation.without_rare_classes(needed)
        return {"metrics": released.metrics, "statistics": released.statistics}

    def _check_failures(self) -> None:
        """Stop the worker after `MAX_FAILURES` failures that no person has looked at."""
        failures = self._counts.failures
        if failures - self._counts.approved_failures >= MAX_FAILURES:
            message = (
                f"{PublicCause.FAILURES}; read the audit log, then start this worker with "
                f"--approve-failures {failures}"
            )
            raise WorkerExitError(
                ExitStatus(
                    ExitReason.INVALID, message, cause=PublicCause.FAILURES, approval=str(failures)
                )
            )

    def _count_failure_if_changed(self, subject: str, value: object, problem: str) -> None:
        """Remember a value that the organizer will see, and count a failure if it has changed."""
        shown = self._counts.shown
        digest = _digest(value)
        has_changed = subject in shown and shown[subject] != digest
        if has_changed:
            self._check_failures()  # first, so that a worker without failures left shows no more
        shown[subject] = digest
        if has_changed:
            self._count_failure(problem)
        self._record.save()

    def _count_failure(self, problem: str) -> None:
        self._counts.failures += 1
        self._record.save()
        self._log("failed", problem=problem, failures=self._counts.failures)

    # -- messages ----------------------------------------------------------------------------------

    def clear_hello(self, hello: Hello) -> Hello:
        """Return the allowlisted fields of a registration, and record them."""
        hello = allowlist.only(super().clear_hello(hello), allowlist.HELLO)
        self._log(
            "registered",
            **hello.model_dump(
                mode="json", exclude_defaults=True, exclude={"token", "index", "totals"}
            ),
        )
        return hello

    def clear_progress(self, progress: HeartbeatProgress) -> HeartbeatProgress:
        """Report the progress of a training in tenths, and no other progress. Record each change.

        The exact fraction would show the number of batches.
        """
        if not self._request.is_training:
            return progress._replace(done=0.0, saved=0.0)
        done = round(progress.done, _FRACTION_DIGITS)
        saved = round(progress.saved, _FRACTION_DIGITS)
        rounded = progress._replace(done=done, saved=saved)
        if (done or saved) and rounded != self._last_progress:
            self._log("progressed", **rounded._asdict())
            self._last_progress = rounded
        return rounded

    def clear_report(self, order: Order, answer: Contribution) -> UpdateReport:
        """Return the allowlisted fields of a report, once the audit log has them on disk."""
        report = allowlist.only(super().clear_report(order, answer), allowlist.PLAIN_REPORT)
        report = _with_rounded_fraction(report)
        # Most steps of secure aggregation send keys or masked metrics, but no update.
        is_step_without_update = order.kind is OrderKind.SUM and answer.body is None
        if is_step_without_update:
            self._log_sum_members(order, report)
            return report
        self._check_masked_metrics(report)

        # The steward's receipt counts the updates by the lines that have the key `round`. So a
        # decline or an evaluation is logged with another key.
        sent = describe_bytes(answer.body)
        if report.declined and order.kind is OrderKind.TRAIN:
            sent["declined_round"] = order.round
        elif report.declined or order.kind in {OrderKind.EVALUATE, OrderKind.FINISH}:
            sent["version"] = order.round
        else:
            sent["round"] = order.round
        self._log("sent", **sent, report=_dump(report))
        return report

    def _check_masked_metrics(self, report: UpdateReport) -> None:
        """Count a failure if a masked reply has other metrics than the last one of its kind.

        Masks hide the values of the metrics, but not which of them there are.
        """
        # Secure aggregation takes several replies. Only the first, with the `offer` of the worker's
        # public keys, names the metrics.
        if report.sum is None or report.sum.offer is None:
            return
        # A private task always sends the metrics that the job has declared.
        if self._registered.private:
            return
        request = self._request
        kind_of_reply = f"{request.is_training} {request.method} {bool(report.eval_samples)}"
        # The organizer also sees whether the task keeps state between rounds.
        visible = [*report.sum.metric_weights, report.has_state]
        self._count_failure_if_changed(
            kind_of_reply, visible, "different metrics than before are missing or not finite"
        )

    def _log_sum_members(self, order: Order, report: UpdateReport) -> None:
        """Write to the audit log which slots are in each masked sum with this worker."""
        step = order.sum
        answer = report.sum
        if step is None or answer is None:
            return

        # 1. Each masked metric is summed over its holders: the slots that have reported it.
        names = [*answer.metrics, *answer.statistics]
        if names:
            holders = {name: sorted(set(step.holders.get(name, ()))) for name in names}
            self._log("summed", round=order.round, metrics=holders)

        # 2. The updates of the slots in `step.counted` are summed. To unmask that sum, the worker
        #    sends a signature, and later shares of keys. Log it only the first time.
        this_sum = (order.round, order.base, step.counted)
        if (answer.signature or answer.shares) and this_sum != self._last_sum:
            members = self._protection.summed_with(step.counted)
            self._log("summed", round=order.round, members=members)
            self._last_sum = this_sum

    def clear_exit(self, status: ExitStatus) -> str:
        """Return the fixed sentence that may leave as the reason, and count an error of the task.

        A worker that cannot record its exit still reports it.
        """
        reason = super().clear_exit(status)
        with suppress(WorkerExitError, OSError):
            if self._has_run_task and status.is_task_failure:
                self._count_failure(status.message)
            self._log("left", reason=reason)
        return reason

    def _select_metrics(self, report: UpdateReport) -> UpdateReport:
        """Remove the metrics that the site has not agreed to reveal."""
        reveal = self._policy.reveal

        def listed(values: Mapping[str, Any]) -> dict[str, Any]:
            return {name: value for name, value in values.items() if name in reveal.metrics}

        # Counts and intervals would undo the rounding of the samples.
        def unless_rounded(values: Mapping[str, Any]) -> dict[str, Any]:
            return listed(values) if reveal.round_samples_to == 1 else {}

        def select(score: ModelScore) -> ModelScore:
            intervals = {
                "intervals": unless_rounded(score.intervals),
                "differences": unless_rounded(score.differences),
            }
            return score.model_copy(update={"metrics": listed(score.metrics), **intervals})

        # A histogram in the clear can reveal single records.
        masked = self._protection.hides_metrics
        if not masked and self._grant.disclosure.level != "detailed":
            report = without_histograms(report)
        select_statistics = listed if masked else unless_rounded
        selected = {
            "metrics": listed(report.metrics),
            "statistics": select_statistics(report.statistics),
            "intervals": unless_rounded(report.intervals),
            "failed_metrics": tuple(
                name for name in report.failed_metrics if name in reveal.metrics
            ),
            "train_loss": report.train_loss if "loss" in reveal.metrics else None,
            "train_metrics": listed(report.train_metrics),
            "train_failed_metrics": tuple(
                name for name in report.train_failed_metrics if name in reveal.metrics
            ),
            "scores": tuple(select(score) for score in report.scores if reveal.comparison),
        }
        return report.model_copy(update=selected)

    # -- the audit log -----------------------------------------------------------------------------

    def _refuse_any(self, problems: Iterable[str]) -> None:
        """Stop the worker if there is at least one problem."""
        message = "; ".join(problems)
        if message:
            raise self._refusal(message)

    def _refusal(self, problem: str, *, is_shortage: bool = False) -> WorkerExitError:
        """Record a refusal, and return the error that stops the worker.

        Either the site has too few samples, or the coordinator has deviated from the approval.
        """
        self._log("refused", problem=problem)
        return WorkerExitError(
            ExitStatus(
                ExitReason.INVALID,
                _TOO_FEW_SAMPLES if is_shortage else REFUSED,
                detail=f"{problem}; see --policy",
                cause=PublicCause.POLICY,
                deviated=not is_shortage,
            )
        )

    def _log(self, event: AuditEvent, **more: Any) -> None:
        """Append a line to the audit log."""
        options = self._options
        with self._auditing():
            write_audit(
                self._audit,
                event,
                job=options.job,
                id=options.job_id or None,
                index=options.index,
                **more,
            )

    @contextmanager
    def _auditing(self) -> Iterator[None]:
        """Stop the worker if the block cannot write to the audit log."""
        try:
            yield
        except OSError as error:
            message = f"cannot write to the audit log {self._audit}: {error.strerror}"
            raise WorkerExitError(
                ExitStatus(ExitReason.INVALID, message, cause=PublicCause.AUDIT_LOG)
            ) from error


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:32]


def _dump(report: UpdateReport) -> dict[str, Any]:
    return report.model_dump(mode="json", exclude_defaults=True)


def _data_bytes(file: memoryview | None) -> int:
    """Return the size of the arrays in a safetensors file."""
    return 0 if file is None else file.nbytes - header_size(bytes(file[:PREFIX_BYTES]))


def _with_rounded_fraction(report: UpdateReport) -> UpdateReport:
    """Round the fraction of the work, because the exact one shows the number of batches."""
    if report.fraction == 1:
        return report
    return report.model_copy(update={"fraction": round(report.fraction, _FRACTION_DIGITS)})
