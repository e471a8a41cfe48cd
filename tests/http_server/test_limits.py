"""The arithmetic of the limits. tests/coordinator/server tests their effect on real connections."""

import pytest

from fedcore.http_server.limits import HttpLimits, MinimumRate, TimeBudget

RATE = MinimumRate(bytes_per_second=2**16, grace_seconds=10)


def test_a_transfer_at_half_the_minimum_rate_runs_out_of_time():
    budget = TimeBudget(RATE)
    for _ in range(20):
        assert budget.seconds > 0
        budget.spend(1)
        budget.earn(2**15)
    assert budget.seconds == 0


def test_a_fast_start_does_not_pay_for_a_long_stall():
    budget = TimeBudget(RATE)
    budget.earn(10 * 2**30)
    assert budget.seconds == 26


@pytest.mark.parametrize(
    ("descriptors", "connections", "unauthenticated"),
    [(128, 64, 32), (1024, 768, 384), (2**20, 65_280, 2048)],
)
def test_connections_leave_descriptors_for_files(
    monkeypatch, descriptors, connections, unauthenticated
):
    monkeypatch.setattr("resource.getrlimit", lambda _: (descriptors, descriptors))
    assert (HttpLimits().connections, HttpLimits().unauthenticated_connections) == (
        connections,
        unauthenticated,
    )
