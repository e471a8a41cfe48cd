"""The job input, read back by the coordinator."""

import json
from datetime import UTC, datetime

from fedcore.coordinator.job_file import read_job_input
from fedcore.protocol.events import WorkerExited, WorkerGaveUp
from fedcore.spec.status import Ending, LastExit, WorkerIndex
from fedcore_operator.resources.job_input import job_input
from support.operator_objects import UID, make_job


def test_the_coordinator_learns_how_workers_ended(tmp_path):
    last = LastExit(reason="OOMKilled", exit_code=137, time=datetime(2026, 11, 24, tzinfo=UTC))
    ended = [WorkerIndex(index=1, attempt=2, last_exit=last), WorkerIndex(index=2, gave_up=True, last_exit=last), WorkerIndex(index=0)]
    path = tmp_path / "job.json"
    path.write_text(job_input(make_job(), {2}, None, ended))
    exits = read_job_input(path).exits
    assert [(type(one), one.worker, one.attempt, one.exit_code, one.reason) for one in exits] == [
        (WorkerExited, "worker-1", 1, 137, "OOMKilled"),
        (WorkerGaveUp, "worker-2", 1, 137, "OOMKilled"),
    ]


def test_the_coordinator_reads_it(tmp_path):
    data = [{"indexes": "0-3", "claimName": "site-{index}", "mountPath": "/data"}]
    job = make_job({"workers.template": {"spec": {}}, "workers.data": data, "quorum.percent": 50})
    ending = Ending(reason="DeadlineExceeded", message="m", since="2026-11-25T12:00:00Z")
    path = tmp_path / "job.json"
    path.write_text(job_input(job, {3, 0}, ending))
    parsed = read_job_input(path)
    assert (parsed.uid, parsed.generation, parsed.gone, parsed.end) == (UID, 3, frozenset({0, 3}), ("DeadlineExceeded", "m"))
    assert parsed.job.spec.quorum == job.spec.quorum
    assert (parsed.job.spec.workers.template, parsed.job.spec.workers.data) == (None, ())
    assert job_input(job, (0, 3), ending) == path.read_text(), "deterministic"


EARLIER_FIELDS = """aggregation algorithm compareUpdates parameters cleanPodPolicy coordinator checkpoint keep maxRestarts evaluation
everyRounds failurePolicy nonRetryableExitCodes restartBackoffSeconds metrics lingerSeconds perWorker quorum lateRounds
lossGracePeriodSeconds minWorkers percent roundTimeoutSeconds rounds security secureAggregation colluding minimumCohort tls seed
startupDeadlineSeconds suspend task entrypoint transport download upload workers maxRestartsPerWorker replicas sites workload epochs
increment minEpochs policy quantile"""


def test_a_coordinator_from_before_an_upgrade_knows_all_default_fields():
    """A new field needs the default None, or an entry in ``_ADDED_FIELDS``."""

    def fields(value):
        return {*value, *(name for below in value.values() for name in fields(below))} if isinstance(value, dict) else set()

    assert fields(json.loads(job_input(make_job(), (), None))["spec"]) == set(EARLIER_FIELDS.split())
    assert json.loads(job_input(make_job({"workers.evaluators": 1}), (), None))["spec"]["workers"]["evaluators"] == 1
