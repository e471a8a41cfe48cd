"""Sign the offers and results that a hub sends, and verify them at the site."""

from __future__ import annotations

import hashlib
import json
from typing import TYPE_CHECKING, Any, TypeAlias

from pydantic import TypeAdapter, ValidationError

from fedcore._util.text import printable
from fedcore.protocol.auth.keys import is_signed, read_public
from fedcore_studies.federation.offers import (
    MAX_JOBS,
    MAX_REASON_CHARS,
    Offer,
    StudyRequest,
    UnreadableOffer,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from fedcore.protocol.auth.keys import Challenger

ReceivedOffer: TypeAlias = Offer | StudyRequest | UnreadableOffer
_ENTRIES = TypeAdapter(list[dict[str, Any]])
_MAX_QUOTED_CHARS = 64


def encode_offers(offers: Iterable[Offer | StudyRequest]) -> str:
    """Return offers as a JSON list. Each has a ``kind``, and no field that has its default."""
    entries = []
    for offer in offers:
        kind = "job" if isinstance(offer, Offer) else "study"
        fields = offer.model_dump(mode="json", by_alias=True, exclude_defaults=True)
        entries.append({"kind": kind, **fields})
    text = _ENTRIES.dump_json(entries).decode()
    # XML cannot carry these two characters, and replacing them would break the signature.
    return text.replace("\ufffe", r"\ufffe").replace("\uffff", r"\uffff")


def digest_offers(jobs: str) -> str:
    """Return the digest of encoded offers, by which a site says what it has seen."""
    return hashlib.sha256(jobs.encode()).hexdigest()


def sign_offers(
    hub: Challenger, token: str, offers: Iterable[Offer | StudyRequest]
) -> dict[str, str]:
    """Return the result of ``fedcore.jobs``: the offers, signed together with the site's token."""
    jobs = encode_offers(offers)
    return {"jobs": jobs, "signature": hub.sign(_statement(token, jobs))}


def read_offers(hub_key: str, token: str, answer: Mapping[str, Any]) -> tuple[ReceivedOffer, ...]:
    """Return the offers in the result of ``fedcore.jobs``. An unreadable one spoils no other.

    Raises
    ------
    ValueError
        The answer is not signed with the hub's key, or is not a list of objects.
    """
    jobs = str(answer.get("jobs", ""))
    signature = str(answer.get("signature", ""))
    if not is_signed(hub_key, signature, _statement(token, jobs)):
        raise ValueError("the list of jobs is not signed with the hub's key")
    try:
        entries = _ENTRIES.validate_json(jobs)
    except ValidationError:
        raise ValueError("the list of jobs cannot be read") from None
    return tuple(map(_read_offer, entries[:MAX_JOBS]))


def _read_offer(entry: dict[str, Any]) -> ReceivedOffer:
    fields = json.dumps({name: value for name, value in entry.items() if name != "kind"})
    offer: Offer | StudyRequest
    try:
        match entry.get("kind"):
            case "job":
                offer = Offer.model_validate_json(fields)
                read_public(offer.coordinator_key)
            case "study":
                offer = StudyRequest.model_validate_json(fields)
            case _:
                return _describe_unreadable(entry, "this kind of request")
        for key in filter(None, offer.partner_keys.values()):
            read_public(key)
    except ValidationError as error:
        field = ".".join(map(str, error.errors()[0]["loc"]))
        return _describe_unreadable(entry, field or "the offer")
    except ValueError:
        return _describe_unreadable(entry, "a public key")
    return offer


def _describe_unreadable(entry: Mapping[str, Any], part: str) -> UnreadableOffer:
    def quote(value: object) -> str:
        return printable(str(value)[:_MAX_QUOTED_CHARS])[:_MAX_QUOTED_CHARS]

    version = quote(entry.get("hubVersion", "unknown"))
    problem = (
        f"the site cannot read {quote(part)}; it needs the hub's version of FedCore, {version}"
    )
    return UnreadableOffer(
        quote(entry.get("uid")), quote(entry.get("name")), problem[:MAX_REASON_CHARS]
    )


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
