"""A worker's side of secure aggregation.

It verifies everything that a malicious coordinator could falsify.

A *member* is a worker that takes part in a sum, and the *cohort* is the list of members with their
keys. Each worker belongs to an *organization*, whose key signs for it. The *roster* lists that key
for each worker index, or *slot*. The *organizer* is the party that runs the job. The roster marks
its slots with `ORGANIZER` instead of a key.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Mapping  # noqa: TC003 - pydantic reads the annotations
from typing import TYPE_CHECKING, NamedTuple

from cryptography.exceptions import InvalidTag
from pydantic import Field

from fedcore._util.text import count as pluralize
from fedcore.metrics.coarse import BIN_COUNTS, choose_bins, coarsen
from fedcore.privacy.secure_aggregation.errors import (
    InvalidSharesError,
    ProtocolViolationError,
    Violation,
)
from fedcore.privacy.secure_aggregation.history import UPDATES, SumHistory
from fedcore.privacy.secure_aggregation.keys import (
    KEY_BYTES,
    Secret,
    coefficients,
    decrypt_share,
    derive,
    encrypt_share,
)
from fedcore.privacy.secure_aggregation.masks import Masks
from fedcore.privacy.secure_aggregation.metrics import (
    hide_integer,
    hide_metric,
    hide_statistic,
    is_histogram,
    name_sums,
)
from fedcore.privacy.secure_aggregation.shamir import split
from fedcore.protocol.auth.keys import is_signed, public_text, sign
from fedcore.protocol.cohort import (
    MAX_EXPONENT,
    NO_CHANGE,
    ORGANIZER,
    Hex,
    KeyOffer,
    SumCohort,
    SumContext,
    pack_exponents,
)
from fedcore.protocol.groups import split_groups, unmasking_threshold
from fedcore.protocol.sums import Addend
from fedcore.protocol.wire import Message

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence

    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from fedcore.metrics.statistic import Statistic
    from fedcore.privacy.secure_aggregation.trust import Trust


class MemberState(Message):
    """State that must survive a worker restart.

    Without it, the worker could reuse a secret, or reveal both secrets of another member.
    """

    context: SumContext | None = None
    """The sum that the latest keys were made for."""
    root: Hex = "0" * 64
    """The root secret from which those keys are derived."""
    exponents: tuple[int, ...] | None = None
    """The exponents of the update that those keys mask; None if they mask only metrics."""
    is_empty: bool = False
    """Whether that update changes nothing."""
    cohort: SumCohort | None = None
    """The member list for these keys, once received."""
    signed: str = ""
    """The most recently signed list of included members."""
    signed_rounds: Mapping[str, int] = Field(default_factory=dict)
    """For each run, the last round in which this worker signed such a list."""
    rollbacks: Mapping[str, int] = Field(default_factory=dict)
    """For each run, the number of the last rollback that this worker has accepted."""
    draws: Mapping[str, tuple[int | None, int]] = Field(default_factory=dict)
    """`Trust.draw` for each run. If it changed after a restart, the same update could end up in the
    sums of two groups."""


class Binning(NamedTuple):
    """The coarse bins that the coordinator asks for.

    The first two fields are those of `fedcore.protocol.messages.SumOrder`.
    """

    bins: Mapping[str, int]
    eval_samples: Mapping[int, int]
    own_samples: int
    """The validation samples that this worker has offered."""


_FINE = Binning({}, {}, 0)

_PAIRWISE_MASK = "pair"
_SELF_MASK = "own"
_ENCRYPTION = "encryption"
"""The purposes of a member's three secrets. They are also the names of the keys in `KeyOffer`."""


class _Received(NamedTuple):
    """The decrypted shares and exponents that another member has sent to this one."""

    pair_share: bytes
    self_mask_share: bytes
    exponents: tuple[int, ...]


