"""Orders tell a worker which of its updates are in the global model, so that it can commit or
discard its state.
"""

from fedcore.protocol.reasons import Rejection


def counted(job, indexes):
    return [job.task(index).counted for index in indexes]


def test_only_updates_in_the_aggregate_count_also_after_a_restart(bottle):
    job = bottle(3, rounds=2, quorum={"percent": 50, "graceSeconds": 0})
    job.begin()
    assert counted(job, range(3)) == [0, 0, 0]
    job.submit(2, 1, rejection=Rejection.NON_FINITE)
    job.submit(0, 1)
    job.submit(1, 1)
    assert counted(job, range(3)) == [1, 1, 0]
    job.submit(2, 2)  # lost in the restart
    job = job.restarted()
    for index in range(3):
        job.register(index)
    assert counted(job, range(3)) == [1, 1, 0]
    job.submit(0, 2)
    job.submit(2, 2)
    assert job.task(0).kind == "evaluate"
    assert counted(job, range(3)) == [2, 1, 2]


def test_a_simulation_with_other_processes_forgets_what_counted(bottle):
    parts = {"quorum": {"percent": 50, "graceSeconds": 0}, "simulation": {"clients": 10}}
    job = bottle(2, **parts)
    job.begin()
    job.submit(0, 1, clients=5)
    for replicas, expected in ((2, 0), (3, 1)):
        resumed = job.restarted(bottle(replicas, **parts).spec)
        resumed.register(1)
        assert counted(resumed, [1]) == [expected]
