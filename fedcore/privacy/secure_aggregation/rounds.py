"""The coordinator's side of secure aggregation, as a `RoundProtocol`.

A worker that has trained offers keys instead of its update. When the round has enough offers, a
`SecureSum` collects the masked updates and unmasks their sum. The metrics of the final model are
added up in the same way.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

from pydantic import BaseModel

from fedcore._util.text import first_names
from fedcore.engine import messages as msg
from fedcore.engine.feature import refuse
from fedcore.engine.round import Answered, Round
from fedcore.engine.round_protocol import Aggregate, RoundProtocol
from fedcore.engine.sampling import available, is_contributing
from fedcore.engine.state import Stage
from fedcore.engine.welcome import make_welcome
from fedcore.metrics.pooling import LOSS, ClientMetrics
from fedcore.privacy.secure_aggregation.keys import is_weak
from fedcore.privacy.secure_aggregation.metrics import (
    FAILURE,
    METRIC,
    TRAIN_LOSS,
    TRAIN_METRIC,
    metric_name,
)
from fedcore.privacy.secure_aggregation.secure_sum import SecureSum, SumProgress
from fedcore.protocol.auth.keys import is_signed
from fedcore.protocol.cohort import SUM_FORMAT, SumContext
from fedcore.protocol.events import RolledBack, SumBlocked, UpdateReceived
from fedcore.protocol.messages import SumStep, TaskKind, TaskOrder
from fedcore.protocol.reasons import EndReason, Outcome, Result

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from fedcore.engine.membership import Worker
    from fedcore.engine.state import SharedState
    from fedcore.protocol.groups import WorkerGroup
    from fedcore.protocol.messages import Hello, SumAnswer, UpdateReport
    from fedcore.spec import Spec

_AWAITED = {
    SumStep.SHARE: "its encrypted shares",
    SumStep.UPLOAD: "its masked update",
    SumStep.AGREE: "its signature of the list of members",
    SumStep.OPEN: "its shares for unmasking the sum",
}


class HeldSum(BaseModel):
    """A round whose masked sum is on disk.

    Members unmask only one sum per round, so a restarted coordinator has to continue with it.
    """

    format: int = SUM_FORMAT
    round: Round
    sum: SecureSum
    outcome: Outcome
    updates: list[UpdateReceived]
    """Events of the updates in the sum, for the log of the coordinator that unmasks it."""
    rollbacks: int = 0
    code: str | None = None
    """The code that has computed the updates. It is added when the sum is stored."""


class SecureRounds(RoundProtocol):
    """Aggregates updates so that the coordinator learns only their sum.

    Parameters
    ----------
    state : SharedState
    held : HeldSum, optional
        The stored sum of the round that a restart has interrupted.
    rollbacks : int
        How often the run has gone back, see `TaskOrder.rollbacks`.
    """

    evaluates_once = True
    """Members refuse a second sum for a round, because two sums that differ by one worker would
    reveal its values."""

    def __init__(self, state: SharedState, held: HeldSum | None = None, rollbacks: int = 0) -> None:
        super().__init__(state)
        self._rollbacks = rollbacks
        self.sum: SecureSum | None = None
        """The masked sum of the open round or of the final evaluation, once there is one."""
        self._held = held
        self._offers: dict[int, SumAnswer] = {}
        self._uploads: dict[int, tuple[Worker, msg.SubmitUpdate, float]] = {}
        """Masked updates by index, with their time of arrival. They are recorded once they are
        known to count."""
        self._final_offers: Mapping[int, SumAnswer] = {}
        self._outcome = Outcome.FULL
        self._blocked_by = ""
        self._cached_groups: tuple[Spec, int | None, list[WorkerGroup]] | None = None

    @property
    def context(self) -> SumContext:
        """What the keys for the next sum are bound to."""
        state = self.state
        base = "" if state.model is None else state.model.sha256
        return SumContext(
            run=state.run_id, round=(state.version or 0) + 1, base=base, terms=self._terms
        )

    @cached_property
    def _terms(self) -> str:
        return make_welcome(self.state.spec, self.state.run_id).signed_terms

    @property
    def _demands(self) -> dict[int, tuple[int, ...]]:
        return {index: answer.members for index, answer in self._offers.items() if answer.members}

    @property
    def _groups(self) -> list[WorkerGroup]:
        """The groups of the round after the current global model."""
        spec, version, cached = self.state.spec, self.state.version, self._cached_groups
        if cached is None or cached[0] is not spec or cached[1] != version:
            cached = self._cached_groups = spec, version, spec.groups((version or 0) + 1)
        return cached[2]

    # -- who takes part ----------------------------------------------------------------------------

    @property
    def requirement(self) -> str:  # type: ignore[override]  # it is only read
        """The explanation in a job's end message if enough workers remain, but they cannot form a
        sum.
        """
        return self._describe_demand() or "secure aggregation needs them"

    def check_worker(self, hello: Hello) -> msg.Fault | None:
        """Refuse a worker that cannot mask its updates, or has another format."""
        if (hello.samples or hello.eval_samples) and TaskKind.SUM not in hello.tasks:
            return refuse("the job needs secure aggregation, which this worker cannot do")
        if hello.sum_format == SUM_FORMAT:
            return None
        older = "worker" if hello.sum_format < SUM_FORMAT else "coordinator"
        versions = (
            f"this worker has version {hello.sum_format} of secure aggregation, and the "
            f"coordinator version {SUM_FORMAT}"
        )
        return refuse(f"{versions}; upgrade the {older}")

    def pin(self, changed: Spec) -> Spec:
        """Keep the fields from which members compute their groups."""
        old = self.state.spec
        workers = changed.workers.model_copy(update={"replicas": old.workers.replicas})
        quorum = changed.quorum.model_copy(
            update={"workers_per_round": old.quorum.workers_per_round}
        )
        return changed.model_copy(update={"workers": workers, "quorum": quorum})

    def sample(self, current: Round, now: float) -> list[Worker]:
        """Sample whole groups: those that fill the sample size, and as many more as a
        quorum needs.
        """
        state = self.state
        if not current.participants:
            self._offers, self._blocked_by = {}, ""  # forget the previous round
        if not state.samples_workers:
            return super().sample(current, now)
        sampled: list[Worker] = []
        slots = usable = 0
        for group in self._groups:
            if slots >= state.sample_size and (
                usable >= state.required or now < state.rejoin_until
            ):
                break
            new = list(available(state, current, group.organisations))
            contributing = {
                index for index in group.organisations if is_contributing(state, current, index)
            }
            slots += len(group.organisations)
            usable += len(
                group.members(contributing | {worker.index for worker in new}, self._demands)
            )
            sampled += new
        return sampled

    def on_order(self, worker: Worker, order: TaskOrder) -> TaskOrder:  # noqa: ARG002 - the signature of the hook
        """Add the number of rollbacks, since the worker may already have helped to unmask a sum of
        this round.
        """
        return order.model_copy(update={"rollbacks": self._rollbacks}) if self._rollbacks else order

    def check_open(self, current: Round) -> None:
        """If the round is stuck although every reachable participant has answered, record why.

        This never ends the job.
        """
        state = self.state
        live = (current.participants.get(worker.index) for worker in state.members.live())
        if self._demands and all(one is None or one.answered is not None for one in live):
            reason = (
                self._describe_demand()
                if self.count_usable(current.counted) < state.required
                else ""
            )
            if reason and reason != self._blocked_by:
                self._blocked_by = reason
                state.record(SumBlocked(round=current.number, reason=reason))

    def _describe_demand(self) -> str:
        """Describe a worker that insists on members who have not answered, or return "" if there is
        none.
        """
        counted = set() if self.state.round is None else set(self.state.round.counted)
        for index, members in sorted(self._demands.items()):
            if absent := [f"worker-{other}" for other in members if other not in counted]:
                why = "it has members: all, or was in a sum with them from the same global model"
                return f"worker-{index} joins no sum without {first_names(absent, 5)} ({why})"
        return ""

    def count_usable(self, indexes: Collection[int]) -> int:
        """Return how many of these workers can be part of a masked sum in their group."""
        among, demands = set(indexes), self._demands if self.state.round_open else {}
        return sum(len(group.members(among, demands)) for group in self._groups)

    def describe_shortage(self) -> str:
        """Name the missing workers of a group whose updates cannot be added up."""
        counted = set() if self.state.round is None else set(self.state.round.counted)
        if demand := self._describe_demand():
            return demand
        group = next((group for group in self._groups if not group.members(counted)), None)
        if group is None:
            return ""
        absent = [f"worker-{index}" for index in group.organisations if index not in counted]
        needed = f"{group.threshold} workers of {group.minimum_cohort} organizations"
        return f"secure aggregation needs {needed}, and lacks {first_names(absent, 5)}"

    # -- answers -----------------------------------------------------------------------------------

    def verify(self, worker: Worker, report: UpdateReport) -> str:
        """Check signatures, so that a broken or hostile worker cannot make the others refuse the
        sum.
        """
        answer, state = report.sum, self.state
        if answer is None or not (state.round_open or state.stage is Stage.EVALUATING):
            return ""
        is_valid = True
        if (offer := answer.offer) is not None:
            if is_weak(offer.pair) or is_weak(offer.encryption):
                return "it has a weak key"
            is_own = offer.index == worker.index and state.spec.workers.site_keys.get(
                worker.index
            ) in {None, offer.signer}
            is_valid = is_own and is_signed(offer.signer, offer.signature, offer.text(self.context))
        elif (
            answer.signature is not None
            and self.sum is not None
            and (part := self.sum.part_of(worker.index)) is not None
        ):
            text = part.cohort.counted_text(part.among(self.sum.counted))
            is_valid = is_signed(part.cohort.by_index[worker.index].signer, answer.signature, text)
        return (
            ""
            if is_valid
            else (
                "it is not signed with the key of this worker for the open round, its global "
                "model and the job's terms"
            )
        )

    def judge(self, worker: Worker, report: UpdateReport | None, *, upload: bool) -> Result | None:
        """Accept an upload only when the sum is waiting for it.

        Refuse key offers from a worker that has repeatedly made a sum fail.
        """
        if not upload:
            participant = (
                None
                if self.state.round is None
                else self.state.round.participants.get(worker.index)
            )
            return (
                Result.STALE
                if participant is not None and participant.answered is Answered.EXHAUSTED
                else None
            )
        part = None if self.sum is None else self.sum.part_of(worker.index)
        if (
            self.sum is None
            or part is None
            or self.sum.step is not SumStep.UPLOAD
            or worker.index not in self.sum.missing
        ):
            return Result.STALE
        if report is not None and (report.sum is None or report.sum.cohort != part.cohort.digest):
            return Result.STALE  # it is masked for other members, and would corrupt the sum
        return Result.ACCEPTED

    def accept(self, worker: Worker, event: msg.SubmitUpdate, arrived: float) -> None:
        """Accept a key offer or, once the sum has started, a masked update."""
        assert event.report.sum is not None
        if self.sum is None:
            self._offers[worker.index] = event.report.sum
            return
        self.sum.add_upload(worker.index, event.report.sum.exponents)
        self._uploads[worker.index] = worker, event, arrived
        self.state.emit(
            msg.Merge(event.report.upload, worker.name, event.report.samples, worker.index)
        )

    # -- the masked sum ----------------------------------------------------------------------------

    def conclude(self, current: Round, outcome: Outcome, now: float) -> None:
        """Start the sum of the workers that have offered keys."""
        self._begin_sum({index: self._offers[index] for index in current.counted})
        self._outcome, self._uploads, current.grace_at = outcome, {}, None
        self.state.enter(Stage.SUMMING, now)

    def _begin_sum(self, offers: Mapping[int, SumAnswer]) -> None:
        spec = self.state.spec
        self.sum = SecureSum.begin(
            self._groups, self.context, offers, spec.security.secure_aggregation.colluding
        )
        if (spec.workers.sites and spec.task.disclosure != "detailed") or any(
            answer.coarse for answer in offers.values()
        ):
            # The organizer's own records hide nobody from the organizer.
            self.sum.use_coarse_bins(spec.workers.site_slots or offers)

    @property
    def members(self) -> Collection[int] | None:
        """Members of the sum.

        A sum of metrics ends with its first step, so a member leaves it by answering.
        """
        if self.sum is None:
            return None
        return (
            self.sum.members
            if self.state.round_open
            else self.sum.members - {*self.sum.encrypted_shares, *self.sum.unable}
        )

    def order_for(self, index: int) -> TaskOrder | None:
        """Return a member's order for the current step."""
        state, order = self.state, None if self.sum is None else self.sum.order(index)
        if order is None or state.model is None:
            return None
        return TaskOrder(
            kind=TaskKind.SUM, round=state.current_round, base=state.model.to_wire(), sum=order
        )

    def describe_waiting(self) -> dict[int, str]:
        """Name the current step for each member that has yet to answer it."""
        masked = self.sum
        if (
            masked is None
            or (masked.counted and not masked.held)
            or self.state.stage not in {Stage.SUMMING, Stage.EVALUATING}
        ):
            return {}
        return dict.fromkeys(
            masked.missing.intersection(self.members or ()),
            f"secure aggregation is waiting for {_AWAITED[masked.step]}",
        )

    def accept_step(self, index: int, answer: SumAnswer) -> None:
        """Take a member's answer to the current step."""
        if self.sum is not None and self.sum.take(index, answer):
            self.state.changed = True

    def reject_upload(self, index: int) -> bool:
        """Stop waiting for the masked update of a member, and return whether it was awaited."""
        return self.sum is not None and self.sum.reject_upload(index)

    def has_updates(self) -> bool:
        """Return whether a masked update has arrived, or, before the sum, an offer."""
        return super().has_updates() if self.sum is None else bool(self.sum.uploaded)

    def advance(self, current: Round, now: float) -> Aggregate | None:
        """Store the sum when its updates are complete, and return it when it can be unmasked."""
        state, masked = self.state, self.sum
        assert masked is not None
        if masked.counted and not masked.held:
            return None  # it is being written
        # Less work would not shorten an upload, so without graceSeconds, live members have until
        # the deadline.
        grace_seconds = state.spec.quorum.grace_seconds
        has_quorum = masked.step is SumStep.UPLOAD and masked.are_enough(
            set(masked.uploaded), state.required
        )
        if has_quorum and grace_seconds is not None and current.grace_at is None:
            current.grace_at = now + grace_seconds
        overdue = state.is_overdue(now)
        in_time = not overdue and (current.grace_at is None or now < current.grace_at)
        progress = masked.progress(
            [worker.index for worker in state.members.live()], state.required, in_time=in_time
        )
        if overdue and progress is SumProgress.WAITS:
            state.miss_deadline(current.number, len(masked.uploaded), now)
            if not masked.counted:
                masked.unable += masked.missing
                progress = SumProgress.NEEDS_NEW_KEYS
        if progress is SumProgress.NEEDS_NEW_KEYS:
            self._collect_again(current, masked, now)
        elif progress is SumProgress.IS_COMPLETE:
            self._hold(current, masked)
            # The uploads have used up the time, and the members still have to unmask the sum.
            if overdue:
                state.armed_at = now
        elif progress is SumProgress.CANNOT_BE_OPENED:
            lost = (
                f"{len(masked.unable)} of {len(masked.members)} workers have lost their keys "
                "(--state-dir keeps them)"
            )
            problem = f"the masked sum of round {current.number} cannot be unmasked: {lost}"
            if state.pending_end is None:  # if the run is continued, the round is repeated
                state.record(RolledBack(version=state.version, problem=problem))
            state.stop(EndReason.QUORUM_UNREACHABLE, problem)
        return Aggregate(self._outcome, masked) if progress is SumProgress.IS_OPEN else None

    def _collect_again(self, current: Round, masked: SecureSum, now: float) -> None:
        """Abandon the sum, and reopen the round for new keys.

        Workers that have already trained send them at once.
        """
        _take_metrics(current, masked)
        current.begin_again()
        lost = masked.missing - {worker.index for worker in self.state.members.live()}
        for index in masked.culprits | lost:  # otherwise one member could repeat this forever
            current.participants[index].reject()
        self.sum = None
        self.state.emit(msg.ForgetUpdates())
        self.state.enter(Stage.OPEN, now)

    def _hold(self, current: Round, masked: SecureSum) -> None:
        """Freeze the list of included updates, record their events, and have the sum stored."""
        masked.fix()
        _take_metrics(current, masked)
        masked.statistics.clear()
        if len(masked.counted) < len(current.counted):
            self._outcome = Outcome.QUORUM
        current.counted, current.grace_at = list(masked.counted), None
        updates = [
            self.state.record_update(
                worker,
                current.number,
                Result.ACCEPTED,
                arrived,
                size_bytes=event.size_bytes,
                report=event.report,
            )
            for worker, event, arrived in (self._uploads[index] for index in masked.counted)
        ]
        held = HeldSum(
            round=current,
            sum=masked,
            outcome=self._outcome,
            updates=list(filter(None, updates)),
            rollbacks=self._rollbacks,
        )
        self.state.emit(msg.PersistSum(held.model_dump(mode="json")))

    def on_stored(self) -> None:
        """Ask the members to agree on the sum, now that a restart cannot lose it."""
        if self.state.stage is Stage.SUMMING and self.sum is not None:
            self.sum.held = self.state.changed = True

    def resume(self, now: float) -> bool:
        """Continue with a stored sum, which members may already have signed."""
        state, held, self._held = self.state, self._held, None
        if held is None:
            return False
        state.round, self.sum, self._outcome = held.round, held.sum, held.outcome
        (
            held.round.opened_at,
            held.round.quorum_at,
            held.round.first_accepted_at,
            held.round.grace_at,
        ) = now, None, None, None
        held.sum.held = True
        state.enter(Stage.SUMMING, now)
        updates = zip(held.sum.counted, held.updates, strict=True)
        state.effects += [
            msg.ResumeSum([(index, one.worker, one.samples or 0) for index, one in updates]),
            *held.updates,
        ]
        return True

    def reset(self) -> None:
        """Drop the sum."""
        self.sum, self._final_offers = None, {}

    # -- the metrics of the final model ------------------------------------------------------------

    def combine_evaluations(self, deferred: Mapping[int, SumAnswer]) -> None:
        """Start the sum of the metrics."""
        live = {worker.index for worker in self.state.members.live()}
        self._final_offers = deferred
        self._begin_sum({index: offer for index, offer in deferred.items() if index in live})

    def evaluations(self) -> dict[int, ClientMetrics]:
        """Return the unmasked metrics, and the failed ones.

        A failure is not masked, so it counts even if its worker is in no sum.
        """
        prefix = FAILURE + METRIC
        failures = (
            (index, samples, name.removeprefix(prefix))
            for index, offer in self._final_offers.items()
            for name, samples in offer.metric_weights.items()
            if name.startswith(prefix)
        )
        return {} if self.sum is None else _as_evaluations(self.sum, failures)


