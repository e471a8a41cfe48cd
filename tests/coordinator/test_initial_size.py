"""The size limit of initial weights that a worker uploads."""

from __future__ import annotations

import shutil

import pytest
from safetensors.numpy import save

from support.coordinator import JOB, Worker, model, start_coordinator, stop_coordinator
from support.waiting import eventually

pytestmark = pytest.mark.long

BODY = save(model())


@pytest.fixture
def workers(request, tmp_path):
    limit = f", maxInitialBytes: {request.param}" if request.param else ""
    coordinator = start_coordinator(tmp_path, JOB.replace("replicas: 2", f"replicas: 2{limit}"))
    yield [Worker(coordinator, index).register() for index in range(2)]
    stop_coordinator(coordinator)


@pytest.mark.parametrize("workers", [None], indirect=True)
def test_by_default_weights_that_would_fill_the_disk_fail_the_job_before_they_are_read(
    workers, tmp_path
):
    length = shutil.disk_usage(tmp_path).total // 2
    for worker in workers:
        assert worker.task()["kind"] == "init"
        assert worker.put(0, "", b"", length=length)[0] == 413
    eventually(lambda: workers[0].coordinator.events("run_finished"))
    message = workers[0].coordinator.events("run_finished")[0]["message"]
    assert f"{length} bytes; the coordinator needs disk space for at least" in message
    assert "free some space" in message


@pytest.mark.parametrize("workers", [len(BODY)], indirect=True)
def test_the_job_sets_the_limit_to_the_byte(workers):
    assert workers[0].task()["kind"] == "init"
    assert workers[0].put(0, "", b"", length=len(BODY) + 1)[0] == 413
    assert workers[1].task()["kind"] == "init"
    assert workers[1].deliver(0, "", BODY) == "accepted"
