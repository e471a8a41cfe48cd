"""A worker's side of secure aggregation.

It verifies everything that a malicious coordinator could falsify.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Mapping  # noqa: TC003 - pydantic reads the annotations
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, NamedTuple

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
from fedcore.protocol.messages import Message

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence

    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from fedcore.metrics.statistic import Statistic


class MemberState(Message):
    """State that must survive a worker restart, so that the worker never reuses a secret or reveals
    both of a member's secrets.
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


@dataclass(frozen=True, slots=True)
class Trust:
    """What a worker requires, regardless of what the coordinator says.

    Attributes
    ----------
    workers : int
        Number of declared workers.
    minimum_cohort : int
        Minimum number of organizations in a sum.
    colluding : int
        Number of organizations that may collude with the coordinator.
    roster : mapping or None
        Public key of the organization at each index. Without it, a coordinator can invent members.
    draw : (int or None, int)
        Number of workers that a round samples, if not all, and the job's seed.
    all_members : bool
        Whether each sum, of updates or of a metric, must include the whole group.
    coarse : bool
        Whether histograms of scores must have coarse bins.
    """

    workers: int
    minimum_cohort: int = 3
    colluding: int = 1
    roster: Mapping[int, str] | None = None
    draw: tuple[int | None, int] = (None, 0)
    all_members: bool = False
    coarse: bool = False

    @property
    def min_organizations(self) -> int:
        """Minimum number of organizations in a sum: at least two besides those that collude."""
        return max(self.minimum_cohort, self.colluding + 2)

    def organizations(self, members: Iterable[KeyOffer]) -> list[str]:
        """Return the organization of each member."""
        return [
            ORGANIZER if (self.roster or {}).get(one.index) == ORGANIZER else one.signer
            for one in members
        ]


class Binning(NamedTuple):
    """The coarse bins that the coordinator asks for.

    The first two fields are those of `fedcore.protocol.messages.SumOrder`.
    """

    bins: Mapping[str, int]
    eval_samples: Mapping[int, int]
    own_samples: int
    """The validation samples that this worker has offered."""


_FINE = Binning({}, {}, 0)


