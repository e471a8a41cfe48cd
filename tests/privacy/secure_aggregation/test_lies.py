"""One test for each lie of a coordinator that could tell it a single update."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import pytest

from fedcore import metrics
from fedcore.client.errors import WorkerExitError
from fedcore.privacy.secure_aggregation.errors import (
    InvalidSharesError,
    ProtocolViolationError,
    Violation,
)
from fedcore.privacy.secure_aggregation.history import SumHistory
from fedcore.privacy.secure_aggregation.member import Member, MemberState
from fedcore.privacy.secure_aggregation.metrics import (
    name_statistic,
    unmask_metric,
    unmask_statistic,
)
from fedcore.privacy.secure_aggregation.trust import Trust
from fedcore.protocol.auth.keys import public_text
from support.masked_sums import AGREED, Members, context, make_cohort


@pytest.fixture
def members():
    return Members(5)


@pytest.fixture
def masking(members):
    """Members that have masked their updates."""
    members.list = members.cohort()
    members.encrypted_shares = members.exchange(members.list)
    for index, encrypted_shares in members.encrypted_shares.items():
        members.all[index].masks(encrypted_shares)
    return members


def refuses(lie, call, *arguments):
    with pytest.raises(ProtocolViolationError) as refused:
        call(*arguments)
    assert refused.value.violation is lie
    assert str(refused.value).startswith(f"{lie}: ")


def test_both_shares_of_one_member(masking):
    """With its own mask and those that it has in common with others, its update would lie open."""
    signatures = masking.agree([0, 1, 2, 3, 4], range(5))
    shares = masking.all[0].open([0, 1, 2, 3, 4], signatures, masking.encrypted_shares[0])
    masking.restart(0)
    refuses(Violation.SECOND_SUM, masking.all[0].agree, [0, 1, 2, 3])
    refuses(
        Violation.UNSIGNED_SUM,
        masking.all[0].open,
        [0, 1, 2, 3],
        signatures,
        masking.encrypted_shares[0],
    )
    assert masking.all[0].open([0, 1, 2, 3, 4], signatures, masking.encrypted_shares[0]) == shares


def test_shares_without_signatures(masking):
    """They are revealed only for a complete sum, and only by members that can then sign no other
    list.
    """
    everyone, shorter = [0, 1, 2, 3, 4], [0, 1, 2, 3]
    assert masking.all[0].open_complete(shorter, masking.encrypted_shares[0]) is None
    shares = masking.all[0].open_complete(everyone, masking.encrypted_shares[0])
    masking.restart(0)
    refuses(Violation.SECOND_SUM, masking.all[0].agree, shorter)
    assert (
        masking.all[0].open(
            everyone, masking.agree(everyone, range(4)), masking.encrypted_shares[0]
        )
        == shares
    )
    masking.all[4].agree(shorter)
    refuses(
        Violation.SECOND_SUM, masking.all[4].open_complete, everyone, masking.encrypted_shares[4]
    )


def test_two_lists_of_members_for_one_round(members):
    offers = members.offers(context())
    members.all[0].share(make_cohort(context(), offers, members.trust))
    members.restart(0)
    refuses(
        Violation.SECOND_COHORT,
        members.all[0].share,
        make_cohort(context(), offers[:4], members.trust),
    )


def test_two_sums_of_one_round(masking):
    """The difference of two sums would be the update of the member that only one of them has."""
    masking.agree([0, 1, 2, 3, 4], range(5))
    masking.restart(0)
    refuses(Violation.SECOND_SUM, masking.all[0].offer, context(), bytes(32))
    masking.all[0].offer(context().model_copy(update={"run": "another"}), bytes(32))
    refuses(Violation.SECOND_SUM, masking.all[0].offer, context(), bytes(32))
    masking.all[0].offer(context(2), bytes(32))


def test_too_small_a_list():
    two = Members(2)
    refuses(Violation.SMALL_COHORT, two.all[0].share, two.cohort())
    # Three slots of one organization are no three organizations.
    slots = Members(6, organisations=2)
    refuses(Violation.SMALL_COHORT, slots.all[0].share, slots.cohort())
    members = Members(7)
    refuses(
        Violation.SMALL_COHORT, members.all[0].share, members.cohort(indexes=range(4))
    )  # another list could be opened by the other three
    easy = members.cohort().model_copy(update={"threshold": 3})
    refuses(Violation.SMALL_COHORT, members.all[0].share, easy)


def test_too_small_a_sum(masking):
    refuses(Violation.SMALL_SUM, masking.all[0].agree, [0, 1])
    refuses(Violation.SMALL_SUM, masking.all[0].agree, [0, 1, 1, 17])


def test_an_invented_member(members):
    roster = {index: public_text(key) for index, key in enumerate(members.keys)}
    careful = Member(
        0, members.keys[0], Trust(5, roster=roster), members.states[0], lambda _: None, SumHistory()
    )
    outsider = Members(5, seed=1)
    offers = [
        careful.offer(context(), bytes(32)),
        *members.offers(context(), range(1, 4)),
        *outsider.offers(context(), [4]),
    ]
    refuses(Violation.UNKNOWN_KEY, careful.share, make_cohort(context(), offers, members.trust))


def test_keys_that_their_owner_has_not_signed(members):
    offers = members.offers(context())
    offers[3] = offers[3].model_copy(update={"pair": offers[2].pair})
    refuses(
        Violation.UNKNOWN_KEY, members.all[0].share, make_cohort(context(), offers, members.trust)
    )


def test_keys_of_another_round(members):
    old = members.offers(context(1))
    new = members.offers(context(2))
    refuses(
        Violation.UNKNOWN_KEY,
        members.all[0].share,
        make_cohort(context(2), [*new[:4], old[4]], members.trust),
    )


def test_an_old_list(members):
    old = members.cohort()
    members.all[0].share(old)
    members.offers(context())
    refuses(Violation.OLD_COHORT, members.all[0].share, old)


def test_another_base_for_one_worker(members):
    """Differences to bases that differ would add up to a mean of nothing, and tell the one that is
    far away.
    """
    offers = [
        members.all[0].offer(context(base="cd" * 32), bytes(32)),
        *members.offers(context(), range(1, 5)),
    ]
    refuses(
        Violation.OTHER_BASE, members.all[0].share, make_cohort(context(), offers, members.trust)
    )
    refuses(
        Violation.UNKNOWN_KEY, members.all[1].share, make_cohort(context(), offers, members.trust)
    )


def test_another_list_for_one_worker(members):
    offers = members.offers(context())
    complete, shorter = (
        make_cohort(context(), some, members.trust) for some in (offers, offers[:4])
    )
    encrypted_shares = {index: members.all[index].share(complete)[0] for index in range(1, 5)}
    members.all[0].share(shorter)
    with pytest.raises(InvalidSharesError, match="worker-1, worker-2, worker-3"):
        members.all[0].masks({index: sent[0] for index, sent in encrypted_shares.items()})


def test_a_sum_on_which_too_few_agree(masking):
    counted = [0, 1, 2, 3, 4]
    signatures = masking.agree(counted, range(3))
    refuses(
        Violation.UNSIGNED_SUM,
        masking.all[0].open,
        counted,
        signatures,
        masking.encrypted_shares[0],
    )
    others = masking.agree([0, 1, 2, 3], [3, 4])
    refuses(
        Violation.UNSIGNED_SUM,
        masking.all[0].open,
        counted,
        signatures | others,
        masking.encrypted_shares[0],
    )


def test_an_update_without_masks(members):
    members.all[0].refuse_clear(0)
    refuses(Violation.CLEAR_UPLOAD, members.all[0].refuse_clear, 1)


def test_a_member_of_another_group():
    """A coordinator that could choose the groups would put a worker among those that help it."""
    members = Members(40)
    chosen = members.cohort(indexes=[0, 1, *range(2, 38, 2)]).model_copy(update={"threshold": 11})
    refuses(Violation.OTHER_GROUP, members.all[0].share, chosen)


def test_another_draw_after_a_restart():
    members = Members(12, per_round=4)
    members.offers(context())
    members.trust = replace(members.trust, draw=(4, 1))
    members.restart(0)
    refuses(Violation.OTHER_GROUP, members.offers, context(), [0])


def mask_loss(member, holders):
    return member.mask_metrics({"loss": (-0.5, 10)}, {"loss": holders}).get("loss")


def test_a_metric_among_too_few_or_among_others_than_before(masking):
    assert mask_loss(masking.all[0], [0, 1]) is None
    assert mask_loss(masking.all[0], [1, 2, 3]) is None
    words = [mask_loss(masking.all[index], range(4)) for index in range(4)]
    assert unmask_metric(words, 40) == -0.5
    assert all(abs(unmask_metric(words[:count], 10 * count)) > 1e30 for count in (1, 2, 3))
    masking.restart(0)
    masking.exchange(masking.cohort(context(2)))
    assert mask_loss(masking.all[0], range(3)) is None
    assert mask_loss(masking.all[0], range(4)) not in {None, words[0]}
    masking.exchange(masking.cohort(context(3, base="cd" * 32)))
    assert mask_loss(masking.all[0], range(3)) is not None


def test_a_sum_of_one_worker_and_those_that_collude():
    members = Members(7, colluding=2)
    members.exchange(members.cohort())
    assert mask_loss(members.all[0], [0, 1, 2]) is None
    refuses(Violation.SMALL_SUM, members.all[0].agree, [0, 1, 2])


def test_other_terms_for_one_worker(members):
    offers = [members.offer(0, context(terms="cd" * 32)), *members.offers(context(), range(1, 5))]
    refuses(
        Violation.OTHER_BASE, members.all[0].share, make_cohort(context(), offers, members.trust)
    )
    refuses(
        Violation.UNKNOWN_KEY, members.all[1].share, make_cohort(context(), offers, members.trust)
    )


@pytest.mark.parametrize(
    "again", [context(2), context().model_copy(update={"run": "another"})], ids=["round", "run"]
)
def test_the_same_model_with_other_members(masking, again):
    """Training is deterministic, so the difference of the two sums would be exactly the missing
    update.
    """
    masking.agree(range(5), range(5))
    masking.restart(0)
    refuses(Violation.OTHER_MEMBERS, masking.all[0].share, masking.cohort(again, range(4)))
    masking.exchange(masking.cohort(again).model_copy(update={"threshold": 5}))
    refuses(Violation.OTHER_MEMBERS, masking.all[0].agree, range(4))
    masking.all[0].agree(range(5))


def test_a_sum_without_one_member_when_all_are_required():
    members = Members(4, all_members=True)
    refuses(Violation.OTHER_MEMBERS, members.all[0].share, members.cohort(indexes=range(3)))
    # Three others could unmask a sum of three.
    refuses(Violation.SMALL_COHORT, members.all[0].share, members.cohort())
    members.exchange(members.cohort().model_copy(update={"threshold": 4}))
    refuses(Violation.OTHER_MEMBERS, members.all[0].agree, range(3))


def test_members_invented_in_the_slots_of_the_organizer(members):
    roster = {0: public_text(members.keys[0])} | dict.fromkeys(range(1, 5), "organizer")
    careful = Member(
        0, members.keys[0], Trust(5, roster=roster), MemberState(), lambda _: None, SumHistory()
    )
    offers = [careful.offer(context(), bytes(32)), *members.offers(context(), range(1, 5))]
    refuses(Violation.SMALL_COHORT, careful.share, make_cohort(context(), offers, members.trust))


def test_a_member_that_tells_others_different_exponents(members):
    cohort = members.cohort()
    encrypted_shares = members.exchange(cohort)
    members.states[3] = members.states[3].model_copy(update={"exponents": (400, -8)})
    members.restart(3)
    with pytest.raises(InvalidSharesError, match=r"from worker-3$"):
        members.all[0].masks(encrypted_shares[0] | {3: members.all[3].share(cohort)[0][0]})
    assert members.all[1].masks(encrypted_shares[1])[0] == AGREED


def test_the_history_outlives_the_process_and_a_line_that_was_cut_short(tmp_path):
    path = tmp_path / "sums.log"
    SumHistory(path).add("ab", {"": [2, 0, 1]})
    path.write_text(path.read_text() + path.read_text().partition(" 0 1 2")[0] + " 7")
    SumHistory(path).add("cd", {"loss": [1, 2, 3]})
    history = SumHistory(path)
    assert (history.members("ab"), history.members("cd"), history.members("cd", "loss")) == (
        (0, 1, 2),
        (),
        (1, 2, 3),
    )
    assert SumHistory(path, "another run").members("ab") == ()


def test_no_flipped_bit_makes_the_history_forget_or_change_a_sum(tmp_path):
    path = tmp_path / "sums.log"
    SumHistory(path).add("ab", {"": [0, 1, 2], "loss": [0, 1]})
    intact = path.read_bytes()
    for position in range(len(intact)):
        content = bytearray(intact)
        content[position] ^= 1
        path.write_bytes(content)
        history = SumHistory(path)
        with suppress(WorkerExitError):
            assert (history.members("ab"), history.members("ab", "loss")) == ((0, 1, 2), (0, 1))


def test_the_jobs_of_a_site_share_their_history(tmp_path):
    first, second = (SumHistory(tmp_path / "sums.log") for _ in range(2))
    assert first.members("ab") == second.members("ab") == ()
    first.add("ab", {"": [0, 1, 2]})
    second.add("ab", {"": [0, 1, 3]})
    first.add_fraction("ab", 0.5)
    assert (first.members("ab"), second.members("ab"), second.fraction("ab")) == (
        (0, 1, 2),
        (0, 1, 2),
        0.5,
    )


def test_a_sum_of_empty_updates_does_not_restrict_the_next(members):
    offers = [
        member.offer(context(), bytes([index]) * 32, [], is_empty=True)
        for index, member in enumerate(members.all)
    ]
    members.exchange(make_cohort(context(), offers, members.trust))
    members.restart(0)
    members.agree(range(5), range(5))
    assert members.all[0].required_members(context(2)) == ()


def test_statistics_that_overlap_have_one_set_of_holders(masking):
    """Otherwise, recall among three and F1 among four would reveal the counts of the fourth."""
    own = {
        name_statistic(function.__name__, one := function([0, 1, 1], [1, 1, 0])): one
        for function in (metrics.f1, metrics.recall)
    }
    f1, recall = own
    masked = [
        masking.all[index].mask_metrics(own, {recall: range(3), f1: range(4)}) for index in range(4)
    ]
    assert [list(one) for one in masked] == [[f1]] * 4
    assert unmask_statistic(f1, [one[f1] for one in masked]) == sum([own[f1]] * 4)
    assert unmask_statistic(f1, [one[f1] for one in masked[:3]]) != sum([own[f1]] * 3)
    masking.restart(0)
    masking.exchange(masking.cohort(context(2)))
    assert masking.all[0].mask_metrics(own, {recall: range(3)}) == {}


@pytest.mark.parametrize("exponents", [AGREED, None], ids=["round", "final-evaluation"])
@pytest.mark.parametrize(
    ("all_members", "holders", "is_sent"), [(True, 4, True), (True, 3, False), (False, 3, True)]
)
def test_a_metric_without_one_member_when_all_are_required(
    exponents, all_members, holders, is_sent
):
    """The difference from the sum of all four, for a model that differs in one bit, would be the
    values of the fourth.
    """
    members = Members(4, all_members=all_members)
    offers = [
        member.offer(context(), members.random.randbytes(32), exponents) for member in members.all
    ][: 4 if exponents else holders]
    members.exchange(
        make_cohort(context(), offers, members.trust).model_copy(update={"threshold": len(offers)})
    )
    own = {"loss": (0.5, 10), name_statistic("f1", f1 := metrics.f1([0, 1], [1, 1])): f1}
    assert set(members.all[0].mask_metrics(own, dict.fromkeys(own, range(holders)))) == (
        set(own) if is_sent else set()
    )
