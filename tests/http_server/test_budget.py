"""Who pays for a connection. A connection here is its owner's name and a number."""

import pytest

from fedcore.http_server.budget import SMALL_BODY_BYTES, ConnectionBudget
from fedcore.http_server.errors import HttpError
from fedcore.http_server.limits import HttpLimits

PROXY = "10.0.0.1"
OWNER_BYTES = 100_000


def make_budget(clients, addresses):
    budget = ConnectionBudget(HttpLimits(owner_bytes=OWNER_BYTES, anonymous_bytes=2 * OWNER_BYTES))
    for client, count in clients.items():
        for number in range(count):
            budget.charge_to_address((client, number), PROXY)
            budget.charge_to_client((client, number), client)
    for address, count in addresses.items():
        for number in range(count):
            budget.charge_to_address((address, number), address)
    return budget


@pytest.mark.parametrize(
    ("clients", "addresses", "loser"),
    [
        pytest.param({"a": 2, "b": 60}, {PROXY: 1}, "b", id="a greedy client"),
        pytest.param({"a": 2, "b": 30, "c": 30}, {PROXY: 1}, "b", id="two greedy clients"),
        pytest.param(
            {"a": 9}, {f"10.0.0.{n}": 1 for n in range(30)}, "10.0.0.0", id="many addresses"
        ),
        pytest.param(
            {}, {PROXY: 2, "fd::1": 1, "fd::2": 1, "fd::3": 1}, "fd::1", id="one IPv6 network"
        ),
        pytest.param(
            {}, {"::ffff:1.0.0.1": 1, "::ffff:1.0.0.2": 2}, "::ffff:1.0.0.2", id="dual stack"
        ),
        pytest.param({"a": 4, "b": 2}, {}, None, id="only modest clients"),
    ],
)
def test_a_full_server_closes_the_oldest_connection_of_whoever_has_too_many(
    clients, addresses, loser
):
    expected = None if loser is None else (loser, 0)
    assert make_budget(clients, addresses).next_to_evict() == expected


@pytest.mark.parametrize("owner", ["a", PROXY])
def test_an_owner_uses_up_only_its_own_memory(owner):
    budget = make_budget({"a": 2, "b": 1}, {PROXY: 2, "10.0.0.2": 1})
    budget.reserve((owner, 0), OWNER_BYTES // 2)
    budget.reserve((owner, 0), OWNER_BYTES)
    budget.reserve((owner, 1), SMALL_BODY_BYTES)
    with pytest.raises(HttpError, match="from this client"):
        budget.reserve((owner, 1), SMALL_BODY_BYTES + 1)
    budget.reserve(("b", 0), OWNER_BYTES)
    budget.reserve(("10.0.0.2", 0), OWNER_BYTES)
    budget.discard((owner, 0))
    budget.reserve((owner, 1), OWNER_BYTES)


def test_many_addresses_share_one_limit_that_does_not_affect_clients():
    budget = make_budget({"a": 1}, {PROXY: 1, "10.0.0.2": 1, "10.0.0.3": 1})
    budget.reserve(("10.0.0.2", 0), OWNER_BYTES)
    budget.reserve(("10.0.0.3", 0), OWNER_BYTES)
    with pytest.raises(HttpError, match="without a credential"):
        budget.reserve((PROXY, 0), OWNER_BYTES)
    budget.reserve(("a", 0), OWNER_BYTES)
