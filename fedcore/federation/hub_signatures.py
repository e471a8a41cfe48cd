"""Sign the offers and results that a hub sends, and verify them at the site."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter, ValidationError

from fedcore.federation.offers import Offer
from fedcore.protocol.auth.keys import is_signed, read_public

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from fedcore.protocol.auth.keys import Challenger

_OFFERS = TypeAdapter(tuple[Offer, ...])


def encode_offers(offers: Iterable[Offer]) -> str:
    """Return offers as JSON."""
    return _OFFERS.dump_json(tuple(offers), by_alias=True).decode()


def digest_offers(jobs: str) -> str:
    """Return the digest of encoded offers, by which a site says what it has seen."""
    return hashlib.sha256(jobs.encode()).hexdigest()


def sign_offers(hub: Challenger, token: str, offers: Iterable[Offer]) -> dict[str, str]:
    """Return the result of ``fedcore.jobs``: the offers, signed together with the site's token."""
    jobs = encode_offers(offers)
    return {"jobs": jobs, "signature": hub.sign(_statement(token, jobs))}


def read_offers(hub_key: str, token: str, answer: Mapping[str, Any]) -> tuple[Offer, ...]:
    """Return the offers in the result of ``fedcore.jobs``.

    Raises
    ------
    ValueError
        The answer is not signed with the hub's key, or cannot be read.
    """
    jobs = str(answer.get("jobs", ""))
    signature = str(answer.get("signature", ""))
    if not is_signed(hub_key, signature, _statement(token, jobs)):
        raise ValueError("the list of jobs is not signed with the hub's key")
    try:
        offers = _OFFERS.validate_json(jobs)
    except ValidationError as error:
        problem = error.errors()[0]
        raise ValueError(
            f"invalid list of jobs: {'.'.join(map(str, problem['loc']))}: {problem['msg']}"
        ) from None
    # Reading a key raises ValueError if it is malformed.
    for offer in offers:
        read_public(offer.coordinator_key)
        if offer.cohort is not None:
            for site in offer.cohort.sites:
                if site.public_key:
                    read_public(site.public_key)
    return offers


def sign_results(coordinator: Challenger, token: str, archive: bytes) -> dict[str, Any]:
    """Return the result of ``fedcore.results``.

    ``archive`` comes from `fedcore.shipping.archive.pack_files`.
    """
    return {"archive": archive, "signature": coordinator.sign(_results_statement(token, archive))}


def read_results(coordinator_key: str, token: str, answer: object) -> bytes:
    """Return the archive in the result of ``fedcore.results``.

    Raise ValueError unless it is signed with this key.
    """
    match answer:
        case {"archive": bytes(archive), "signature": str(text)} if is_signed(
            coordinator_key, text, _results_statement(token, archive)
        ):
            return archive
        case _:
            raise ValueError("the results are not signed with the coordinator's key")


def _results_statement(token: str, archive: bytes) -> bytes:
    return f"fedcore results\n{token}\n{hashlib.sha256(archive).hexdigest()}".encode()


def _statement(token: str, jobs: str) -> bytes:
    return f"fedcore jobs\n{token}\n{jobs}".encode()
