"""With ``task.initialWeights`` a worker supplies only roles and tensor order."""

import pytest

from fedcore.engine import inputs_and_effects as msg
from fedcore.protocol.messages import OrderKind


@pytest.fixture
def job(bottle):
    return bottle(2, quorum={"percent": 100}, task={"entrypoint": "a:b", "initialWeights": "w"})


def adopted(job):
    return [effect.upload for effect in job.effects if isinstance(effect, msg.AdoptInitial)]


@pytest.mark.parametrize(("declined", "upload"), [("", "u1.0"), ("no model", "")])
def test_workers_are_asked_for_the_layout_in_turn(job, declined, upload):
    job.register(0)
    job.register(1)
    assert (job.task(0).layout_only, adopted(job)) == (True, [])
    job.submit(0, 0, base="", declined="none of its clients has training samples")
    assert (job.task(1).layout_only, adopted(job)) == (True, [])
    job.submit(1, 0, base="", declined=declined)
    assert (adopted(job), job.task(1).round) == ([upload], 1)


def test_the_file_is_used_as_it_is_if_no_worker_can_initialize(job):
    job.begin(kinds={OrderKind.TRAIN})
    assert (adopted(job), job.task(1).round) == ([""], 1)
