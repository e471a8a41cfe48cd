"""Proofs of sites: each is good for one slot, one coordinator, one time, and a minute."""

import stat

import pytest

from fedcore.protocol.auth.keys import (
    NONCE_SECONDS,
    Challenger,
    check_challenge,
    coordinator_key,
    create_site_key,
    prove,
    public_text,
    read_public,
    read_site_key,
)
from fedcore.protocol.auth.tokens import Identity
from fedcore.spec import Site

KEY = "a key for this test, and for no other"


class Clock:
    now = 1_000.0

    def __call__(self):
        return self.now


@pytest.fixture
def hospital(tmp_path):
    create_site_key(tmp_path / "hospital.key")
    return read_site_key(tmp_path / "hospital.key")


@pytest.fixture
def sites(hospital, tmp_path):
    create_site_key(tmp_path / "bank.key")
    bank = public_text(read_site_key(tmp_path / "bank.key"))
    return (
        Site(name="hospital", indexes="1-2", public_key=public_text(hospital)),
        Site(name="bank", indexes="3", public_key=bank),
    )


def test_a_proof_is_good_for_one_slot_and_one_time(hospital, sites):
    clock = Clock()
    coordinator = Challenger(KEY, clock)
    token = prove(
        hospital, "hospital", 2, 1, coordinator.challenge("why").nonce, coordinator.public
    )
    assert coordinator.identify(token, sites) == Identity(2, 1)
    assert coordinator.identify(token.replace("/2/1/", "/1/1/"), sites) is None
    higher = prove(
        hospital, "hospital", 2, 2, coordinator.challenge("why").nonce, coordinator.public
    )
    assert coordinator.identify(higher, sites) is None, (
        "it would replace the worker that is connected"
    )
    assert coordinator.identify(token, sites[1:]) is None, "the site was removed"
    restarted = Challenger(KEY, clock)
    assert restarted.identify(token, sites) == Identity(2, 1)
    coordinator.accept(token)
    assert coordinator.identify(token, sites) is None


def test_a_proof_is_refused_after_a_minute_by_the_clock_of_the_coordinator(hospital, sites):
    clock = Clock()
    coordinator = Challenger(KEY, clock)
    token = prove(
        hospital, "hospital", 1, 1, coordinator.challenge("why").nonce, coordinator.public
    )
    clock.now += NONCE_SECONDS - 1
    assert coordinator.identify(token, sites) == Identity(1, 1)
    clock.now += 2
    assert coordinator.identify(token, sites) is None


@pytest.mark.parametrize("site", ["bank", "clinic"])
def test_a_site_cannot_speak_for_another(hospital, sites, site):
    coordinator = Challenger(KEY)
    assert (
        coordinator.identify(
            prove(hospital, site, 3, 1, coordinator.challenge("why").nonce, coordinator.public),
            sites,
        )
        is None
    )


def test_a_proof_for_one_coordinator_is_worth_nothing_at_another(hospital, sites):
    asked, other = Challenger(KEY), Challenger("another key, which is as long as the first")
    relayed = prove(hospital, "hospital", 1, 1, other.challenge("why").nonce, asked.public)
    assert other.identify(relayed, sites) is None


def test_a_nonce_that_the_coordinator_did_not_make_is_refused(hospital, sites):
    coordinator = Challenger(KEY)
    invented = f"{2**60:x}.{'0' * 32}.{'0' * 32}"
    assert (
        coordinator.identify(prove(hospital, "hospital", 1, 1, invented, coordinator.public), sites)
        is None
    )


def test_a_challenge_shows_whose_it_is():
    coordinator = Challenger(KEY)
    made = coordinator.challenge("why")
    assert coordinator.public == public_text(coordinator_key(KEY))
    assert check_challenge(coordinator.public, "why", made.nonce, made.signature)
    assert not check_challenge(coordinator.public, "who", made.nonce, made.signature)
    assert not check_challenge(
        Challenger("another key, which is as long as the first").public,
        "why",
        made.nonce,
        made.signature,
    )
    assert not check_challenge(coordinator.public, "why", made.nonce, "not a signature")


def test_a_private_key_is_for_its_owner_and_never_replaced(tmp_path):
    path = tmp_path / "a.key"
    assert create_site_key(path)
    before = path.read_bytes()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert not create_site_key(path)
    assert path.read_bytes() == before


def test_rejects_an_invalid_key(tmp_path):
    (tmp_path / "a.key").write_text("hello")
    with pytest.raises(ValueError, match="is not the private key of a site"):
        read_site_key(tmp_path / "a.key")
    with pytest.raises(ValueError, match="No such file"):
        read_site_key(tmp_path / "b.key")
    with pytest.raises(ValueError, match="is not a public key"):
        read_public("ed25519:AAAA")
