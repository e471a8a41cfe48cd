"""Sign the offers and results that a hub sends, and verify them at the site."""

from __future__ import annotations

import hashlib
from itertools import islice
from typing import TYPE_CHECKING, Any, TypeAlias

from pydantic import TypeAdapter, ValidationError
from pydantic_core import from_json

from fedcore._util.json_size import has_more_collections, has_more_values, split_objects
from fedcore._util.process.log import log_repeated
from fedcore._util.text import printable
from fedcore.protocol.auth.keys import is_signed, read_public
from fedcore_studies.federation.errors import OfferTooLargeError
from fedcore_studies.federation.offers import (
    MAX_JOBS,
    MAX_OFFER_BYTES,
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
MAX_OFFER_VALUES = 140_000
"""JSON values in one offer. Distinct categories or slots take at least four bytes each, so a valid
offer reaches `MAX_OFFER_BYTES` first."""
MAX_LIST_COLLECTIONS = 1_200_000
"""Lists and objects in all offers. In valid ones, each takes at least 7 bytes on average."""
MAX_LIST_ERRORS = 100_000
"""Invalid or unknown fields in all offers. Each takes time to record."""
_MAX_ENTRY_CHARS = MAX_OFFER_BYTES + 1024
"""An entry also has the offer's ``kind``."""
_HEAD_CHARS = 1024
"""An entry begins with its UID and its name."""
_MAX_LISTED_ERRORS = 10_000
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
        The answer is not signed with the hub's key, is not a list of objects, or exceeds a limit.
    """
    jobs = str(answer.get("jobs", ""))
    signature = str(answer.get("signature", ""))
    if not is_signed(hub_key, signature, _statement(token, jobs)):
        raise ValueError("the list of jobs is not signed with the hub's key")
    try:
        return _OfferReader().read_list(jobs)
    except ValueError as error:
        raise ValueError(f"the list of jobs cannot be read: {error}") from None


class _OfferReader:
    """Reads one list of offers. It parses each offer by itself, after it has measured it."""

    def __init__(self) -> None:
        self._errors = 0

    def read_list(self, jobs: str) -> tuple[ReceivedOffer, ...]:
        if has_more_collections(jobs, MAX_LIST_COLLECTIONS):
            raise ValueError(f"it has more than {MAX_LIST_COLLECTIONS} lists and objects")
        entries = split_objects(jobs)
        offers = tuple(map(self._read_entry, islice(entries, MAX_JOBS)))
        if next(entries, None) is not None:
            log_repeated("offers_ignored", "", problem=f"a hub lists more than {MAX_JOBS} offers")
        return offers

    def _read_entry(self, text: str) -> ReceivedOffer:
        if len(text) > _MAX_ENTRY_CHARS:
            return _describe_excess(text, f"{MAX_OFFER_BYTES} bytes")
        if has_more_values(text, MAX_OFFER_VALUES):
            return _describe_excess(text, f"{MAX_OFFER_VALUES} JSON values")

        entry = from_json(text)
        try:
            return _validate_entry(entry)
        except ValidationError as error:
            self._errors += error.error_count()
            if self._errors > MAX_LIST_ERRORS:
                raise ValueError(f"its offers have more than {MAX_LIST_ERRORS} errors") from None
            return _describe_invalid(entry, error)
        except ValueError:
            return _describe_unreadable(entry, "a public key")


def _validate_entry(entry: dict[str, Any]) -> ReceivedOffer:
    """Return an entry's offer. Raise ValidationError for a field, or ValueError for a key."""
    # With `model_validate_json`, each error would have its own copy of the input.
    fields = {name: value for name, value in entry.items() if name != "kind"}
    offer: Offer | StudyRequest
    match entry.get("kind"):
        case "job":
            offer = Offer.model_validate(fields)
            read_public(offer.coordinator_key)
        case "study":
            offer = StudyRequest.model_validate(fields)
        case _:
            return _describe_unreadable(entry, "this kind of request")
    for key in filter(None, offer.partner_keys.values()):
        read_public(key)
    return offer


def _describe_invalid(entry: Mapping[str, Any], error: ValidationError) -> UnreadableOffer:
    # pydantic can only list all errors, which takes memory.
    if error.error_count() > _MAX_LISTED_ERRORS:
        return _describe_unreadable(entry, "the offer")
    first = error.errors(include_url=False)[0]
    if isinstance(first.get("ctx", {}).get("error"), OfferTooLargeError):
        return _refuse_entry(entry, f"an offer may have at most {MAX_OFFER_BYTES} bytes")
    return _describe_unreadable(entry, ".".join(map(str, first["loc"])) or "the offer")


def _describe_excess(text: str, limit: str) -> UnreadableOffer:
    head = from_json(text[:_HEAD_CHARS], allow_partial=True)
    return _refuse_entry(head, f"an offer may have at most {limit}")


def _describe_unreadable(entry: Mapping[str, Any], part: str) -> UnreadableOffer:
    version = _quote(entry.get("hubVersion", "unknown"))
    problem = (
        f"the site cannot read {_quote(part)}; it needs the hub's version of FedCore, {version}"
    )
    return _refuse_entry(entry, problem)


def _refuse_entry(entry: Mapping[str, Any], problem: str) -> UnreadableOffer:
    return UnreadableOffer(
        _quote(entry.get("uid")), _quote(entry.get("name")), problem[:MAX_REASON_CHARS]
    )


def _quote(value: object) -> str:
    # `str` would write all of it before it is cut.
    if isinstance(value, list | dict):
        return "…"
    return printable(str(value)[:_MAX_QUOTED_CHARS])[:_MAX_QUOTED_CHARS]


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
