from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedcore.privacy.secure_aggregation.errors import UnmaskingError
from fedcore.privacy.secure_aggregation.keys import Secret, coefficients
from fedcore.privacy.secure_aggregation.shamir import combine, split
from fedcore.privacy.secure_aggregation.unmasking import recover_masks
from support.masked_sums import AGREED, Members, add_up, masked, open_sum


def random_words(index, size=70_000):
    return np.random.default_rng(index).integers(0, 2**64, size, np.uint64)


@pytest.mark.integration
@settings(max_examples=25, deadline=None)
@given(st.data())
def test_masked_sum_is_the_plain_one(data):
    """Any number of members, some of them lost before their upload and others after it, some
    restarted.
    """
    count, width = data.draw(st.integers(3, 32)), data.draw(st.sampled_from([16, 24, 32, 40]))
    members = Members(count, seed=data.draw(st.integers(0, 1000)))
    cohort = members.cohort()
    encrypted_shares = members.exchange(cohort)
    order = data.draw(st.permutations(range(count)))
    spare = count - cohort.threshold
    silent = data.draw(st.integers(0, min(spare, count - 3)))
    gone = data.draw(st.integers(0, spare - silent))
    words = {index: random_words(index, 100) for index in range(count)}
    uploads = {
        index: masked(members.all[index], encrypted_shares[index], words[index], width)[1]
        for index in order[silent:]
    }
    openers = order[: count - gone] if data.draw(st.booleans()) else order[silent : count - gone]
    for index in openers[::3]:
        members.restart(index)
    total = add_up(members, cohort, encrypted_shares, uploads, openers, width)
    expected = np.sum([words[index] for index in uploads], axis=0, dtype=np.uint64)
    assert not ((total ^ expected) & np.uint64(2**width - 1)).any()


def test_masks_reach_every_word():
    """Long updates, whose masks are made in several pieces: nothing of them can be seen, neither in
    one upload nor in two.
    """
    members = Members(4)
    cohort = members.cohort()
    encrypted_shares = members.exchange(cohort)
    words = {index: random_words(index) % 2**40 for index in range(4)}
    uploads = {
        index: masked(members.all[index], encrypted_shares[index], words[index])[1] % 2**40
        for index in range(4)
    }
    for index in range(4):
        other = (index + 1) % 4
        assert np.mean(uploads[index] == words[index]) < 0.001
        assert (
            np.mean((uploads[index] - words[index] - uploads[other] + words[other]) % 2**40 == 0)
            < 0.001
        )
        assert (
            np.mean((uploads[index] + uploads[other] - words[index] - words[other]) % 2**40 == 0)
            < 0.001
        )
    total = add_up(members, cohort, encrypted_shares, uploads, range(4))
    np.testing.assert_array_equal(
        total % 2**40, np.sum(list(words.values()), axis=0, dtype=np.uint64) % 2**40
    )


def test_a_wrong_share_is_left_out():
    members = Members(5)
    cohort = members.cohort()
    encrypted_shares, counted = members.exchange(cohort), [0, 1, 2, 3, 4]
    answers = open_sum(
        members, counted, members.agree(counted, range(5)), encrypted_shares, range(5)
    )
    answers[1] = answers[1] | {3: "11" * 32}
    recover_masks(cohort, range(5), answers, AGREED)
    with pytest.raises(UnmaskingError, match="worker-0: 3 shares, 4 are needed"):
        recover_masks(cohort, range(5), {index: answers[index] for index in (0, 2, 4)}, AGREED)
    answers[2] = answers[2] | {3: "22" * 32}
    with pytest.raises(UnmaskingError, match="worker-3: a share is wrong"):
        recover_masks(cohort, range(5), answers, AGREED)


@given(st.integers(1, 20), st.binary(min_size=32, max_size=32))
def test_a_secret_comes_back_from_enough_shares_only(needed, root):
    secret = Secret.from_root(root, "pair")
    shares = split(secret.number, coefficients(root, "pair share", needed - 1), range(needed + 3))
    assert Secret.from_number(combine(dict(list(shares.items())[3:]))) == secret
    if needed > 1:
        assert combine(dict(list(shares.items())[4:])) != secret.number
