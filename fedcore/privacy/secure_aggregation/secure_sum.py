"""The second half of a secure aggregation round: add up the masked updates, and unmask the sum.

In the first half, the round is open and workers send keys once they have trained. The round then
starts a `SecureSum`, which goes through the steps below. When a step completes, all members receive
the order for the next one.

====== ============================================= ==============================================
step   completes                                     if members drop out
====== ============================================= ==============================================
SHARE  when all have sent their encrypted shares     the round reopens; nobody has to train again
UPLOAD when all updates have arrived, or enough have as above, if too few remain
       and no more are expected
(hold) when the sum and the list of included members a restarted coordinator continues with the same
       are on disk                                   list, because members sign only one per round
AGREE  when enough members have signed the list      waits for them to return
OPEN   when enough members have revealed shares      as above
====== ============================================= ==============================================

If the sum includes all members, they reveal their shares along with their signatures, and OPEN has
nothing left to wait for.

A member that cannot use an encrypted share answers UPLOAD with a complaint, and drops out of this
attempt. Shares are signed, so the coordinator can tell a faulty sender from damage in transit,
after which it asks again.

All groups take each step together. A job's final evaluation is a sum that ends after SHARE, the
step that aggregates the metrics.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from fedcore.metrics.coarse import choose_bins
from fedcore.privacy.secure_aggregation.errors import UnmaskingError
from fedcore.privacy.secure_aggregation.metrics import (
    FAILURE,
    STATISTIC,
    is_histogram,
    unmask_metric,
    unmask_statistic,
)
from fedcore.privacy.secure_aggregation.unmasking import recover_masks
from fedcore.protocol.auth.keys import is_signed
from fedcore.protocol.cohort import SumCohort, hash_share
from fedcore.protocol.groups import WorkerGroup, unmasking_threshold
from fedcore.protocol.messages import SumOrder, SumStep

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping

    from fedcore.metrics.statistic import Statistic
    from fedcore.privacy.secure_aggregation.masks import Masks
    from fedcore.protocol.cohort import SumContext
    from fedcore.protocol.messages import SumAnswer


_T = TypeVar("_T")

_MAX_DAMAGED = 3
"""After this many messages that were damaged in transit, a sum continues without the member."""


class SumProgress(Enum):
    """What the coordinator should do next, given the answers so far."""

    WAITS = auto()
    NEEDS_NEW_KEYS = auto()
    """The remaining members must start over."""
    IS_COMPLETE = auto()
    """All updates that count are in the sum, which has to be made durable."""
    CAN_BE_UNMASKED = auto()
    """Enough members have revealed their shares to unmask it."""
    CANNOT_BE_UNMASKED = auto()
    """Too many members have lost their keys."""


class UnmaskedMetric(NamedTuple):
    """A metric as one member of a sum contributes it."""

    samples: int
    """The member's own samples."""
    mean: float
    """The mean over its whole group."""


class FailedMetric(NamedTuple):
    """A metric that was NaN or infinite at one worker."""

    worker: int
    samples: int
    name: str