def _take_metrics(current: Round, masked: SecureSum) -> None:
    """Store the unmasked metrics of training and evaluation in the round."""
    for index, own in masked.unmask_metrics().items():
        means = {
            name.removeprefix(TRAIN_METRIC): mean
            for name, (_, mean) in own.items()
            if name.startswith(TRAIN_METRIC)
        }
        means |= {LOSS: own[TRAIN_LOSS][1]} if TRAIN_LOSS in own else {}
        current.results[index] = ClientMetrics(current.results[index].samples, means)
    for index, _, name in masked.failures(TRAIN_METRIC):
        current.results[index] = current.results[index]._replace(
            failed=(*current.results[index].failed, name)
        )
    if current.evaluate_base and (evaluations := _as_evaluations(masked, masked.failures(METRIC))):
        # The first holder carries a group's statistic, so members of an earlier attempt must not
        # remain beside the new ones.
        for part in masked.parts:
            for index in (
                part.group.organisations
                if evaluations.keys() & part.group.organisations.keys()
                else ()
            ):
                current.evaluations.pop(index, None)
        current.evaluations |= evaluations


def _as_evaluations(
    masked: SecureSum, failures: Iterable[tuple[int, int, str]]
) -> dict[int, ClientMetrics]:
    """Convert the validation metrics of a masked sum to per-member evaluations, which the engine
    can pool as usual.

    Every member gets its group's mean. A group's statistic is assigned to its first holder only, so
    that it is counted once. ``failures`` has the worker, its samples and the name of each failed
    metric.
    """
    evaluations: dict[int, ClientMetrics] = {}
    for index, own in masked.unmask_metrics().items():
        for name, (samples, mean) in own.items():
            if name.startswith(METRIC):
                evaluations.setdefault(index, ClientMetrics(samples, {})).metrics[
                    name.removeprefix(METRIC)
                ] = mean
    for summed, weights, statistic in masked.unmask_statistics():
        name, value = metric_name(summed), statistic.value()
        for position, (index, samples) in enumerate(weights.items()):
            one = evaluations.get(index, ClientMetrics(samples, {}))
            statistics = {
                **(one.statistics or {}),
                name: f"{statistic.shape}/" if position else statistic.to_text(),
            }
            evaluations[index] = one._replace(
                metrics=one.metrics | ({} if value is None else {name: value}),
                statistics=statistics,
            )
    for index, samples, name in failures:
        one = evaluations.get(index, ClientMetrics(samples, {}))
        evaluations[index] = one._replace(failed=(*one.failed, name))
    return evaluations
