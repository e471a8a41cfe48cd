"""The coordinator's last step: unmask the sum."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.privacy.secure_aggregation.errors import UnmaskingError
from fedcore.privacy.secure_aggregation.keys import Secret
from fedcore.privacy.secure_aggregation.masks import Masks
from fedcore.privacy.secure_aggregation.shamir import combine

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from fedcore.protocol.cohort import SumCohort


def recover_masks(
    cohort: SumCohort,
    counted: Collection[int],
    answers: Mapping[int, Mapping[int, str]],
    exponents: Sequence[int],
) -> Masks:
    """Return the masks that turn the sum of the masked updates into the sum of the plain updates.

    Parameters
    ----------
    cohort : SumCohort
        The members.
    counted : collection of int
        Indexes of those whose updates are in the sum.
    answers : mapping
        What `Member.open` has returned, by the index of the member.
    exponents : sequence of int
        The exponents that the members have agreed on.

    Raises
    ------
    UnmaskingError
        There are too few shares, or too many are wrong.
    """
    # 1. Reconstruct one secret of each member: that of its self-mask if its update is in the sum,
    # and that of its pairwise masks if it has dropped out.
    secrets = {}
    for member in cohort.members:
        self_mask_key = member.own
        public_key = self_mask_key if member.index in counted else member.pair
        secrets[member.index] = _recover(cohort, member.index, public_key, answers)

    # 2. Every self-mask was added, so it must be subtracted.
    purpose = cohort.mask_purpose(exponents)
    subtracted = [secrets[index].derive(purpose) for index in counted]

    # 3. Pairwise masks have canceled, except those shared with a dropout. Of each pair, the member
    # with the lower index has added the mask, and the other has subtracted it.
    added = []
    for dropout in secrets.keys() - set(counted):
        for index in counted:
            # Repeat the key exchange between the dropout and this member.
            partner_public_key = cohort.by_index[index].pair
            key = secrets[dropout].common(partner_public_key, purpose)
            if index < dropout:
                subtracted.append(key)
            else:
                added.append(key)
    return Masks(added, subtracted)


def _recover(
    cohort: SumCohort, index: int, public_key: str, answers: Mapping[int, Mapping[int, str]]
) -> Secret:
    """Reconstruct the secret of the member at ``index`` that matches this public key."""
    failure = f"the sum of round {cohort.context.round} cannot be unmasked: worker-{index}"
    shares = [
        (holder, int.from_bytes(bytes.fromhex(answer[index]), "little"))
        for holder, answer in sorted(answers.items())
        if index in answer
    ]
    if len(shares) < cohort.threshold:
        raise UnmaskingError(
            f"{failure}: {count(len(shares), 'share')}, {cohort.threshold} are needed"
        )

    # A share may be wrong. If there are spare ones, rotating the list leaves out each in turn.
    for first in range(len(shares)):
        rotated = shares[first:] + shares[:first]
        chosen_shares = dict(rotated[: cohort.threshold])
        secret = Secret.from_number(combine(chosen_shares))
        if secret.public == public_key:
            return secret
    raise UnmaskingError(f"{failure}: a share is wrong")
