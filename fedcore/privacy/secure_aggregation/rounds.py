"""The coordinator's side of secure aggregation, as a `RoundProtocol`.

A worker that has trained offers keys instead of its update. When the round has enough offers, a
`MaskedExchange` collects the masked updates and unmasks their sum. The metrics of the final model
are added up in the same way.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

from fedcore._util.text import first_names
from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.feature import refuse
from fedcore.engine.report_kinds import DeferredResult, UploadedUpdate, sum_answer_of
from fedcore.engine.round import Answered
from fedcore.engine.round_protocol import RoundProtocol
from fedcore.engine.sampling import available, is_contributing
from fedcore.engine.state import Stage
from fedcore.engine.welcome import make_welcome
from fedcore.privacy.secure_aggregation.exchange import MaskedExchange
from fedcore.privacy.secure_aggregation.keys import is_weak
from fedcore.privacy.secure_aggregation.secure_sum import SecureSum
from fedcore.protocol.auth.keys import is_signed
from fedcore.protocol.cohort import SUM_FORMAT, SumContext
from fedcore.protocol.events import SumBlocked
from fedcore.protocol.messages import OrderKind, SumStep
from fedcore.protocol.reasons import Outcome, Result

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from fedcore.engine.membership import Worker
    from fedcore.engine.report_kinds import ReportKind
    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState
    from fedcore.privacy.secure_aggregation.exchange import HeldSum
    from fedcore.protocol.cohort import KeyOffer
    from fedcore.protocol.groups import WorkerGroup
    from fedcore.protocol.messages import Hello, Order, SumAnswer
    from fedcore.spec import Spec

_MAX_NAMES = 5
_NOT_SIGNED = (
    "it is not signed with the key of this worker for the open round, its global model and the "
    "job's terms"
)


class SecureRounds(RoundProtocol):
    """Aggregates updates so that the coordinator learns only their sum.

    Parameters
    ----------
    state : SharedState
    held : HeldSum, optional
        The stored sum of the round that a restart has interrupted.
    rollbacks : int
        How often the run has gone back, see `Order.rollbacks`.
    """

    def __init__(self, state: SharedState, held: HeldSum | None = None, rollbacks: int = 0) -> None:
        super().__init__(state)
        self._rollbacks = rollbacks
        self._held = held
        self._offers: dict[int, SumAnswer] = {}
        self._blocked_by = ""
        """The reason in the round's latest `SumBlocked` event."""
        self._cached_groups: list[WorkerGroup] = []
        self._cached_spec: Spec | None = None
        self._cached_round = 0

    @property
    def sum(self) -> SecureSum | None:
        """The masked sum of the open round or of the final evaluation, once there is one."""
        exchange = self.state.exchange
        return exchange.sum if isinstance(exchange, MaskedExchange) else None

    @property
    def context(self) -> SumContext:
        """What the keys for the next sum are bound to."""
        state = self.state
        base = "" if state.model is None else state.model.sha256
        return SumContext(run=state.run_id, round=self._next_round, base=base, terms=self._terms)

    @property
    def _next_round(self) -> int:
        """Number of the round that starts from the current global model."""
        return (self.state.version or 0) + 1

    @cached_property
    def _terms(self) -> str:
        return make_welcome(self.state.spec, self.state.run_id).signed_terms

    @property
    def _demands(self) -> dict[int, tuple[int, ...]]:
        """For each worker that joins only a sum of certain members, those members."""
        return {index: answer.members for index, answer in self._offers.items() if answer.members}

    @property
    def _groups(self) -> list[WorkerGroup]:
        """The groups of the round that starts from the current global model."""
        spec = self.state.spec
        if self._cached_spec is not spec or self._cached_round != self._next_round:
            self._cached_groups = spec.groups(self._next_round)
            self._cached_spec = spec
            self._cached_round = self._next_round
        return self._cached_groups

    # -- who takes part ----------------------------------------------------------------------------

    def admit(self, hello: Hello) -> msg.Fault | None:
        """Refuse a worker that cannot mask its updates, or has another format."""
        # A worker knows what its task can do only once it has loaded it.
        is_loaded = hello.samples > 0 or hello.eval_samples > 0
        if is_loaded and OrderKind.SUM not in hello.tasks:
            return refuse("the job needs secure aggregation, which this worker cannot do")
        if hello.sum_format != SUM_FORMAT:
            older = "worker" if hello.sum_format < SUM_FORMAT else "coordinator"
            return refuse(
                f"this worker has version {hello.sum_format} of secure aggregation, and the "
                f"coordinator version {SUM_FORMAT}; upgrade the {older}"
            )
        return None

    def pin(self, changed: Spec) -> Spec:
        """Keep the fields from which members compute their groups."""
        old = self.state.spec
        workers = changed.workers.model_copy(update={"replicas": old.workers.replicas})
        quorum = changed.quorum.model_copy(
            update={"workers_per_round": old.quorum.workers_per_round}
        )
        return changed.model_copy(update={"workers": workers, "quorum": quorum})

    def sample(self, current: Round, now: float) -> list[Worker]:
        """Sample whole groups: enough to fill the sample size, and more if a quorum needs them."""
        state = self.state
        if not current.participants:  # the round has just opened, so forget the previous one
            self._offers = {}
            self._blocked_by = ""
        if not state.samples_workers:
            return super().sample(current, now)

        # After a restart, wait for the original groups instead of adding others.
        is_rejoining = now < state.rejoin.until
        sampled: list[Worker] = []
        # `slots` counts all workers of the groups so far, and `usable` those that can be in a sum.
        slots = 0
        usable = 0
        for group in self._groups:
            is_sample_full = slots >= state.sample_size
            if is_sample_full and (usable >= state.required or is_rejoining):
                break
            indexes = group.organisations.keys()
            newcomers = list(available(state, current, indexes))  # live, but not participants yet
            expected = {index for index in indexes if is_contributing(state, current, index)}
            expected.update(worker.index for worker in newcomers)
            sampled += newcomers
            slots += len(indexes)
            # Some workers demand certain other members, so a valid sum may not include everyone.
            largest_valid_sum = group.members(expected, self._demands)
            usable += len(largest_valid_sum)
        return sampled

    def on_order(self, worker: Worker, order: Order) -> Order:  # noqa: ARG002 - the signature of the hook
        """Add the number of rollbacks, since the worker may have unmasked this round before."""
        if not self._rollbacks:
            return order
        return order.model_copy(update={"rollbacks": self._rollbacks})

    def count_usable(self, indexes: Collection[int]) -> int:
        """Return how many of these workers can be part of a masked sum in their group."""
        candidates = set(indexes)
        demands = self._demands if self.state.round_open else {}
        return sum(len(group.members(candidates, demands)) for group in self._groups)

    # -- why no sum comes about --------------------------------------------------------------------

    def check_open(self, current: Round) -> None:
        """If the round is stuck although every reachable participant has answered, record why.

        This never ends the job.
        """
        state = self.state
        if not self._demands:
            return
        for worker in state.members.live():
            participant = current.participants.get(worker.index)
            if participant is not None and participant.answered is None:
                return
        if self.count_usable(current.counted) >= state.required:
            return
        reason = self._describe_demand()
        if reason and reason != self._blocked_by:
            self._blocked_by = reason
            state.record(SumBlocked(round=current.number, reason=reason))

    def describe_requirement(self) -> str:
        """Say why the remaining workers cannot form a sum."""
        return self._describe_demand() or "secure aggregation needs them"

    def describe_shortage(self) -> str:
        """Name the missing workers of a group whose updates cannot be added up."""
        demand = self._describe_demand()
        if demand:
            return demand
        counted = self._counted
        for group in self._groups:
            if not group.members(counted):
                needed = f"{group.threshold} workers of {group.minimum_cohort} organizations"
                absent = self._name_uncounted(group.organisations)
                return f"secure aggregation needs {needed}, and lacks {absent}"
        return ""

    def _describe_demand(self) -> str:
        """Describe a worker that insists on members who have not answered; "" if there is none."""
        for index, members in sorted(self._demands.items()):
            absent = self._name_uncounted(members)
            if absent:
                why = "it has members: all, or was in a sum with them from the same global model"
                return f"worker-{index} joins no sum without {absent} ({why})"
        return ""

    @property
    def _counted(self) -> set[int]:
        """The workers whose offers the latest round has accepted."""
        return set() if self.state.round is None else set(self.state.round.counted)

    def _name_uncounted(self, indexes: Iterable[int]) -> str:
        counted = self._counted
        names = [f"worker-{index}" for index in indexes if index not in counted]
        return first_names(names, _MAX_NAMES)

    # -- reports -----------------------------------------------------------------------------------

    def screen(self, worker: Worker, submission: msg.SubmitUpdate) -> msg.SubmitUpdate:
        """Check keys and signatures, so that one worker cannot make the others refuse the sum."""
        answer = sum_answer_of(submission.kind)
        # In the other stages, the report is stale anyway.
        can_have_sum = self.state.round_open or self.state.stage is Stage.EVALUATING
        if answer is None or not can_have_sum:
            return submission

        if answer.offer is not None:
            if is_weak(answer.offer.pair) or is_weak(answer.offer.encryption):
                return submission.with_violation("it has a weak key")
            if not self._is_authentic_offer(worker, answer.offer):
                return submission.with_violation(_NOT_SIGNED)
        elif answer.signature is not None and self._is_false_agreement(worker, answer.signature):
            return submission.with_violation(_NOT_SIGNED)
        return submission

    def _is_authentic_offer(self, worker: Worker, offer: KeyOffer) -> bool:
        """Return whether a worker has signed an offer for its own index and the next sum."""
        if offer.index != worker.index:
            return False
        # A site must use the key that the job lists for it. Other workers choose their own.
        site_key = self.state.spec.workers.site_keys.get(worker.index)
        if site_key is not None and site_key != offer.signer:
            return False
        return is_signed(offer.signer, offer.signature, offer.text(self.context))

    def _is_false_agreement(self, worker: Worker, signature: str) -> bool:
        """Return whether a member's signature is not that of the list of included members."""
        masked = self.sum
        if masked is None:
            return False
        part = masked.part_of(worker.index)
        if part is None:
            return False
        text = part.cohort.counted_text(part.among(masked.counted))
        return not is_signed(part.cohort.by_index[worker.index].signer, signature, text)

    def judge(self, worker: Worker, kind: ReportKind | None) -> Result | None:
        """Accept an upload only if the sum is waiting for it, and no offer from a disruptor."""
        if kind is None or isinstance(kind, UploadedUpdate):
            return self._judge_upload(worker, kind)
        # The report is not an upload. Refuse it if its worker has made this round's sum fail too
        # often.
        assert self.state.round is not None
        participant = self.state.round.participants.get(worker.index)
        if participant is not None and participant.answered is Answered.EXHAUSTED:
            return Result.STALE
        return None

    def _judge_upload(self, worker: Worker, update: UploadedUpdate | None) -> Result:
        """Accept an upload only from a member whose masked update the sum is waiting for."""
        masked = self.sum
        if masked is None or masked.step is not SumStep.UPLOAD:
            return Result.STALE
        part = masked.part_of(worker.index)
        if part is None or worker.index not in masked.missing:
            return Result.STALE
        if update is None:  # it is only starting, and is judged again when it is complete
            return Result.ACCEPTED
        # An update that is not masked for these very members would corrupt the sum.
        if update.masking is None or update.masking.cohort != part.cohort.digest:
            return Result.STALE
        return Result.ACCEPTED

    def accept(self, worker: Worker, submission: msg.SubmitUpdate, arrived: float) -> None:  # noqa: ARG002 - the signature of the hook
        """Accept a key offer."""
        assert isinstance(submission.kind, DeferredResult)
        self._offers[worker.index] = submission.kind.offer

    # -- exchanges ---------------------------------------------------------------------------------

    def conclude(self, current: Round, outcome: Outcome) -> MaskedExchange:
        """Begin the sum of the workers that have offered keys."""
        offers = {index: self._offers[index] for index in current.counted}
        current.grace_ends_at = None  # the uploads get a grace period of their own
        return MaskedExchange(self.state, self._begin_sum(offers), offers, outcome, self._rollbacks)

    def combine_evaluations(self, offers: Mapping[int, SumAnswer]) -> MaskedExchange:
        """Begin the sum of the metrics of those workers that are still live."""
        live = self.state.members.live_indexes()
        masked = self._begin_sum({index: offer for index, offer in offers.items() if index in live})
        return MaskedExchange(self.state, masked, offers, Outcome.FULL, self._rollbacks)

    def _begin_sum(self, offers: Mapping[int, SumAnswer]) -> SecureSum:
        spec = self.state.spec
        colluding = spec.security.secure_aggregation.colluding
        masked = SecureSum.begin(self._groups, self.context, offers, colluding)

        protects_sites = bool(spec.workers.sites) and spec.task.disclosure != "detailed"
        if protects_sites or any(answer.coarse for answer in offers.values()):
            # Count only the sites' records: the organizer's own hide nobody from the organizer.
            masked.use_coarse_bins(spec.workers.site_slots or offers)
        return masked

    def resume(self, now: float) -> bool:
        """Continue with a stored sum, which members may already have signed."""
        state = self.state
        held = self._held
        if held is None:
            return False
        self._held = None

        # The round's times are from the clock of another process.
        held.round.opened_at = now
        held.round.forget_times()
        held.sum.held = True  # it is on disk, so members may sign it
        state.round = held.round
        state.exchange = MaskedExchange(
            state, held.sum, offers={}, outcome=held.outcome, rollbacks=self._rollbacks
        )
        state.enter(Stage.SUMMING, now)

        state.emit(msg.ResumeSum(list(held.weights.items())))
        state.effects += held.updates  # this process logs the events of the stored updates
        return True
