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
    secrets = {
        one.index: _recover(
            cohort, one.index, one.own if one.index in counted else one.pair, answers
        )
        for one in cohort.members
    }
    purpose = cohort.mask_purpose(exponents)
    added: list[bytes] = []
    subtracted = [secrets[index].derive(purpose) for index in counted]
    for lost in secrets.keys() - set(counted):
        for index in counted:
            key = secrets[lost].common(cohort.by_index[index].pair, purpose)
            # The member with the lower index has added it.
            (subtracted if index < lost else added).append(key)
    return Masks(added, subtracted)


def _recover(
    cohort: SumCohort, index: int, public: str, answers: Mapping[int, Mapping[int, str]]
) -> Secret:
    """Reconstruct the secret that matches this public key.

    If the result is wrong, retry with each share left out in turn.
    """
    shares = [
        (giver, int.from_bytes(bytes.fromhex(answer[index]), "little"))
        for giver, answer in sorted(answers.items())
        if index in answer
    ]
    if len(shares) >= cohort.threshold:
        for first in range(len(shares)):
            secret = Secret.from_number(
                combine(dict((shares + shares)[first : first + cohort.threshold]))
            )
            if secret.public == public:
                return secret
    detail = (
        f"{count(len(shares), 'share')}, {cohort.threshold} are needed"
        if len(shares) < cohort.threshold
        else "a share is wrong"
    )
    raise UnmaskingError(
        f"the sum of round {cohort.context.round} cannot be unmasked: worker-{index}: {detail}"
    )