class _Received(NamedTuple):
    """The decrypted shares and exponents that another member has sent to this one."""

    pair: bytes
    own: bytes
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
        self._secrets: tuple[str, dict[str, Secret]] = "", {}
        """A root, and the secrets that were derived from it, by purpose."""

    def _keep(self, **changes: object) -> None:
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
        """Return whether this worker has signed a sum of this round or a later one, and the run has
        been rolled back since.
        """
        return round_number <= self._state.signed_rounds.get(
            run, 0
        ) and rollbacks > self._state.rollbacks.get(run, 0)

    def roll_back(self, run: str, round_number: int, rollbacks: int) -> None:
        """Accept a rollback, which allows one more sum for each round from this one on.

        A sum from a global model that has been used before must still have the same members.
        """
        state = self._state
        self._keep(
            signed="",
            signed_rounds={**state.signed_rounds, run: round_number - 1},
            rollbacks={**state.rollbacks, run: rollbacks},
        )

    def required_members(self, context: SumContext, what: str = UPDATES) -> tuple[int, ...]:
        """Return the exact set of members that this worker requires in a sum, or an empty tuple if
        any large enough set will do.

        ``what`` is the sum's name in the `SumHistory`: the updates, or a metric.
        """
        return self._history.members(context.base, what) or (
            tuple(self._group(context)) if self._trust.all_members else ()
        )

    def offer(
        self,
        context: SumContext,
        root: bytes,
        exponents: Sequence[int] | None = None,
        *,
        is_empty: bool = False,
    ) -> KeyOffer:
        """Generate keys for a sum.

        ``root`` must be 32 fresh random bytes. Without an update's ``exponents``, they mask only
        metrics.

        An update that ``is_empty`` hides nothing, so its sum does not restrict later ones.
        Otherwise a job could not continue with other members after a round that has left its model
        unchanged.
        """
        self._refuse_round(context)
        if self._state.draws.get(context.run, self._trust.draw) != self._trust.draw:
            raise ProtocolViolationError(
                Violation.OTHER_GROUP,
                "seed or workersPerRound has changed since this run started; start a new run",
            )
        draws = {**self._state.draws, context.run: self._trust.draw}
        scales = None if exponents is None else tuple(exponents)
        self._keep(
            context=context,
            root=root.hex(),
            exponents=scales,
            is_empty=is_empty,
            cohort=None,
            draws=draws,
        )
        self._offered = self._make_offer()
        return self._offered

    def share(self, cohort: SumCohort) -> tuple[dict[int, str], str]:
        """Check the member list.

        Return encrypted shares of this worker's secrets for each other member, in hex, and their
        signature.
        """
        if self._state.cohort is None:
            self._check(cohort)
            self._keep(cohort=cohort)
        elif self._state.cohort.digest != cohort.digest:
            raise ProtocolViolationError(
                Violation.SECOND_COHORT,
                f"a different member list was already sent for round {cohort.context.round}",
            )
        pair, own = self._shares
        encrypted = {
            one.index: encrypt_share(
                self._share_key(one, self._index, one.index),
                _raw(pair[one.index]) + _raw(own[one.index]) + self._scales,
            ).hex()
            for one in self._others
        }
        return encrypted, sign(self._key, cohort.shares_text(self._index, encrypted))

    def mask_metrics(
        self,
        metrics: Mapping[str, tuple[float, int] | Statistic],
        holders: Mapping[str, Collection[int]],
        binning: Binning = _FINE,
    ) -> dict[str, str]:
        """Mask each metric with the pairwise masks of its other holders.

        A metric is given as (value, weight), or as a statistic.

        Call it after `share`. A metric is left out if its holders are too few to hide it or are not
        the `required_members`, or if its bins are too fine.
        """
        cohort, masked = self.cohort, {}
        sums: dict[str, tuple[int, ...]] = {}
        for name, what in sorted(
            name_sums(metrics).items(), key=lambda item: -len(holders.get(item[0], ()))
        ):
            among, own = tuple(sorted(set(holders.get(name, ())))), metrics[name]
            is_hidden = {self._index} <= set(among) <= cohort.by_index.keys() and self._count(
                among
            ) >= self._trust.min_organizations
            if not is_hidden or (
                sums.get(what) or self.required_members(cohort.context, what)
            ) not in {(), among}:
                continue
            purpose = f"metric {cohort.digest} {','.join(map(str, among))} {name}"
            if is_histogram(name) and not isinstance(own, tuple):
                if self._trust.coarse and not self._is_coarse(name, among, binning):
                    continue
                if (bins := binning.bins.get(name, 0)) in BIN_COUNTS:
                    counts = ",".join(str(binning.eval_samples.get(index, 0)) for index in among)
                    own, purpose = coarsen(own, bins), f"bins {bins} {counts} {purpose}"
            keys = self._by_sign(
                {
                    i: self._common("encryption", cohort.by_index[i], purpose)
                    for i in among
                    if i != self._index
                }
            )
            masked[name], sums[what] = (
                hide_metric(*own, *keys) if isinstance(own, tuple) else hide_statistic(own, *keys),
                among,
            )
        self._history.add(cohort.context.base, sums)
        return masked

    def _is_coarse(self, name: str, holders: Sequence[int], binning: Binning) -> bool:
        """Return whether the sites' counts justify a histogram's bins.

        Each site checks only its own count. The masks depend on all counts, so they cancel only if
        every holder was told the same.
        """
        counts = [binning.eval_samples.get(index, 0) for index in holders]
        sites = self._trust.organizations(self.cohort.by_index[index] for index in holders)
        most = choose_bins(
            (site, count) for site, count in zip(sites, counts, strict=True) if site != ORGANIZER
        )
        bins = binning.bins.get(name, 0)
        return (
            bins in BIN_COUNTS
            and bins <= most
            and binning.eval_samples.get(self._index, 0) <= binning.own_samples
        )

    def _by_sign(self, common: Mapping[int, bytes]) -> tuple[list[bytes], list[bytes]]:
        """Split this worker's pairwise keys into those whose masks it adds and those whose masks it
        subtracts.
        """
        return [key for index, key in common.items() if index > self._index], [
            key for index, key in common.items() if index < self._index
        ]

    def masks(self, encrypted_shares: Mapping[int, str]) -> tuple[tuple[int, ...], Masks]:
        """Return the largest exponent of each scaled tensor among the members, and the masks for
        this worker's update.

        Only the process that generated the keys may do this. Another process may have trained
        different weights, and reusing the masks would reveal their difference.

        Raises
        ------
        InvalidSharesError
            Some members have not sent valid shares.
        """
        own = self._state.exponents
        assert self._offered is not None, "generate new keys first"
        assert own is not None, "the keys are only for metrics"
        received = {one.index: self._receive(one, encrypted_shares) for one in self._others}
        if invalid := [
            index
            for index, content in received.items()
            if content is None or len(content.exponents) != len(own)
        ]:
            raise InvalidSharesError(invalid)
        exponents = tuple(
            map(
                max,
                zip(
                    own,
                    *(content.exponents for content in received.values() if content),
                    strict=True,
                ),
            )
        )
        purpose = self.cohort.mask_purpose(exponents)
        added, subtracted = self._by_sign(
            {one.index: self._common("pair", one, purpose) for one in self._others}
        )
        return exponents, Masks([self._secret("own").derive(purpose), *added], subtracted)

    def included(self, counted: Collection[int]) -> list[int]:
        """Return the members among the workers that the coordinator says it has counted."""
        return sorted(self.cohort.by_index.keys() & counted)

    def agree(self, counted: Collection[int]) -> str:
        """Sign the list of members whose updates are included.

        At most one list is ever signed per round.
        """
        cohort = self.cohort
        text = cohort.counted_text(counted).decode()
        if text != self._state.signed:
            self._refuse_round(cohort.context)
            if (organizations := self._count(counted)) < self._trust.min_organizations:
                raise ProtocolViolationError(
                    Violation.SMALL_SUM,
                    (
                        f"{pluralize(organizations, 'organization')} would be included; this "
                        f"worker requires {self._trust.min_organizations}"
                    ),
                )
            included = self.included(counted)
            self._refuse_other_members(cohort.context, included)
            if not self._state.is_empty:
                self._history.add(cohort.context.base, {UPDATES: included})
                # Another job of this site may have come first.
                self._refuse_other_members(cohort.context, included)
            self._keep(
                signed=text,
                signed_rounds={
                    **self._state.signed_rounds,
                    cohort.context.run: cohort.context.round,
                },
            )
        return sign(self._key, text.encode())

    def open(
        self,
        counted: Collection[int],
        signatures: Mapping[int, str],
        encrypted_shares: Mapping[int, str],
    ) -> dict[int, str]:
        """Reveal one share per member: of its self-mask key if its update is included, otherwise of
        its pairwise key.

        A member whose encrypted share is invalid is left out.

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
        valid = [
            one
            for one in cohort.members
            if is_signed(one.signer, signatures.get(one.index, ""), text)
        ]
        if len(valid) < cohort.threshold:
            raise ProtocolViolationError(
                Violation.UNSIGNED_SUM,
                (
                    f"{pluralize(len(valid), 'member has', 'members have')} signed the list of "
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
        return (
            self._reveal(counted, encrypted_shares)
            if self.cohort.by_index.keys() <= set(counted)
            else None
        )

    def _reveal(
        self, counted: Collection[int], encrypted_shares: Mapping[int, str]
    ) -> dict[int, str]:
        # The others may have reached the threshold before this worker was asked.
        self.agree(counted)
        pair, own = self._shares
        received = {one.index: self._receive(one, encrypted_shares) for one in self._others}
        received[self._index] = _Received(_raw(pair[self._index]), _raw(own[self._index]), ())
        return {
            index: (one.own if index in counted else one.pair).hex()
            for index, one in sorted(received.items())
            if one is not None
        }

    # -- checks ------------------------------------------------------------------------------------

    def _refuse_round(self, context: SumContext) -> None:
        """Refuse a second sum for a round that may already have been unmasked."""
        latest = self._state.signed_rounds.get(context.run, 0)
        if context.round <= latest:
            detail = (
                f"round {latest} may already have been unmasked; another sum for round "
                f"{context.round} could reveal an individual update"
            )
            raise ProtocolViolationError(Violation.SECOND_SUM, detail)

    def _refuse_other_members(self, context: SumContext, members: Collection[int]) -> None:
        if (required := self.required_members(context)) and set(required) != set(members):
            why = (
                "an earlier sum from the same global model had them"
                if self._history.members(context.base)
                else "members: all"
            )
            detail = (
                f"this worker joins only a sum of the workers {', '.join(map(str, required))} "
                f"({why})"
            )
            raise ProtocolViolationError(Violation.OTHER_MEMBERS, detail)

    def _group(self, context: SumContext) -> list[int]:
        groups = split_groups(self._trust.workers, *self._trust.draw, context.round)
        return next((group for group in groups if self._index in group), [])

    def _count(self, indexes: Collection[int]) -> int:
        """Return the number of organizations among these members."""
        return len(
            set(
                self._trust.organizations(
                    one for one in self.cohort.members if one.index in indexes
                )
            )
        )

    def _check(self, cohort: SumCohort) -> None:
        trust, members, own = self._trust, cohort.members, cohort.by_index.get(self._index)
        if own is None or own.model_copy(update={"code": ""}) != (
            self._offered or self._make_offer()
        ):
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
        for one in members:
            if trust.roster is not None and trust.roster.get(one.index) not in {
                one.signer,
                ORGANIZER,
            }:
                raise ProtocolViolationError(
                    Violation.UNKNOWN_KEY,
                    f"the roster has a different key for worker-{one.index}, or none",
                )
            if one is not own and not is_signed(
                one.signer, one.signature, one.text(cohort.context)
            ):
                raise ProtocolViolationError(
                    Violation.UNKNOWN_KEY,
                    (
                        f"the keys of worker-{one.index} are not signed by its organization for "
                        "this sum and these terms"
                    ),
                )
        group = self._group(cohort.context)
        if outsiders := cohort.by_index.keys() - set(group):
            raise ProtocolViolationError(
                Violation.OTHER_GROUP,
                (
                    f"worker-{min(outsiders)} is not in this worker's group, in a job of "
                    f"{trust.workers}"
                ),
            )
        signers = trust.organizations(members)
        if len(set(signers)) < trust.min_organizations or len(cohort.by_index) < len(members):
            raise ProtocolViolationError(
                Violation.SMALL_COHORT,
                (
                    f"{pluralize(len(set(signers)), 'organization')}; this worker requires "
                    f"{trust.min_organizations}"
                ),
            )
        minimum = unmasking_threshold(len(group), signers, trust.colluding)
        if self._state.exponents is not None and self.required_members(cohort.context):
            self._refuse_other_members(cohort.context, cohort.by_index)
            # Otherwise members that require less could unmask a smaller sum without this one.
            minimum = max(minimum, len(members))
        if not minimum <= cohort.threshold <= len(members):
            detail = (
                f"{cohort.threshold} of {len(members)} members could unmask the sum; this worker "
                f"requires at least {minimum}"
            )
            raise ProtocolViolationError(Violation.SMALL_COHORT, detail)

    def _receive(self, sender: KeyOffer, encrypted_shares: Mapping[int, str]) -> _Received | None:
        """Decrypt what a member has sent.

        Return None if that fails, or if its exponents are not those that it committed to.
        """
        key = self._share_key(sender, sender.index, self._index)
        try:
            content = decrypt_share(key, bytes.fromhex(encrypted_shares.get(sender.index, "")))
            exponents = struct.unpack(
                f"<{len(content) // 2 - 3 * KEY_BYTES // 2}h", content[3 * KEY_BYTES :]
            )
        except (InvalidTag, ValueError, struct.error):
            return None
        is_committed = hashlib.sha256(content[2 * KEY_BYTES :]).hexdigest() == sender.scales
        is_valid = is_committed and all(
            NO_CHANGE <= exponent <= MAX_EXPONENT for exponent in exponents
        )
        return (
            _Received(content[:KEY_BYTES], content[KEY_BYTES : 2 * KEY_BYTES], exponents)
            if is_valid
            else None
        )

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
        return [one for one in self.cohort.members if one.index != self._index]

    @property
    def _scales(self) -> bytes:
        """A salt followed by the exponents.

        Without the salt, their hash would reveal them to a brute-force search.
        """
        return derive(bytes.fromhex(self._state.root), "salt") + pack_exponents(
            self._state.exponents or ()
        )

    def _secret(self, purpose: str) -> Secret:
        if self._secrets[0] != self._state.root:
            self._secrets = self._state.root, {}
        root, secrets = self._secrets
        if purpose not in secrets:
            secrets[purpose] = Secret.from_root(bytes.fromhex(root), purpose)
        return secrets[purpose]

    def _make_offer(self) -> KeyOffer:
        assert self._state.context is not None
        keys = {purpose: self._secret(purpose).public for purpose in ("pair", "own", "encryption")}
        offer = KeyOffer(
            index=self._index,
            **keys,
            scales=hashlib.sha256(self._scales).hexdigest(),
            signer=public_text(self._key),
        )
        return offer.model_copy(
            update={"signature": sign(self._key, offer.text(self._state.context))}
        )

    @property
    def _shares(self) -> tuple[dict[int, int], dict[int, int]]:
        """The shares of the secrets ``pair`` and ``own`` for all members, by index."""
        cohort, root = self.cohort, bytes.fromhex(self._state.root)
        pair, own = (
            split(
                self._secret(purpose).number,
                coefficients(root, f"{purpose} share", cohort.threshold - 1),
                cohort.by_index,
            )
            for purpose in ("pair", "own")
        )
        return pair, own

    def _share_key(self, other: KeyOffer, sender: int, receiver: int) -> bytes:
        return self._common(
            "encryption", other, f"encryption {self.cohort.digest} {sender} {receiver}"
        )

    def _common(self, kind: Literal["pair", "encryption"], other: KeyOffer, purpose: str) -> bytes:
        try:
            return self._secret(kind).common(getattr(other, kind), purpose)
        except ValueError:
            raise ProtocolViolationError(
                Violation.UNKNOWN_KEY,
                f"worker-{other.index} has a weak key that would let anyone decrypt its shares",
            ) from None


def _raw(share: int) -> bytes:
    return share.to_bytes(KEY_BYTES, "little")
