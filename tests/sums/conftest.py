"""Whole jobs in one process, whose tasks make sums (tests/reference/harness.py)."""

from itertools import count

import pytest

from fedcore.coordinator.api import Api
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario
from tests.sums import task

MASKED = {"security.secureAggregation.mode": "required"}


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs a job, and returns its `Record` with some further attributes."""
    numbers = count()
    rpc = Api.rpc
    requests = []

    def record_call(api, method, params, waiting):
        if method == "fedcore.sum":
            requests.append(params[1])
        return rpc(api, method, params, waiting)

    monkeypatch.setattr(Api, "rpc", record_call)

    def run(prepare, workers=3, faults=None, start_file=None, **spec):
        folder = tmp_path / str(next(numbers))
        folder.mkdir()
        monkeypatch.setattr(task, "prepare", prepare)
        task.results.clear()
        requests.clear()
        defaults = {"workers.replicas": workers, "task.entrypoint": "tests.sums.task:Prepares"}
        spec = {"rounds": 2, "quorum.percent": 100, **defaults, **spec}
        if start_file is not None:
            (folder / "start.safetensors").write_bytes(start_file.read_bytes())
            spec["task.initialWeights"] = "start.safetensors"
        spec = {path: value for path, value in spec.items() if value is not None}
        record = run_job(Scenario(0, spec, faults or Faults(), is_random=True), folder)
        record.results = dict(task.results)
        record.requests = list(requests)
        record.file = folder / "run/model.safetensors"
        record.message = record.summary["message"] if record.summary["phase"] == "Failed" else ""
        return record

    return run