@dataclass(frozen=True, slots=True)
class GroupSum:
    """One group's part of a secure sum."""

    group: WorkerGroup
    cohort: SumCohort
    metric_weights: dict[str, dict[int, int]]
    """By metric: the samples of each of its holders."""
    needs_all: bool = False
    """Whether some member insists that the sum includes all of these members."""
    failures: dict[str, dict[int, int]] = field(default_factory=dict)
    """By metric: the samples of each member at which it has failed."""

    @classmethod
    def begin(
        cls,
        group: WorkerGroup,
        context: SumContext,
        offers: Mapping[int, SumAnswer],
        colluding: int,
    ) -> GroupSum:
        """Return the sum of a group, given the offers of exactly its members."""
        members = tuple(answer.offer for answer in offers.values() if answer.offer is not None)

        # Find the threshold: the number of members that must cooperate to unmask the sum. If a
        # member insists on certain other members, all of them are needed.
        demanded_members = [answer.members for answer in offers.values()]
        needs_all = any(demanded_members)
        if needs_all:
            threshold = len(members)
        else:
            signers = [member.signer for member in members]
            threshold = unmasking_threshold(len(group.organisations), signers, colluding)
        threshold = max(group.threshold, threshold)
        cohort = SumCohort(context=context, threshold=threshold, members=members)

        holders_by_name: dict[str, dict[int, int]] = {}
        for index, answer in offers.items():
            for name, samples in answer.metric_weights.items():
                holders_by_name.setdefault(name, {})[index] = samples

        # A metric is added up only if enough members have it to hide each of their values. A name
        # with the prefix `FAILURE` has no value: it only says that the metric failed at a worker.
        metric_weights = {}
        failures = {}
        for name, holders in holders_by_name.items():
            if name.startswith(FAILURE):
                failures[name.removeprefix(FAILURE)] = holders
            elif group.hides(holders):
                metric_weights[name] = holders
        return cls(group, cohort, metric_weights, needs_all, failures)

    def among(self, indexes: Collection[int]) -> tuple[int, ...]:
        """Return the given workers that are members of this group's sum."""
        return tuple(index for index in self.cohort.by_index if index in indexes)

    def is_enough(self, indexes: Collection[int]) -> bool:
        """Return whether the members would agree to unmask the sum of these workers."""
        if self.needs_all:
            return self.cohort.by_index.keys() <= set(indexes)
        return bool(self.group.members(indexes))

    def select(self, by_index: Mapping[int, _T]) -> dict[int, _T]:
        """Return the entries of a mapping that belong to members of this group's sum."""
        return {index: by_index[index] for index in self.among(by_index)}


