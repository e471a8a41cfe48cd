"""The engine knows which workers need their disks, and shuts out a process that has an old one."""

from fedcore.coordinator.assembly import workers_needing_disk
from fedcore.engine import inputs_and_effects as msg
from fedcore.protocol.messages import FaultCode

HALF = {"percent": 50, "graceSeconds": 0}


def test_only_a_worker_that_has_contributed_can_need_its_disk_also_after_a_restart(bottle):
    job = bottle(3, quorum=HALF)
    job.begin()
    assert workers_needing_disk(job.engine) == []
    job.submit(0, 1, can_rejoin=True)
    job.submit(1, 1)
    assert workers_needing_disk(job.engine) == [1]
    assert workers_needing_disk(job.restarted().engine) == [1]


def test_the_last_accepted_update_decides(bottle):
    job = bottle(2)
    job.begin()
    job.submit(0, 1, can_rejoin=True)
    job.submit(1, 1, can_rejoin=True)
    job.task(0)
    job.submit(0, 2)
    job.submit(0, 1, can_rejoin=True)  # stale
    assert workers_needing_disk(job.engine) == [0]


def test_a_claimed_budget_ties_a_worker_even_if_its_update_is_late(bottle):
    job = bottle(3, quorum=HALF)
    job.begin()
    job.submit(0, 1, can_rejoin=True)
    job.submit(1, 1, can_rejoin=True)
    job.submit(2, 1, can_rejoin=True, claimed_epsilon=1.0)
    assert workers_needing_disk(job.engine) == [2]


def test_a_checkpoint_without_the_answers_ties_all_who_have_contributed(bottle):
    job = bottle(3, quorum=HALF)
    job.begin()
    job.submit(0, 1, can_rejoin=True)
    job.submit(1, 1, can_rejoin=True)
    del job.versions[1]["can_rejoin"]
    assert workers_needing_disk(job.restarted().engine) == [0, 1]


def test_an_earlier_attempt_loses_its_session_and_gets_no_other(bottle):
    job = bottle(2)
    job.begin()
    job.send(msg.RefuseEarlierAttempts(1, 2))
    assert job.submit(1, 1).code is FaultCode.UNKNOWN_SESSION
    assert job.register(1).code is FaultCode.REPLACED
    assert job.register(1, attempt=2).index == 1
    job.send(msg.RefuseEarlierAttempts(1, 2))
    assert job.task(1, attempt=2).kind == "train"
