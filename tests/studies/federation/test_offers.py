"""What a hub offers reaches only the site that asks, and nobody on the way can change it."""

import json

import pytest

from fedcore.protocol.auth.keys import (
    Challenger,
    create_site_key,
    prove,
    public_text,
    read_site_key,
)
from fedcore.protocol.messages import MAX_WORKERS
from fedcore.spec import Site, StudySpec
from fedcore.spec.literals import MAX_PARAMETER_CHARS
from fedcore.spec.loading import parse_job
from fedcore_studies.federation.hub_signatures import read_offers, sign_offers
from fedcore_studies.federation.offers import MAX_OFFER_BYTES, Offer, UnreadableOffer

HUB = Challenger("a key for this test, and for no other")


@pytest.fixture
def hospital(tmp_path):
    create_site_key(tmp_path / "hospital.key")
    return read_site_key(tmp_path / "hospital.key")


@pytest.fixture
def offer(hospital):
    spec = {
        "rounds": 3,
        "task": {"entrypoint": "study:task", "parameters": {"rate": "0.1"}},
        "security": {"secureAggregation": {"mode": "off"}},
        "workers": {
            "replicas": 2,
            "sites": [{"name": "hospital", "indexes": "1-4", "publicKey": public_text(hospital)}],
        },
        "workload": {"policy": "balanced", "epochs": 2},
    }
    job = parse_job(
        {
            "apiVersion": "fedcore.dev/v1alpha1",
            "kind": "FederatedJob",
            "metadata": {"name": "study"},
            "spec": spec,
        },
        source="a",
    )
    return Offer.of(
        job.spec, job.spec.workers.sites[0], uid="u1", name=job.name, coordinator_key=HUB.public
    )


def asking(key, name="hospital"):
    return prove(key, name, 0, 0, HUB.challenge("why").nonce, HUB.public)


def test_a_site_reads_what_the_hub_offers(hospital, offer):
    token = asking(hospital)
    assert HUB.asks(token, "hospital", public_text(hospital))
    (read,) = read_offers(HUB.public, token, sign_offers(HUB, token, [offer]))
    assert read == offer
    assert (read.indexes, read.epochs, read.rounds, read.parameters) == (
        (1,),
        2,
        3,
        {"rate": "0.1"},
    )


class NewerStudy(StudySpec):
    retention: int = 0


class NewerOffer(Offer):
    study: NewerStudy = NewerStudy()
    disclosure: str | None = None
    priority: int = 0


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"priority": 1}, "priority"),
        ({"study": {"retention": 1}}, "study.retention"),
        ({"disclosure": "synthetic"}, "disclosure"),
        ({"coordinator_key": "ml-dsa:abc"}, "a public key"),
    ],
)
def test_a_new_term_refuses_only_the_job_that_uses_it(hospital, offer, change, named):
    fields = offer.model_dump() | {"hub_version": "9.1.0"}
    sent = [NewerOffer(**fields | change | {"uid": "u2"}), NewerOffer(**fields)]
    token = asking(hospital)
    refused, accepted = read_offers(HUB.public, token, sign_offers(HUB, token, sent))
    assert isinstance(refused, UnreadableOffer)
    assert refused.uid == "u2"
    assert named in refused.problem
    assert "9.1.0" in refused.problem
    assert accepted.spec_sha256 == sent[1].spec_sha256 == offer.spec_sha256


def test_a_changed_or_repeated_answer_is_refused(hospital, offer):
    token = asking(hospital)
    answer = sign_offers(HUB, token, [offer])
    for wrong in (
        {**answer, "jobs": answer["jobs"].replace("0.1", "0.2")},
        {**answer, "signature": "x"},
        {},
    ):
        with pytest.raises(ValueError, match="not signed"):
            read_offers(HUB.public, token, wrong)
    with pytest.raises(ValueError, match="not signed"):
        read_offers(HUB.public, asking(hospital), answer)


def test_the_token_that_asks_for_jobs_takes_no_slot_and_the_other_way_round(hospital, offer):
    site = Site(name="hospital", indexes="0", public_key=public_text(hospital))
    assert HUB.identify(asking(hospital), [site]) is None
    place = prove(hospital, "hospital", 0, 1, HUB.challenge("why").nonce, HUB.public)
    assert HUB.identify(place, [site]) is not None
    assert not HUB.asks(place, site.name, site.public_key)
    assert not HUB.asks(asking(hospital, "bank"), site.name, site.public_key)


def test_the_hash_is_of_what_the_site_was_told(offer):
    claimed = json.loads(offer.model_dump_json(by_alias=True)) | {"epochs": 9}
    assert offer.spec_sha256 != Offer.model_validate(claimed).spec_sha256
    assert offer.spec_sha256 != offer.model_copy(update={"epochs": 9.0}).spec_sha256
    assert (
        offer.model_copy(update={"phase": "Running", "uid": "u2"}).spec_sha256 == offer.spec_sha256
    )


def test_an_approval_covers_the_slots(offer):
    assert offer.model_copy(update={"indexes": (0, 1)}).spec_sha256 != offer.spec_sha256


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("uid", "../u1"),
        ("name", "../study"),
        ("namespace", "a/b"),
        ("path", "/../other"),
        ("indexes", [-1]),
        ("indexes", [MAX_WORKERS]),
        ("sites", ["two\nlines"]),
        ("metrics", ["loss"] * 257),
        ("entrypoint", "--insecure"),
        ("parameters", {"a": "x" * (MAX_PARAMETER_CHARS + 1)}),
        ("parameters", {f"p{number}": "" for number in range(68)}),
        ("dataset", "../stays"),
        ("project", {"sha256": "../archive"}),
        ("project", {"sha256": "0" * 64, "requirements": ["--index-url=x"]}),
        ("replicas", MAX_WORKERS + 1),
        ("rounds", 2**31),
        ("epochs", 0),
        ("epochs", float("inf")),
        ("methods", ["(evaluation)"]),
        ("cohort", {"workers": MAX_WORKERS + 1, "sites": [], "smallest": 3, "minEpochs": 1}),
    ],
)
def test_each_field_of_an_offer_is_bounded(offer, field, value):
    with pytest.raises(ValueError, match=f"1 validation error for Offer\n{field}"):
        Offer.model_validate(offer.model_dump() | {field: value})


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"indexes": [1, 1]}, "a slot is listed twice"),
        (
            {"settings": {"compression": json.dumps("x" * MAX_OFFER_BYTES)}},
            "an offer may have at most",
        ),
    ],
)
def test_so_is_the_offer_as_a_whole(offer, change, why):
    with pytest.raises(ValueError, match=why):
        Offer.model_validate(offer.model_dump() | change)


def test_an_offer_that_is_too_large_spoils_no_other(hospital, offer):
    padding = {"seed.a": "x" * 2 * MAX_OFFER_BYTES}
    large = offer.model_copy(update={"uid": "u2", "settings": padding})
    token = asking(hospital)
    refused, accepted = read_offers(HUB.public, token, sign_offers(HUB, token, [large, offer]))
    assert refused == UnreadableOffer("u2", "study", "an offer may have at most 524288 bytes")
    assert accepted == offer
