"""Run a job with and without sharding. The scripts are processes, and the clock is virtual."""

import os
import sys
from unittest.mock import patch

import numpy as np
import pytest

from fedcore.integrations.scripts.worker_side import progress
from fedcore.integrations.scripts.worker_side.task import ScriptTask
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario
from tests.reference.local_round.interrupted import assert_same_bytes
from tests.reference.scripts.compare import counted_updates
from tests.reference.scripts.threads import timed_training
from tests.reference.sharded.ways import script_text
from tests.support.caveats import workers_by_kind

SPEC = {
    "rounds": 3,
    "workers.replicas": 3,
    "quorum.percent": 100,
    "task.script.path": "train.py",
    "task.script.args": ["{index}", "{epochs}"],
}
CASES = {
    "masked and clipped": {
        "security.secureAggregation.mode": "required",
        "aggregation.clipNorm": 2,
    },
    "adapters, balanced and FedProx": {
        "workers.replicas": 2,
        "workload.policy": "balanced",
        "workload.proximalMu": 0.5,
    },
}


def run(folder, text, spec, processes):
    """Return the record of a job whose first worker has so many processes, and is slow."""
    folder.mkdir()
    (folder / "train.py").write_text(text)
    start = ScriptTask.__init__

    def start_with_override(task, *arguments):
        # The workers share this process, and with it the environment.
        is_sharded = arguments[-1].index == 0 and processes > 1
        with patch.dict(os.environ, FEDCORE_SCRIPT_PROCESSES=str(processes) if is_sharded else ""):
            start(task, *arguments)

    faults = Faults(slow={(0, number): 4.0 for number in range(1, spec["rounds"] + 1)})
    with (
        patch.object(sys, "path", [str(folder), *sys.path]),
        patch.object(ScriptTask, "__init__", start_with_override),
        patch.object(progress, "_MAX_GROWTH", 1.0),  # a script reports each step
        timed_training(),
    ):
        record = run_job(Scenario(0, spec, faults), folder)
    assert record.summary["phase"] == "Succeeded", record.summary["message"]
    assert workers_by_kind(record.summary) == {}
    return record


def check_against_unsharded(folder, way, case):
    """Raise `AssertionError` unless sharding one site changes the job only by rounding."""
    text = script_text(way, adapters="adapters" in case)
    spec = SPEC | CASES[case]
    sharded = run(folder / "sharded", text, spec, processes=2)
    whole = run(folder / "whole", text, spec, processes=1)

    def work(record):
        updates = counted_updates(record.events)
        return {key: (event["epochs"], event["samples"]) for key, event in updates.items()}

    assert work(sharded) == work(whole)
    if "balanced" in case:
        assert min(epochs for epochs, _ in work(sharded).values()) < 1
    assert list(sharded.model) == list(whole.model)
    for name, expected in whole.model.items():
        np.testing.assert_allclose(sharded.model[name], expected, atol=2e-5, err_msg=name)
    assert sharded.summary["metrics"] == pytest.approx(whole.summary["metrics"], abs=1e-5)
    return sharded


def check_interruptions(folder, way):
    """Raise `AssertionError` unless kills within a round leave a sharded model's bytes alone."""
    spec = SPEC | {"rounds": 1, "workers.replicas": 1, "workload.epochs": 2}
    spec["task.script.processes"] = 2
    assert_same_bytes(folder, script_text(way), spec, seed=1, in_processes=True)
