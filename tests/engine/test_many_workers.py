"""The engine's work for one update does not grow with the workers that a round still needs."""

from cProfile import Profile

import pytest

from fedcore.protocol.messages import OrderKind


def count_calls_of_an_update(job, kinds):
    """Return the function calls for an update that arrives in the middle of a round."""
    job.begin(kinds=kinds)
    middle = job.spec.workers.replicas // 2
    for index in range(middle):
        job.submit(index, 1)
    with Profile() as profile:
        job.submit(middle, 1)
    assert len(job.merged) == middle + 1
    # Finalizers of other tests' objects may run at any time.
    in_engine = [entry for entry in profile.getstats() if "fedcore/engine/" in str(entry.code)]
    return sum(entry.callcount for entry in in_engine)


@pytest.mark.parametrize("evaluates", [False, True])
def test_an_update_takes_as_many_calls_among_a_hundred_workers_as_among_ten(bottle, evaluates):
    kinds = {OrderKind.INIT, OrderKind.TRAIN}
    if evaluates:
        kinds.add(OrderKind.EVALUATE)
    among_ten = count_calls_of_an_update(bottle(10), kinds)
    among_a_hundred = count_calls_of_an_update(bottle(100), kinds)
    assert among_a_hundred == among_ten > 0
