import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedcore.aggregation.transforms.weight_cap import sample_limit
from fedcore.engine import messages as msg


@pytest.mark.parametrize(
    ("samples", "share", "most"),
    [
        ([100, 100, 100], 0.5, 100),
        ([900, 50, 50], 0.5, 100),  # 100 of 200
        ([900, 800, 50, 50], 0.4, 200),  # 200 of 500
        ([900, 50, 50], 0.2, 50),  # three workers have a third each at best
        ([7], 0.5, 7),
        ([130, 41, 23, 12, 1], 0.45, 63),  # exactly 63 of 140
    ],
)
def test_examples(samples, share, most):
    assert sample_limit(samples, share) == most


@given(st.lists(st.integers(1, 10**6), min_size=2, max_size=30), st.floats(0.01, 0.99))
def test_nobody_has_more_than_the_share_if_there_are_enough(samples, share):
    most = sample_limit(samples, share)
    counted = [min(most, each) for each in samples]
    assert min(counted) >= 1
    if len(samples) * share > 1:
        assert max(counted) <= share * sum(counted) + 1, "but for the rounding"
    else:
        assert len(set(counted)) == 1
    if max(samples) <= share * sum(samples):
        assert counted == samples


def test_the_mean_of_a_round_follows_it(bottle):
    job = bottle(replicas=3, aggregation={"maxShare": 0.5})
    samples = [900, 50, 50]
    for index, registered in enumerate(samples):
        job.register(index, samples=registered)
    for index in range(3):
        job.ask(index)
    job.submit(0, 0, base="")
    for index, registered in enumerate(samples):
        job.submit(index, 1, samples=registered)
    assert [(one.index, one.samples) for one in job.effects if isinstance(one, msg.Merge)] == [(0, 100), (1, 50), (2, 50)]
    assert [one["samples"] for one in job.events("update")][-3:] == samples, "what the workers said"


def test_a_restart_of_the_coordinator_does_not_change_the_cap(bottle):
    job = bottle(replicas=3, aggregation={"maxShare": 0.5})
    samples = [900, 50, 50]
    for index, registered in enumerate(samples):
        job.register(index, samples=registered)
    job.submit(0, 0, base="")
    job = job.restarted()
    for index, registered in enumerate(samples):
        job.register(index, samples=registered)
    for index, registered in enumerate(samples):
        job.submit(index, 1, samples=registered)
    assert [one.samples for one in job.effects if isinstance(one, msg.Merge)] == [100, 50, 50]


def test_simulated_clients_are_capped_by_their_worker(bottle):
    job = bottle(2, quorum={"percent": 100}, aggregation={"maxShare": 0.5}, simulation={"clients": 4})
    assert job.register(0, samples=0).client_sums.census
    assert "samples of each of its simulated clients" in job.register(0, client_samples="900").message
    job.register(0, client_samples="900,0")
    job.register(1, client_samples="50,50")
    job.submit(0, 0, base="")
    assert job.task(0).max_samples == 100
    job = job.restarted()
    job.register(1, client_samples="50,50")
    assert job.task(1).max_samples == 100