@dataclass(slots=True)
class SecureSum:
    """The state of a masked sum. Everything except the uploads can be persisted."""

    parts: list[GroupSum]
    encrypted_shares: dict[int, dict[int, str]] = field(default_factory=dict)
    """The encrypted shares, by index of the sender and then of the receiver."""
    metrics: dict[int, dict[str, str]] = field(default_factory=dict)
    """Masked metrics by sender index, then by name."""
    statistics: dict[int, dict[str, str]] = field(default_factory=dict)
    """Likewise for statistics. They can be large, so they are dropped before the sum is stored."""
    uploaded: dict[int, tuple[int, ...]] = field(default_factory=dict)
    """The exponents of each masked update, by index."""
    complaints: dict[int, list[int]] = field(default_factory=dict)
    """For each receiver, the senders whose encrypted shares arrived intact but are invalid."""
    damaged: dict[int, int] = field(default_factory=dict)
    """By index: how many messages to or from a member were damaged in transit."""
    unable: list[int] = field(default_factory=list)
    """Members that have lost what the current step needs."""
    counted: tuple[int, ...] = ()
    """Members whose updates are in the sum, once that is fixed."""
    held: bool = False
    """Whether the sum is on disk."""
    signatures: dict[int, str] = field(default_factory=dict)
    """Each member's signature of the list of included members."""
    shares: dict[int, dict[int, str]] = field(default_factory=dict)
    """The shares that members have revealed for unmasking, by index of the sender."""
    opened: list[int] = field(default_factory=list)
    """Numbers of the groups whose shares suffice to reconstruct their members' secrets."""
    bins: dict[str, int] = field(default_factory=dict)
    """The number of coarse bins of each histogram of scores."""
    eval_samples: dict[int, int] = field(default_factory=dict)
    """The counts from which they were chosen, by index."""

    @classmethod
    def begin(
        cls,
        groups: Iterable[WorkerGroup],
        context: SumContext,
        offers: Mapping[int, SumAnswer],
        colluding: int,
    ) -> SecureSum:
        """Return the sum of the workers that have offered keys, except in too small groups."""
        demands = {index: answer.members for index, answer in offers.items()}
        parts = []
        for group in groups:
            members = group.members(offers, demands)
            member_offers = {
                index: offers[index] for index in members if offers[index].offer is not None
            }
            if member_offers:
                parts.append(GroupSum.begin(group, context, member_offers, colluding))
        return cls(parts)

    def use_coarse_bins(self, indexes: Collection[int]) -> None:
        """Choose bins from the validation samples of these workers.

        All groups get the same, because their histograms are added up.
        """
        for part in self.parts:
            for name, holders in part.metric_weights.items():
                if not is_histogram(name):
                    continue
                counts = {index: count for index, count in holders.items() if index in indexes}
                keys = part.cohort.by_index
                bins = choose_bins((keys[index].signer, count) for index, count in counts.items())
                self.bins[name] = min(bins, self.bins.get(name, bins))
                self.eval_samples |= counts

    @property
    def members(self) -> set[int]:
        """Indexes of the members of all groups."""
        members: set[int] = set()
        for part in self.parts:
            members.update(part.cohort.by_index)
        return members

    def part_of(self, index: int) -> GroupSum | None:
        """Return the part of which a worker is a member, if there is one."""
        for part in self.parts:
            if index in part.cohort.by_index:
                return part
        return None

    def _can_open(self, indexes: Collection[int]) -> bool:
        """Return whether these members reach the threshold for unmasking in every group."""
        return all(len(part.among(indexes)) >= part.cohort.threshold for part in self.parts)

    def are_enough(self, indexes: set[int], required: int) -> bool:
        """Return whether these members' updates form a quorum, with enough in each group."""
        return len(indexes) >= required and all(part.is_enough(indexes) for part in self.parts)

    @property
    def step(self) -> SumStep:
        """The current step."""
        member_count = sum(len(part.cohort.members) for part in self.parts)
        if len(self.encrypted_shares) < member_count:
            return SumStep.SHARE
        if not self.counted:
            return SumStep.UPLOAD
        return SumStep.OPEN if self._can_open(self.signatures) else SumStep.AGREE

    @property
    def is_being_stored(self) -> bool:
        """Whether the sum is complete but not yet on disk. Until it is, nobody may sign it."""
        return bool(self.counted) and not self.held

    @property
    def _answered(self) -> Collection[int]:
        """Members that have answered the current step."""
        match self.step:
            case SumStep.SHARE:
                return self.encrypted_shares
            case SumStep.UPLOAD:
                return self.uploaded
            case SumStep.AGREE:
                return self.signatures
            case SumStep.OPEN:
                return self.shares

    @property
    def missing(self) -> set[int]:
        """Members that the current step still waits for."""
        return self.members - set(self._answered) - set(self.unable)

    def order(self, index: int) -> SumOrder | None:
        """Return what this worker has to do now, if anything."""
        part = self.part_of(index)
        if part is None or index not in self.missing or self.is_being_stored:
            return None
        step = self.step
        if step is SumStep.SHARE:
            return SumOrder(
                step=step,
                cohort=part.cohort,
                holders={name: tuple(holders) for name, holders in part.metric_weights.items()},
                bins=self.bins,
                eval_samples=part.select(self.eval_samples),
            )

        counted = part.among(self.counted)
        # Send the member the encrypted shares that are addressed to it. It needs them in UPLOAD to
        # mask its update, and in OPEN to reveal them. In AGREE it needs them only if nobody has
        # dropped out, because it then reveals them along with its signature.
        encrypted_shares = {}
        if step is not SumStep.AGREE or len(counted) == len(part.cohort.members):
            encrypted_shares = self._encrypted_shares_for(part, index)
        signatures = part.select(self.signatures) if step is SumStep.OPEN else {}
        return SumOrder(
            step=step, encrypted_shares=encrypted_shares, counted=counted, signatures=signatures
        )

    def _encrypted_shares_for(self, part: GroupSum, receiver: int) -> dict[int, str]:
        """Return the encrypted shares that were sent to a member, by index of the sender."""
        return {
            sender: shares[receiver]
            for sender, shares in part.select(self.encrypted_shares).items()
            if receiver in shares
        }

    def take(self, index: int, answer: SumAnswer) -> bool:
        """Handle a member's answer and return whether the next step begins.

        An answer to another step is ignored.
        """
        step = self.step
        part = self.part_of(index)
        if part is None or index not in self.missing:
            return False

        if answer.unable:
            self.unable.append(index)
        elif step is SumStep.SHARE:
            self._take_encrypted_shares(part, index, answer)
        elif step is SumStep.UPLOAD and answer.complaints:
            self._take_complaints(part, index, answer.complaints)
        elif step is SumStep.AGREE and answer.signature is not None:
            self.signatures[index] = answer.signature

        # A member may reveal its shares along with its signature.
        may_reveal = step is SumStep.OPEN or index in self.signatures
        if answer.shares is not None and may_reveal:
            self._take_revealed(part, index, answer.shares)

        # `self.step` is computed from the answers so far, so this answer may have advanced it.
        if self.step is step:
            return False
        self.unable.clear()  # a member that has lost its update may still have its keys
        return True

    def _take_revealed(self, part: GroupSum, index: int, shares: dict[int, str]) -> None:
        """Store a member's revealed shares, and try whether its group can be unmasked now."""
        self.shares[index] = shares
        if part.group.number not in self.opened:
            with suppress(UnmaskingError):  # too few, or one is wrong
                self.recover_masks(part)
                self.opened.append(part.group.number)

    def _take_encrypted_shares(self, part: GroupSum, index: int, answer: SumAnswer) -> None:
        """Store a member's encrypted shares, and the masked metrics that come with them."""
        encrypted_shares = answer.encrypted_shares
        if encrypted_shares is None:
            return
        # Every other member needs exactly one share.
        if encrypted_shares.keys() != part.cohort.by_index.keys() - {index}:
            self.unable.append(index)
            return
        # If the signature is wrong, the shares may have been damaged in transit, so ask again.
        signer = part.cohort.by_index[index].signer
        text = part.cohort.shares_text(index, encrypted_shares)
        if not is_signed(signer, answer.shares_signature, text):
            self._ask_again(index)
            return
        self.encrypted_shares[index] = encrypted_shares
        self.metrics[index] = answer.metrics
        self.statistics[index] = answer.statistics

    def _take_complaints(self, part: GroupSum, index: int, complaints: Mapping[int, str]) -> None:
        """Handle the hashes of the encrypted shares that a member cannot use, by sender."""
        others = part.cohort.by_index.keys() - {index}
        # If a hash matches, the share has arrived as it was sent, so its sender is at fault.
        accused = [
            sender
            for sender, digest in complaints.items()
            if sender in others and digest == hash_share(self.encrypted_shares[sender][index])
        ]
        if accused:
            self.complaints[index] = accused
            self.unable.append(index)
        else:
            self._ask_again(index)

    def _ask_again(self, index: int) -> None:
        """Count a damaged message. The member gets its order again, up to a limit."""
        self.damaged[index] = self.damaged.get(index, 0) + 1
        if self.damaged[index] >= _MAX_DAMAGED:
            self.unable.append(index)

    def add_upload(self, index: int, exponents: tuple[int, ...]) -> None:
        """Record that the masked update of a member is in the sum."""
        self.uploaded[index] = exponents

    def exponents(self, part: GroupSum) -> tuple[int, ...]:
        """Return the exponents that most of a group's masked updates have."""
        counts = Counter(part.select(self.uploaded).values())
        return max(counts, key=lambda exponents: counts[exponents], default=())

    @property
    def _members_with_other_exponents(self) -> set[int]:
        """Members whose masks cannot cancel, because they have used other exponents.

        Members that follow the protocol never do.
        """
        dissenters = set()
        for part in self.parts:
            agreed = self.exponents(part)
            for index, exponents in part.select(self.uploaded).items():
                if exponents != agreed:
                    dissenters.add(index)
        return dissenters

    @property
    def culprits(self) -> set[int]:
        """The members to blame if this attempt fails."""
        # A single complaint could be a lie, so it takes two to blame a sender.
        accusations = Counter(chain.from_iterable(self.complaints.values()))
        blamed = {sender for sender, count in accusations.items() if count > 1}
        # A member that has dropped out is not to blame if others confirm all its complaints.
        excused = {
            index for index, accused in self.complaints.items() if blamed.issuperset(accused)
        }
        return blamed | self._members_with_other_exponents | (set(self.unable) - excused)

    def reject_upload(self, index: int) -> bool:
        """Stop waiting for a member whose update is invalid, and return whether it was awaited."""
        awaited = self.step is SumStep.UPLOAD and index in self.missing
        if awaited:
            self.unable.append(index)
        return awaited

    def freeze(self) -> None:
        """Freeze the list of included members."""
        self.counted = tuple(sorted(self.uploaded))
        self.unable.clear()

    def unmask_metrics(self) -> dict[int, dict[str, UnmaskedMetric]]:
        """Return the metrics whose holders have all answered, by member and name."""
        unmasked: dict[int, dict[str, UnmaskedMetric]] = {}
        for part in self.parts:
            for name, holders in part.metric_weights.items():
                elements = [self.metrics.get(index, {}).get(name, "") for index in holders]
                # Without the element of one holder, the masks do not cancel.
                if name.startswith(STATISTIC) or not all(elements):
                    continue
                mean = unmask_metric(elements, sum(holders.values()))
                for index, samples in holders.items():
                    unmasked.setdefault(index, {})[name] = UnmaskedMetric(samples, mean)
        return unmasked

    def failures(self, prefix: str) -> Iterator[FailedMetric]:
        """Yield each failure of a metric with this prefix. The names are without the prefix."""
        for part in self.parts:
            for name, members in part.failures.items():
                if not name.startswith(prefix):
                    continue
                for index, samples in members.items():
                    yield FailedMetric(index, samples, name.removeprefix(prefix))

    def unmask_statistics(self) -> Iterator[tuple[str, dict[int, int], Statistic]]:
        """Yield each group's statistics whose holders have all answered.

        Each item has the name, the samples by holder, and the summed statistic.
        """
        for part in self.parts:
            for name, holders in part.metric_weights.items():
                elements = [self.statistics.get(index, {}).get(name, "") for index in holders]
                if not name.startswith(STATISTIC) or not all(elements):
                    continue
                statistic = unmask_statistic(name, elements)
                if statistic is not None:
                    yield name, holders, statistic

    def recover_masks(self, part: GroupSum) -> Masks:
        """Return the masks that turn the sum of a group's uploads into the sum of its updates.

        Raises
        ------
        UnmaskingError
            Shares are missing or wrong.
        """
        shares = part.select(self.shares)
        return recover_masks(part.cohort, part.among(self.counted), shares, self.exponents(part))

    def progress(self, live: Collection[int], required: int, *, in_time: bool) -> SumProgress:
        """Return what the coordinator should do next.

        Parameters
        ----------
        live : collection of int
            Indexes of the live workers.
        required : int
            Number of updates that the round needs.
        in_time : bool
            Whether to wait for live members although there are enough updates.
        """
        match self.step:
            case SumStep.SHARE:
                # Everybody needs a share from everybody else.
                if self.unable or not self.missing.issubset(live):
                    return SumProgress.NEEDS_NEW_KEYS
                return SumProgress.WAITS
            case SumStep.UPLOAD:
                return self._upload_progress(live, required, in_time=in_time)
            case _:
                return self._unmasking_progress(in_time=in_time)

    def _upload_progress(
        self, live: Collection[int], required: int, *, in_time: bool
    ) -> SumProgress:
        """Implement `progress` for the step UPLOAD."""
        expected = self.missing.intersection(live)
        waits_for_more = bool(expected) and in_time
        if self.are_enough(set(self.uploaded), required):
            if waits_for_more:
                return SumProgress.WAITS
            # The masks cancel only if all members of a group have used the same exponents.
            if self._members_with_other_exponents:
                return SumProgress.NEEDS_NEW_KEYS
            return SumProgress.IS_COMPLETE

        can_succeed = self.are_enough(expected.union(self.uploaded), required)
        if can_succeed:
            return SumProgress.WAITS
        # This attempt has failed, but the remaining members may confirm who is to blame.
        if self.complaints and waits_for_more:
            return SumProgress.WAITS
        return SumProgress.NEEDS_NEW_KEYS

    def _unmasking_progress(self, *, in_time: bool) -> SumProgress:
        """Implement `progress` for the steps AGREE and OPEN."""
        if self._can_open(self.shares):
            # If a revealed share is wrong, those of further members can make up for it.
            has_closed_group = len(self.opened) < len(self.parts)
            if has_closed_group and self.missing and in_time:
                return SumProgress.WAITS
            return SumProgress.CAN_BE_UNMASKED
        # Absent members count, because they may return with their keys.
        if self._can_open(self.members - set(self.unable)):
            return SumProgress.WAITS
        return SumProgress.CANNOT_BE_UNMASKED