class Member:
    """A participant in secure aggregation.

    The methods are in protocol order, and each is idempotent.

    Parameters
    ----------
    index : int
        Index of the worker.
    key : Ed25519PrivateKey
        Signs for its organization.
    trust : Trust
        Its requirements.
    state : MemberState
        The state last passed to `save`, by this process or an earlier one.
    save : callable
        Persists a state before returning. No method's result may leave the worker before then.
    history : SumHistory
        Earlier sums.
    """

    def __init__(
        self,
        index: int,
        key: Ed25519PrivateKey,
        trust: Trust,
        state: MemberState,
        save: Callable[[MemberState], None],
        history: SumHistory,
    ) -> None:
        self._index = index
        self._key = key
        self._trust = trust
        self._state = state
        self._save = save
        self._history = history
        self._offered: KeyOffer | None = None
        """The latest keys, if this process has generated them."""
        self._cached_root = ""
        self._cached_secrets: dict[str, Secret] = {}
        """The secrets that were derived from ``_cached_root``, by purpose."""

    def _update_state(self, **changes: object) -> None:
        """Change fields of the state, and persist it."""
        self._state = self._state.model_copy(update=changes)
        self._save(self._state)

    @property
    def has_keys(self) -> bool:
        """Whether there are keys for a sum. A restarted worker may have lost them."""
        return self._state.context is not None

    @staticmethod
    def refuse_clear(round_number: int) -> None:
        """Refuse to send an unmasked update.

        Only the initial weights, which do not depend on data, are sent in the clear.
        """
        if round_number > 0:
            raise ProtocolViolationError(
                Violation.CLEAR_UPLOAD,
                (
                    f"the coordinator asks for the update of round {round_number} without secure "
                    "aggregation"
                ),
            )

    def needs_rollback(self, run: str, round_number: int, rollbacks: int) -> bool:
        """Return whether this worker must accept a rollback before it can join this round.

        That is so if it has signed a sum of this round or a later one, and the run has been rolled
        back since.
        """
        has_signed = round_number <= self._state.signed_rounds.get(run, 0)
        has_new_rollback = rollbacks > self._state.rollbacks.get(run, 0)
        return has_signed and has_new_rollback

    def roll_back(self, run: str, round_number: int, rollbacks: int) -> None:
        """Accept a rollback, which allows one more sum for each round from this one on.

        A sum from a global model that has been used before must still have the same members.
        """
        state = self._state
        self._update_state(
            signed="",
            signed_rounds={**state.signed_rounds, run: round_number - 1},
            rollbacks={**state.rollbacks, run: rollbacks},
        )

    def required_members(self, context: SumContext, what: str = UPDATES) -> tuple[int, ...]:
        """Return the exact set of members that this worker requires in a sum.

        An empty tuple means that any large enough set will do. ``what`` is the sum's name in the
        `SumHistory`: the updates, or a metric.
        """
        # Two sums from the same global model would reveal the members in which they differ.
        earlier_members = self._history.members(context.base, what)
        if earlier_members:
            return earlier_members
        if self._trust.all_members:
            return tuple(self._group(context))
        return ()

    def offer(
        self,
        context: SumContext,
        root: bytes,
        exponents: Sequence[int] | None = None,
        *,
        is_empty: bool = False,
    ) -> KeyOffer:
        """Generate keys for a sum.

        ``root`` must be 32 fresh random bytes. Without an update's ``exponents``, the keys mask
        only metrics.

        An update that ``is_empty`` hides nothing, so its sum does not restrict later ones.
        Otherwise a job could not continue with other members after a round that has left its model
        unchanged.
        """
        self._check_round_unsigned(context)
        # The draw is the sample size and the seed, which determine the groups. With a different
        # draw, the same update could end up in the sums of two groups.
        first_draw = self._state.draws.get(context.run, self._trust.draw)
        if first_draw != self._trust.draw:
            raise ProtocolViolationError(
                Violation.OTHER_GROUP,
                "seed or workersPerRound has changed since this run started; start a new run",
            )
        if exponents is not None:
            exponents = tuple(exponents)
        self._update_state(
            context=context,
            root=root.hex(),
            exponents=exponents,
            is_empty=is_empty,
            cohort=None,
            draws={**self._state.draws, context.run: self._trust.draw},
        )
        self._offered = self._make_offer()
        return self._offered

    def share(self, cohort: SumCohort) -> tuple[dict[int, str], str]:
        """Check the member list, and share this worker's secrets among its members.

        Return the encrypted shares for each other member, in hex, and their signature.
        """
        # One set of keys serves one list. Shares for a second list could reach other members.
        if self._state.cohort is None:
            self._check_cohort(cohort)
            self._update_state(cohort=cohort)
        elif self._state.cohort.digest != cohort.digest:
            raise ProtocolViolationError(
                Violation.SECOND_COHORT,
                f"a different member list was already sent for round {cohort.context.round}",
            )

        pair_shares = self._split_secret(_PAIRWISE_MASK)
        self_mask_shares = self._split_secret(_SELF_MASK)
        salted_exponents = self._salted_exponents
        encrypted = {}
        for member in self._others:
            key = self._share_key(member, sender=self._index, receiver=member.index)
            content = pair_shares[member.index] + self_mask_shares[member.index] + salted_exponents
            encrypted[member.index] = encrypt_share(key, content).hex()
        signature = sign(self._key, cohort.shares_text(self._index, encrypted))
        return encrypted, signature

    def mask_metrics(
        self,
        metrics: Mapping[str, tuple[float, int] | Statistic | Addend],
        holders: Mapping[str, Collection[int]],
        binning: Binning = _FINE,
    ) -> dict[str, str]:
        """Mask each metric with the pairwise masks of its other holders.

        A metric is given as (value, weight), as a statistic, or as part of a sum across sites.

        Call it after `share`. A metric is left out if its holders are too few to hide it or are not
        the `required_members`, or if its bins are too fine.
        """
        context = self.cohort.context
        history_names = name_sums(metrics)
        masked = {}
        joined_sums: dict[str, tuple[int, ...]] = {}
        # Metrics that overlap, such as F1 and recall, share a name in the history. They must have
        # the same holders, or the difference of their sums would reveal a worker's value. The first
        # such metric fixes the holders, so start with the metrics that have the most.
        for name in sorted(metrics, key=lambda name: len(holders.get(name, ())), reverse=True):
            metric = metrics[name]
            history_name = history_names[name]
            members = tuple(sorted(set(holders.get(name, ()))))
            if not self._is_hidden_among(members):
                continue
            required = joined_sums.get(history_name) or self.required_members(context, history_name)
            if required and required != members:
                continue
            is_statistic = not isinstance(metric, tuple)
            is_score_histogram = is_histogram(name) and is_statistic
            needs_coarse_bins = is_score_histogram and self._trust.coarse
            if needs_coarse_bins and not self._are_bins_justified(name, members, binning):
                continue
            masked[name] = self._mask_metric(name, metric, members, binning)
            joined_sums[history_name] = members
        self._history.add(context.base, joined_sums)
        return masked

    def _is_hidden_among(self, holders: Collection[int]) -> bool:
        """Return whether a sum over these holders hides this worker's value."""
        return (
            self._index in holders
            and set(holders) <= self.cohort.by_index.keys()
            and self._count_organizations(holders) >= self._trust.min_organizations
        )

    def _mask_metric(
        self,
        name: str,
        metric: tuple[float, int] | Statistic | Addend,
        holders: Sequence[int],
        binning: Binning,
    ) -> str:
        """Mask one metric. A histogram is first reduced to the requested bins, if there are any."""
        # The keys depend on everything that the coordinator has said about this sum. So the masks
        # cancel only if it has told all holders the same.
        purpose = f"metric {self.cohort.digest} {','.join(map(str, holders))} {name}"
        bins = binning.bins.get(name, 0)
        if is_histogram(name) and not isinstance(metric, tuple | Addend) and bins in BIN_COUNTS:
            metric = coarsen(metric, bins)
            counts = ",".join(str(binning.eval_samples.get(index, 0)) for index in holders)
            purpose = f"bins {bins} {counts} {purpose}"
        # The basis must stay out of the history's key, or another one would allow other members.
        if isinstance(metric, Addend):
            purpose = f"basis {metric.basis} {purpose}"

        others = [self.cohort.by_index[index] for index in holders if index != self._index]
        added, subtracted = self._pairwise_keys(_ENCRYPTION, others, purpose)
        if isinstance(metric, tuple):
            value, weight = metric
            return hide_metric(value, weight, added, subtracted)
        if isinstance(metric, Addend):
            return hide_integer(metric.packed, added, subtracted)
        return hide_statistic(metric, added, subtracted)

    def _are_bins_justified(self, name: str, holders: Sequence[int], binning: Binning) -> bool:
        """Return whether the sites' counts justify a histogram's bins.

        Each site checks only its own count. The masks depend on all counts, so they cancel only if
        every holder was told the same.
        """
        counts = [binning.eval_samples.get(index, 0) for index in holders]
        sites = self._trust.organizations(self.cohort.by_index[index] for index in holders)
        max_bins = choose_bins(
            (site, count) for site, count in zip(sites, counts, strict=True) if site != ORGANIZER
        )
        bins = binning.bins.get(name, 0)
        # An overstated count would justify finer bins.
        is_count_honest = binning.eval_samples.get(self._index, 0) <= binning.own_samples
        return bins in BIN_COUNTS and bins <= max_bins and is_count_honest

    def masks(self, encrypted_shares: Mapping[int, str]) -> tuple[tuple[int, ...], Masks]:
        """Return the exponents of the sum, and the masks for this worker's update.

        The exponent of each scaled tensor is the largest one among the members.

        Only the process that generated the keys may do this. Another process may have trained
        different weights, and reusing the masks would reveal their difference.

        Raises
        ------
        InvalidSharesError
            Some members have not sent valid shares.
        """
        local_exponents = self._state.exponents
        assert self._offered is not None, "generate new keys first"
        assert local_exponents is not None, "the keys are only for metrics"

        # 1. Collect the exponents of all members. They came with their shares.
        all_exponents = [local_exponents]
        invalid_senders = []
        for member in self._others:
            received = self._receive(member, encrypted_shares)
            if received is None or len(received.exponents) != len(local_exponents):
                invalid_senders.append(member.index)
            else:
                all_exponents.append(received.exponents)
        if invalid_senders:
            raise InvalidSharesError(invalid_senders)
        exponents = tuple(max(of_tensor) for of_tensor in zip(*all_exponents, strict=True))

        # 2. Derive the keys of the masks. They depend on the exponents, so that the masks cancel
        # only if all members use the same ones.
        purpose = self.cohort.mask_purpose(exponents)
        added, subtracted = self._pairwise_keys(_PAIRWISE_MASK, self._others, purpose)
        self_mask_key = self._secret(_SELF_MASK).derive(purpose)
        return exponents, Masks([self_mask_key, *added], subtracted)

    def included(self, counted: Collection[int]) -> list[int]:
        """Return the members among the workers that the coordinator says it has counted."""
        return sorted(self.cohort.by_index.keys() & counted)

    def agree(self, counted: Collection[int]) -> str:
        """Sign the list of members whose updates are included.

        At most one list is ever signed per round.
        """
        context = self.cohort.context
        text = self.cohort.counted_text(counted).decode()
        if text == self._state.signed:
            return sign(self._key, text.encode())  # a repeated request reveals nothing new

        # 1. Check the list.
        self._check_round_unsigned(context)
        organizations = self._count_organizations(counted)
        if organizations < self._trust.min_organizations:
            raise ProtocolViolationError(
                Violation.SMALL_SUM,
                (
                    f"{pluralize(organizations, 'organization')} would be included; this "
                    f"worker requires {self._trust.min_organizations}"
                ),
            )
        included = self.included(counted)  # without any workers from outside the cohort
        self._check_required_members(context, included)

        # 2. Record its members, which binds later sums from the same global model. Then check
        # again, because another job of this site may have recorded different members first.
        if not self._state.is_empty:
            self._history.add(context.base, {UPDATES: included})
            self._check_required_members(context, included)

        # 3. Persist that this round is signed, before the signature exists.
        signed_rounds = {**self._state.signed_rounds, context.run: context.round}
        self._update_state(signed=text, signed_rounds=signed_rounds)
        return sign(self._key, text.encode())

    def open(
        self,
        counted: Collection[int],
        signatures: Mapping[int, str],
        encrypted_shares: Mapping[int, str],
    ) -> dict[int, str]:
        """Reveal one share per member, if enough members have signed the same list.

        It is a share of the member's self-mask key if its update is included, and otherwise of its
        pairwise key. A member whose encrypted share is invalid is left out.

        Parameters
        ----------
        counted : collection of int
            Indexes of the members whose updates are in the sum.
        signatures : mapping
            What members have returned from `agree`, by index.
        encrypted_shares : mapping
            The encrypted shares that the other members sent to this one, by index.
        """
        cohort = self.cohort
        text = cohort.counted_text(counted)
        signers = [
            member
            for member in cohort.members
            if is_signed(member.signer, signatures.get(member.index, ""), text)
        ]
        # Without enough signatures of one list, the coordinator could show different lists to
        # different members, and so collect shares of both secrets of a member.
        if len(signers) < cohort.threshold:
            raise ProtocolViolationError(
                Violation.UNSIGNED_SUM,
                (
                    f"{pluralize(len(signers), 'member has', 'members have')} signed the list of "
                    f"included members; {cohort.threshold} are required"
                ),
            )
        return self._reveal(counted, encrypted_shares)

    def open_complete(
        self, counted: Collection[int], encrypted_shares: Mapping[int, str]
    ) -> dict[int, str] | None:
        """Do what `open` does without waiting for signatures, if the sum includes all members.

        Otherwise return None.

        Signatures keep the coordinator from collecting both secrets of a member. A complete sum
        reveals no share of a pairwise key, and this worker signs its list first. So if enough
        others sign a shorter list, too few are left to reveal the self-mask of a member that it
        omits.
        """
        is_complete = self.cohort.by_index.keys() <= set(counted)
        if not is_complete:
            return None
        return self._reveal(counted, encrypted_shares)

    def _reveal(
        self, counted: Collection[int], encrypted_shares: Mapping[int, str]
    ) -> dict[int, str]:
        """Return the one share of each member that the list ``counted`` allows, in hex."""
        # `agree` checks the list and records it as signed. This worker may not have done that yet,
        # because the other members' signatures can reach the threshold without its own.
        self.agree(counted)

        pair_share = self._split_secret(_PAIRWISE_MASK)[self._index]
        self_mask_share = self._split_secret(_SELF_MASK)[self._index]
        shares = {self._index: _Received(pair_share, self_mask_share, exponents=())}
        for member in self._others:
            received = self._receive(member, encrypted_shares)
            if received is not None:
                shares[member.index] = received

        # Never reveal both shares of a member: together, its two secrets unmask its update.
        revealed = {}
        for index, received in sorted(shares.items()):
            share = received.self_mask_share if index in counted else received.pair_share
            revealed[index] = share.hex()
        return revealed

    # -- checks ------------------------------------------------------------------------------------

    def _check_round_unsigned(self, context: SumContext) -> None:
        """Refuse a second sum for a round that may already have been unmasked."""
        latest = self._state.signed_rounds.get(context.run, 0)
        if context.round <= latest:
            detail = (
                f"round {latest} may already have been unmasked; another sum for round "
                f"{context.round} could reveal an individual update"
            )
            raise ProtocolViolationError(Violation.SECOND_SUM, detail)

    def _check_required_members(self, context: SumContext, members: Collection[int]) -> None:
        """Refuse a sum of updates whose members differ from the `required_members`."""
        required = self.required_members(context)
        if not required or set(required) == set(members):
            return
        if self._history.members(context.base):
            reason = "an earlier sum from the same global model had them"
        else:
            reason = "members: all"
        indexes = ", ".join(map(str, required))
        detail = f"this worker joins only a sum of the workers {indexes} ({reason})"
        raise ProtocolViolationError(Violation.OTHER_MEMBERS, detail)

    def _group(self, context: SumContext) -> list[int]:
        """Return the indexes in this worker's group; none if the round has not sampled it."""
        sample_size, seed = self._trust.draw
        for group in split_groups(self._trust.workers, sample_size, seed, context.round):
            if self._index in group:
                return group
        return []

    def _count_organizations(self, indexes: Collection[int]) -> int:
        """Return the number of organizations among these members."""
        members = [member for member in self.cohort.members if member.index in indexes]
        return len(set(self._trust.organizations(members)))

    def _check_cohort(self, cohort: SumCohort) -> None:
        """Raise `ProtocolViolationError` unless it is safe to share secrets with these members."""
        self._check_own_entry(cohort)
        self._check_identities(cohort)
        group = self._group(cohort.context)
        self._check_group(cohort, group)
        self._check_size(cohort)
        self._check_threshold(cohort, group)

    def _check_own_entry(self, cohort: SumCohort) -> None:
        """Require this worker's latest keys, and the sum that they were made for."""
        entry = cohort.by_index.get(self._index)
        if entry is None or entry != self._latest_offer():
            raise ProtocolViolationError(
                Violation.OLD_COHORT, "the list does not contain the latest keys of this worker"
            )
        if cohort.context != self._state.context:
            raise ProtocolViolationError(
                Violation.OTHER_BASE,
                (
                    f"this worker trained for {self._state.context}, but the list is for "
                    f"{cohort.context}"
                ),
            )

    def _check_identities(self, cohort: SumCohort) -> None:
        """Require that each member's keys come from its organization, not from the coordinator.

        ``member.signer`` is the public key of the organization that the member claims to belong to.
        """
        roster = self._trust.roster
        for member in cohort.members:
            # 1. If there is a roster, it must list this signer for the member's index. The workers
            # of the party that runs the job are listed as `ORGANIZER`, and may have any signer.
            if roster is not None:
                listed_key = roster.get(member.index)
                is_organizer = listed_key == ORGANIZER
                if not is_organizer and listed_key != member.signer:
                    raise ProtocolViolationError(
                        Violation.UNKNOWN_KEY,
                        f"the roster has a different key for worker-{member.index}, or none",
                    )

            # 2. The signer must have signed the member's keys for this sum. This worker's own entry
            # is skipped, because `_check_own_entry` has compared it, including its signature.
            if member is cohort.by_index[self._index]:
                continue
            if not is_signed(member.signer, member.signature, member.text(cohort.context)):
                raise ProtocolViolationError(
                    Violation.UNKNOWN_KEY,
                    (
                        f"the keys of worker-{member.index} are not signed by its organization for "
                        "this sum and these terms"
                    ),
                )

    def _check_group(self, cohort: SumCohort, group: Collection[int]) -> None:
        """Require members of this worker's group, so that the coordinator cannot choose them."""
        outsiders = cohort.by_index.keys() - set(group)
        if outsiders:
            raise ProtocolViolationError(
                Violation.OTHER_GROUP,
                (
                    f"worker-{min(outsiders)} is not in this worker's group, in a job of "
                    f"{self._trust.workers}"
                ),
            )

    def _check_size(self, cohort: SumCohort) -> None:
        """Require enough organizations to hide an update, and no member that is listed twice."""
        organizations = len(set(self._trust.organizations(cohort.members)))
        has_duplicates = len(cohort.by_index) < len(cohort.members)
        if organizations < self._trust.min_organizations or has_duplicates:
            raise ProtocolViolationError(
                Violation.SMALL_COHORT,
                (
                    f"{pluralize(organizations, 'organization')}; this worker requires "
                    f"{self._trust.min_organizations}"
                ),
            )

    def _check_threshold(self, cohort: SumCohort, group: Collection[int]) -> None:
        """Require that enough members must cooperate to unmask the sum."""
        member_count = len(cohort.members)
        organizations = self._trust.organizations(cohort.members)
        minimum = unmasking_threshold(len(group), organizations, self._trust.colluding)

        # If this worker requires certain members in a sum of updates, all must be needed to unmask
        # it. Otherwise, members without that requirement could unmask a sum that omits some.
        is_sum_of_updates = self._state.exponents is not None
        if is_sum_of_updates and self.required_members(cohort.context):
            self._check_required_members(cohort.context, cohort.by_index)
            minimum = max(minimum, member_count)

        if not minimum <= cohort.threshold <= member_count:
            detail = (
                f"{cohort.threshold} of {member_count} members could unmask the sum; this worker "
                f"requires at least {minimum}"
            )
            raise ProtocolViolationError(Violation.SMALL_COHORT, detail)

    def _receive(self, member: KeyOffer, encrypted_shares: Mapping[int, str]) -> _Received | None:
        """Decrypt what a member has sent.

        Return None if that fails, or if its exponents are not those that it committed to. There is
        one exponent for each scaled tensor: the order of magnitude of its largest weighted delta.
        """
        key = self._share_key(member, sender=member.index, receiver=self._index)
        try:
            content = decrypt_share(key, bytes.fromhex(encrypted_shares.get(member.index, "")))
        except (InvalidTag, ValueError):
            return None

        # The content has two shares and a salt, of 32 bytes each, and the exponents as int16.
        salt_start = 2 * KEY_BYTES
        exponents_start = 3 * KEY_BYTES
        exponent_count, odd_bytes = divmod(len(content) - exponents_start, 2)
        if exponent_count < 0 or odd_bytes:
            return None
        exponents = struct.unpack(f"<{exponent_count}h", content[exponents_start:])

        # The commitment keeps a member from announcing different exponents to different members.
        commitment = member.scales  # the hash of its salt and exponents
        if hashlib.sha256(content[salt_start:]).hexdigest() != commitment:
            return None
        # `NO_CHANGE`, the lowest exponent, stands for a tensor whose deltas are all zero.
        if not all(NO_CHANGE <= exponent <= MAX_EXPONENT for exponent in exponents):
            return None
        return _Received(content[:KEY_BYTES], content[KEY_BYTES:salt_start], exponents)

    # -- secrets -----------------------------------------------------------------------------------

    @property
    def cohort(self) -> SumCohort:
        """The member list that `share` has checked."""
        if self._state.cohort is None:
            raise ProtocolViolationError(
                Violation.OLD_COHORT, "there is no member list for the latest keys of this worker"
            )
        return self._state.cohort

    @property
    def _others(self) -> list[KeyOffer]:
        return [member for member in self.cohort.members if member.index != self._index]

    @property
    def _salted_exponents(self) -> bytes:
        """A salt followed by the exponents.

        Without the salt, their hash would reveal them to a brute-force search.
        """
        salt = derive(bytes.fromhex(self._state.root), "salt")
        return salt + pack_exponents(self._state.exponents or ())

    def _secret(self, purpose: str) -> Secret:
        root = self._state.root
        if root != self._cached_root:
            self._cached_root = root
            self._cached_secrets = {}
        if purpose not in self._cached_secrets:
            self._cached_secrets[purpose] = Secret.from_root(bytes.fromhex(root), purpose)
        return self._cached_secrets[purpose]

    def _latest_offer(self) -> KeyOffer:
        """Return the latest keys. After a restart, they are derived again from the saved root."""
        return self._offered or self._make_offer()

    def _make_offer(self) -> KeyOffer:
        assert self._state.context is not None
        offer = KeyOffer(
            index=self._index,
            pair=self._secret(_PAIRWISE_MASK).public,
            own=self._secret(_SELF_MASK).public,
            encryption=self._secret(_ENCRYPTION).public,
            scales=hashlib.sha256(self._salted_exponents).hexdigest(),
            signer=public_text(self._key),
        )
        signature = sign(self._key, offer.text(self._state.context))
        return offer.model_copy(update={"signature": signature})

    def _split_secret(self, purpose: str) -> dict[int, bytes]:
        """Return each member's share of one of this worker's secrets, by index."""
        cohort = self.cohort
        root = bytes.fromhex(self._state.root)
        polynomial = coefficients(root, f"{purpose} share", cohort.threshold - 1)
        shares = split(self._secret(purpose).number, polynomial, cohort.by_index)
        return {index: share.to_bytes(KEY_BYTES, "little") for index, share in shares.items()}

    def _share_key(self, other: KeyOffer, *, sender: int, receiver: int) -> bytes:
        """Return the key of the one message that ``sender`` encrypts for ``receiver``."""
        purpose = f"encryption {self.cohort.digest} {sender} {receiver}"
        return self._common_key(_ENCRYPTION, other, purpose)

    def _pairwise_keys(
        self, kind: str, others: Iterable[KeyOffer], purpose: str
    ) -> tuple[list[bytes], list[bytes]]:
        """Return the keys of the pairwise masks that this worker adds, and of those it subtracts.

        Of each pair, the member with the lower index adds the mask, so that it cancels in the sum.
        """
        added = []
        subtracted = []
        for other in others:
            key = self._common_key(kind, other, purpose)
            if self._index < other.index:
                added.append(key)
            else:
                subtracted.append(key)
        return added, subtracted

    def _common_key(self, kind: str, other: KeyOffer, purpose: str) -> bytes:
        """Return a key that only this worker and ``other`` know, from their secrets of a kind."""
        try:
            return self._secret(kind).common(getattr(other, kind), purpose)
        except ValueError:
            raise ProtocolViolationError(
                Violation.UNKNOWN_KEY,
                f"worker-{other.index} has a weak key that would let anyone decrypt its shares",
            ) from None
