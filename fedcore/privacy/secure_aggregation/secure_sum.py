"""The second half of a secure aggregation round: members sum their masked updates and unmask the
sum.

In the first half, the round is open and workers send keys once they have trained. The engine then
starts a `SecureSum`, which goes through the steps below. When a step completes, all members receive
the task for the next one.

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
from typing import TYPE_CHECKING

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


_MAX_DAMAGED = 3
"""After this many messages that were damaged in transit, a sum continues without the member."""


class SumProgress(Enum):
    """What the coordinator should do next, given the answers so far."""

    WAITS = auto()
    NEEDS_NEW_KEYS = auto()
    """The remaining members must start over."""
    IS_COMPLETE = auto()
    """All updates that count are in the sum, which has to be made durable."""
    IS_OPEN = auto()
    CANNOT_BE_OPENED = auto()
    """Too many members have lost their keys."""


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

    def among(self, indexes: Collection[int]) -> tuple[int, ...]:
        """Return the given workers that are members of this group's sum."""
        return tuple(index for index in self.cohort.by_index if index in indexes)

    def is_enough(self, indexes: Collection[int]) -> bool:
        """Return whether the members would agree to unmask the sum of these workers."""
        return (
            self.cohort.by_index.keys() <= set(indexes)
            if self.needs_all
            else bool(self.group.members(indexes))
        )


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
    shares: dict[int, dict[int, str]] = field(default_factory=dict)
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
        """Return the sum of the workers that have offered keys, excluding groups with too few of
        them.
        """
        parts, demands = [], {index: answer.members for index, answer in offers.items()}
        for group in groups:
            members = tuple(
                keys
                for index in group.members(offers, demands)
                if (keys := offers[index].offer) is not None
            )
            if not members:
                continue
            needs_all = any(demands[one.index] for one in members)
            demanded = (
                len(members)
                if needs_all
                else unmasking_threshold(
                    len(group.organisations), [one.signer for one in members], colluding
                )
            )
            weights: dict[str, dict[int, int]] = {}
            for one in members:
                for name, weight in offers[one.index].metric_weights.items():
                    weights.setdefault(name, {})[one.index] = weight
            failures = {
                name.removeprefix(FAILURE): weights.pop(name)
                for name in [*weights]
                if name.startswith(FAILURE)
            }
            hidden = {name: holders for name, holders in weights.items() if group.hides(holders)}
            cohort = SumCohort(
                context=context, threshold=max(group.threshold, demanded), members=members
            )
            parts.append(GroupSum(group, cohort, hidden, needs_all, failures))
        return cls(parts)

    def use_coarse_bins(self, indexes: Collection[int]) -> None:
        """Choose bins from the validation samples of these workers.

        All groups get the same, because their histograms are added up.
        """
        for part in self.parts:
            for name in filter(is_histogram, part.metric_weights):
                counts = {
                    index: count
                    for index, count in part.metric_weights[name].items()
                    if index in indexes
                }
                bins = choose_bins(
                    (part.cohort.by_index[index].signer, count) for index, count in counts.items()
                )
                self.bins[name] = min(bins, self.bins.get(name, bins))
                self.eval_samples |= counts

    @property
    def members(self) -> set[int]:
        """Indexes of the members of all groups."""
        return set().union(*(part.cohort.by_index for part in self.parts))

    def part_of(self, index: int) -> GroupSum | None:
        """Return the part of which a worker is a member, if there is one."""
        return next((part for part in self.parts if index in part.cohort.by_index), None)

    def _can_open(self, indexes: Collection[int]) -> bool:
        return all(len(part.among(indexes)) >= part.cohort.threshold for part in self.parts)

    def are_enough(self, indexes: set[int], required: int) -> bool:
        """Return whether these members' updates form a quorum, with enough in each group."""
        return len(indexes) >= required and all(part.is_enough(indexes) for part in self.parts)

    @property
    def step(self) -> SumStep:
        """The current step."""
        if len(self.encrypted_shares) < sum(len(part.cohort.members) for part in self.parts):
            return SumStep.SHARE
        if not self.counted:
            return SumStep.UPLOAD
        return SumStep.OPEN if self._can_open(self.signatures) else SumStep.AGREE

    @property
    def _answered(self) -> Collection[int]:
        match self.step:
            case SumStep.SHARE:
                return self.encrypted_shares
            case SumStep.UPLOAD:
                return self.uploaded
            case step:
                return self.signatures if step is SumStep.AGREE else self.shares

    @property
    def missing(self) -> set[int]:
        """Members that the current step still waits for."""
        return self.members - set(self._answered) - set(self.unable)

    def order(self, index: int) -> SumOrder | None:
        """Return what this worker has to do now, if anything."""
        part = self.part_of(index)
        if part is None or index not in self.missing or (self.counted and not self.held):
            return None
        step = self.step
        encrypted_shares = {
            sender: self.encrypted_shares[sender][index]
            for sender in part.among(self.encrypted_shares)
            if index in self.encrypted_shares[sender]
        }
        is_complete = len(part.among(self.counted)) == len(part.cohort.members)
        return SumOrder(
            step=step,
            cohort=part.cohort if step is SumStep.SHARE else None,
            encrypted_shares=encrypted_shares
            if step in {SumStep.UPLOAD, SumStep.OPEN} or is_complete
            else {},
            counted=part.among(self.counted),
            signatures={one: self.signatures[one] for one in part.among(self.signatures)}
            if step is SumStep.OPEN
            else {},
            holders={name: tuple(holders) for name, holders in part.metric_weights.items()}
            if step is SumStep.SHARE
            else {},
            bins=self.bins if step is SumStep.SHARE else {},
            eval_samples={one: self.eval_samples[one] for one in part.among(self.eval_samples)}
            if step is SumStep.SHARE
            else {},
        )

    def take(self, index: int, answer: SumAnswer) -> bool:
        """Handle a member's answer and return whether the next step begins.

        An answer to another step is ignored.
        """
        step, part = self.step, self.part_of(index)
        if part is not None and index in self.missing:
            others = part.cohort.by_index.keys() - {index}
            if answer.unable or (
                step is SumStep.SHARE
                and answer.encrypted_shares is not None
                and answer.encrypted_shares.keys() != others
            ):
                self.unable.append(index)
            elif step is SumStep.SHARE and answer.encrypted_shares is not None:
                self._take_shares(part, index, answer.encrypted_shares, answer)
            elif step is SumStep.UPLOAD and answer.complaints:
                self._take_complaints(
                    index,
                    {
                        sender: digest
                        for sender, digest in answer.complaints.items()
                        if sender in others
                    },
                )
            elif step is SumStep.AGREE and answer.signature is not None:
                self.signatures[index] = answer.signature
            if answer.shares is not None and (step is SumStep.OPEN or index in self.signatures):
                self._take_revealed(part, index, answer.shares)
        return self._is_over(step)

    def _take_revealed(self, part: GroupSum, index: int, shares: dict[int, str]) -> None:
        self.shares[index] = shares
        if part.group.number not in self.opened:
            with suppress(UnmaskingError):  # too few, or one is wrong
                self.recover_masks(part)
                self.opened.append(part.group.number)

    def _take_shares(
        self, part: GroupSum, index: int, encrypted_shares: dict[int, str], answer: SumAnswer
    ) -> None:
        if is_signed(
            part.cohort.by_index[index].signer,
            answer.shares_signature,
            part.cohort.shares_text(index, encrypted_shares),
        ):
            self.encrypted_shares[index], self.metrics[index], self.statistics[index] = (
                encrypted_shares,
                answer.metrics,
                answer.statistics,
            )
        else:
            self._ask_again(index)

    def _take_complaints(self, index: int, complaints: Mapping[int, str]) -> None:
        if accused := [
            sender
            for sender, digest in complaints.items()
            if digest == hash_share(self.encrypted_shares[sender][index])
        ]:
            self.complaints[index] = accused
            self.unable.append(index)
        else:
            self._ask_again(index)

    def _ask_again(self, index: int) -> None:
        self.damaged[index] = self.damaged.get(index, 0) + 1
        if self.damaged[index] >= _MAX_DAMAGED:
            self.unable.append(index)

    def add_upload(self, index: int, exponents: tuple[int, ...]) -> None:
        """Record that the masked update of a member is in the sum."""
        self.uploaded[index] = exponents

    def exponents(self, part: GroupSum) -> tuple[int, ...]:
        """Return the exponents that most of a group's masked updates have."""
        return max(
            (counts := Counter(self.uploaded[index] for index in part.among(self.uploaded))),
            key=counts.__getitem__,
            default=(),
        )

    @property
    def _dissenters(self) -> set[int]:
        """Members whose masks cannot cancel, because they have used other exponents.

        Members that follow the protocol never do.
        """
        agreed = [(part, self.exponents(part)) for part in self.parts]
        return {
            index
            for part, exponents in agreed
            for index in part.among(self.uploaded)
            if self.uploaded[index] != exponents
        }

    @property
    def culprits(self) -> set[int]:
        """The members to blame if this attempt fails.

        A single complaint could be a lie, so it takes two to blame a sender.
        """
        blamed = {
            sender
            for sender, count in Counter(chain.from_iterable(self.complaints.values())).items()
            if count > 1
        }
        excused = {
            index for index, accused in self.complaints.items() if blamed.issuperset(accused)
        }
        return blamed | self._dissenters | (set(self.unable) - excused)

    def reject_upload(self, index: int) -> bool:
        """Stop waiting for a member whose masked update was rejected, and return whether it was
        being waited for.
        """
        awaited = self.step is SumStep.UPLOAD and index in self.missing
        if awaited:
            self.unable.append(index)
        return awaited

    def fix(self) -> None:
        """Freeze the list of included members."""
        self.counted = tuple(sorted(self.uploaded))
        self.unable.clear()

    def unmask_metrics(self) -> dict[int, dict[str, tuple[int, float]]]:
        """Return (own samples, group's mean) by member and metric.

        A metric is included only if all its holders have answered.
        """
        opened: dict[int, dict[str, tuple[int, float]]] = {}
        for part in self.parts:
            for name, weights in part.metric_weights.items():
                elements = [self.metrics.get(index, {}).get(name, "") for index in weights]
                if all(elements) and not name.startswith(STATISTIC):
                    mean = unmask_metric(elements, sum(weights.values()))
                    for index, weight in weights.items():
                        opened.setdefault(index, {})[name] = weight, mean
        return opened

    def failures(self, prefix: str) -> Iterator[tuple[int, int, str]]:
        """Yield (member, its samples, name without the prefix) for each failure of a metric with
        this prefix.
        """
        for part in self.parts:
            for name, members in part.failures.items():
                if name.startswith(prefix):
                    yield from (
                        (index, samples, name.removeprefix(prefix))
                        for index, samples in members.items()
                    )

    def unmask_statistics(self) -> Iterator[tuple[str, dict[int, int], Statistic]]:
        """Yield (name, samples by holder, summed statistic) for each statistic of each group, if
        all its holders have answered.
        """
        for part in self.parts:
            for name, weights in part.metric_weights.items():
                elements = [self.statistics.get(index, {}).get(name, "") for index in weights]
                if (
                    all(elements)
                    and name.startswith(STATISTIC)
                    and (statistic := unmask_statistic(name, elements)) is not None
                ):
                    yield name, weights, statistic

    def recover_masks(self, part: GroupSum) -> Masks:
        """Return the masks that turn the sum of a group's uploads into the sum of its updates.

        Raises
        ------
        UnmaskingError
            Shares are missing or wrong.
        """
        shares = {index: self.shares[index] for index in part.among(self.shares)}
        return recover_masks(part.cohort, part.among(self.counted), shares, self.exponents(part))

    def _is_over(self, step: SumStep) -> bool:
        if self.step is step:
            return False
        self.unable.clear()  # a member that has lost its update may still have its keys
        return True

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
        expected = self.missing & set(live)
        match self.step:
            case SumStep.SHARE:
                return (
                    SumProgress.WAITS
                    if expected == self.missing and not self.unable
                    else SumProgress.NEEDS_NEW_KEYS
                )
            case SumStep.UPLOAD if self.are_enough(set(self.uploaded), required):
                if expected and in_time:
                    return SumProgress.WAITS
                return SumProgress.NEEDS_NEW_KEYS if self._dissenters else SumProgress.IS_COMPLETE
            case SumStep.UPLOAD:
                needs_witnesses = self.complaints and expected and in_time
                can_succeed = self.are_enough({*self.uploaded, *expected}, required)
                return (
                    SumProgress.WAITS
                    if can_succeed or needs_witnesses
                    else SumProgress.NEEDS_NEW_KEYS
                )
            case _ if self._can_open(self.shares):
                return (
                    SumProgress.WAITS
                    if len(self.opened) < len(self.parts) and self.missing and in_time
                    else SumProgress.IS_OPEN
                )
            case _:
                return (
                    SumProgress.WAITS
                    if self._can_open(self.members - set(self.unable))
                    else SumProgress.CANNOT_BE_OPENED
                )
