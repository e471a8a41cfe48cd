"""A hub's list of offers, as a site downloads it, reads it, and decides what to keep."""

from __future__ import annotations

import json
from functools import partial

from fedcore.protocol.auth.keys import Challenger
from fedcore.protocol.xmlrpc import encode_response
from fedcore_studies.federation import hub_signatures, offers
from fedcore_studies.federation.site.agent import lifecycle
from fedcore_studies.federation.site.agent.observation import SiteObservation
from fedcore_studies.federation.site.agent.reconcile import reconcile
from fedcore_studies.federation.site.policy import HubAddress, SitePolicy
from fedcore_studies.federation.site.records import SiteRecord

from .cases import Case, FunctionCall, Limit, Repeated, call_with_size, read_size
from .servers import client_of_peer

_HUB = Challenger("a key for these cases, and for no other")
_TOKEN = "the site's token"
_LIST_TOO_LARGE = "longer than 8388608 bytes"
_FULL_BYTES = offers.MAX_RESULTS_BYTES - 2**16
_HUB_CHANGES = lifecycle._QUOTAS_PER_HUB * lifecycle.MAX_CHANGES_PER_DAY


def _make_offer(number):
    return offers.Offer(
        uid=str(number),
        name="job",
        coordinator_key=_HUB.public,
        indexes=(0,),
        entrypoint="task:task",
        rounds=1,
        epochs=1,
        algorithm="fedavg",
    )


_OFFER = hub_signatures.encode_offers([_make_offer(0)])[1:-1].encode()
_OPEN_OFFER = _OFFER.removesuffix(b"}")


def _download_offers(folder):
    """Return the problems of the offers that cannot be read."""
    with client_of_peer(folder / "response") as client:
        answer = client.call("fedcore.jobs", (), max_bytes=offers.MAX_RESULTS_BYTES)
    received = hub_signatures.read_offers(_HUB.public, _TOKEN, answer)
    return str({offer.problem for offer in received if isinstance(offer, offers.UnreadableOffer)})


def _signed(make_list):
    def prepare(folder, size):
        listed = make_list(size)
        jobs = b"".join(listed.beginning()).decode()
        signature = _HUB.sign(hub_signatures._statement(_TOKEN, jobs))
        response = encode_response({"signature": signature, "jobs": "FILLER"})
        head, _, tail = response.partition(b"FILLER")
        listed._replace(head=head + listed.head, tail=listed.tail + tail).write(folder / "response")
        return FunctionCall(_download_offers)

    return prepare


def _copies(offer, times):
    return Repeated(b"[" + offer, b"," + offer, times - 1, b"]")


def _long_offer(size):
    return Repeated(b"[" + _OPEN_OFFER + b',"settings":{"seed.a":"', b"x", size, b'"}}]')


def _offer_of_lists(lists):
    return Repeated(b"[" + _OPEN_OFFER + b',"other":[', b"[],", lists, b"0]}]")


def _offers_of_lists(lists):
    """Return offers that each stay within their own limits. Nested lists have the shortest text."""
    offer = _OPEN_OFFER + b',"other":[' + b"[[[[[[[[[0]]]]]]]]]," * 1000 + b"0]}"
    return _copies(offer, -(-lists // 9000))


def _offers_with_errors(errors):
    """Return offers that each have up to 40,000 unknown fields."""
    per_offer = min(errors, 40_000)
    fields = json.dumps(dict.fromkeys(map(str, range(per_offer)), 0), separators=(",", ":"))
    return _copies(_OPEN_OFFER + b"," + fields[1:].encode(), -(-errors // per_offer))


def _long_list(size):
    return Repeated.of_size(size, b"[" + _OFFER, b" ", b"]")


def _decide(count, changes_by_namespace):
    """Return the quotas that new offers exceed at a site which has had these changes today."""
    policy = SitePolicy(hubs=(HubAddress(url="https://hub.example.org", key=_HUB.public),))
    state = SiteRecord(site="a", changes_today={_HUB.public: changes_by_namespace})
    # A site reads no more of a list.
    received = tuple(map(_make_offer, range(min(count, offers.MAX_JOBS))))
    observed = SiteObservation({_HUB.public: _HUB.public}, policy, offers={_HUB.public: received})
    return "; ".join(map(str, reconcile(state, observed, now=0).full_quotas))


def _take_offers(folder):
    return _decide(read_size(folder), {})


def _take_changes(namespace, quota, folder):
    """Offer the changes that go beyond the last one of a quota, which a namespace has spent."""
    spent = min(read_size(folder), quota) - 1
    return _decide(read_size(folder) - spent, {namespace: spent})


LIMITS = {
    "An offer": Limit(
        offers.MAX_OFFER_BYTES,
        (Case("text", _signed(_long_offer), "at most 524288 bytes", _LIST_TOO_LARGE, _FULL_BYTES),),
    ),
    "JSON values in an offer": Limit(
        hub_signatures.MAX_OFFER_VALUES,
        (
            Case(
                "lists",
                _signed(_offer_of_lists),
                "at most 140000 JSON values",
                _LIST_TOO_LARGE,
                offers.MAX_OFFER_BYTES // 3 - 1000,
            ),
        ),
    ),
    "Offers of one hub to which a site has not agreed": Limit(
        offers.MAX_OPEN_OFFERS,
        (Case("jobs", call_with_size(_take_offers), "at most 100 offers to which", factor=10),),
    ),
    "New or changed offers of one namespace in a day": Limit(
        lifecycle.MAX_CHANGES_PER_DAY,
        (
            Case(
                "jobs",
                call_with_size(partial(_take_changes, "", lifecycle.MAX_CHANGES_PER_DAY)),
                "at most 1000 new or changed offers of one namespace",
                sizes={"a little": 1001, "a full list": 1999},
                valid=1000,
            ),
        ),
    ),
    "The same of one hub": Limit(
        _HUB_CHANGES,
        (
            Case(
                "jobs",
                call_with_size(partial(_take_changes, "others", _HUB_CHANGES)),
                "at most 10000 new or changed offers of one hub",
                sizes={"a little": 10_001, "a full list": 10_999},
                valid=10_000,
            ),
        ),
    ),
    "All offers of a hub to one site": Limit(
        offers.MAX_RESULTS_BYTES, (Case("spaces", _signed(_long_list), _LIST_TOO_LARGE),)
    ),
    "The number of these offers": Limit(
        offers.MAX_JOBS,
        (
            Case(
                "copies",
                _signed(partial(_copies, _OFFER)),
                "more than 1000 offers",
                _LIST_TOO_LARGE,
                _FULL_BYTES // (len(_OFFER) + 1),
            ),
        ),
    ),
    "Lists and objects in these offers": Limit(
        hub_signatures.MAX_LIST_COLLECTIONS,
        (
            Case(
                "nested",
                _signed(_offers_of_lists),
                "more than 1200000 lists and objects",
                _LIST_TOO_LARGE,
                3_600_000,
            ),
        ),
    ),
    "Errors in these offers": Limit(
        hub_signatures.MAX_LIST_ERRORS,
        (
            Case(
                "unknown fields",
                _signed(_offers_with_errors),
                "more than 100000 errors",
                _LIST_TOO_LARGE,
                800_000,
            ),
        ),
    ),
}
