"""A run in which all that metrics, boards and alerts speak of happens: one worker is slow, one is
killed and comes back, dies again and is given up, and an outsider and a client of a test do what
they should not. The digits are real, and so is everything else.
"""

from __future__ import annotations

import xmlrpc.client
from typing import TYPE_CHECKING

import numpy as np
import pytest
from safetensors.numpy import load, save

from fedcore.protocol.auth.tokens import make_token
from support.coordinator import Coordinator, Worker
from support.json_lines import read_json_lines
from support.limits import HANG_SECONDS
from support.runs import Runs, children

if TYPE_CHECKING:
    from pathlib import Path

    from support.runs import Ended

NAME = "digits"
DOOMED = 3
ROUNDS = 12
"""On an idle machine it takes 17."""
JOB = {
    "apiVersion": "fedcore.dev/v1alpha1",
    "kind": "FederatedJob",
    "metadata": {"name": NAME},
    "spec": {
        "rounds": ROUNDS,
        "task": {
            "entrypoint": "fedcore.tasks.mnist:numpy_task",
            "parameters": {"images": "2000", "partition": "dirichlet(1.0)"},
        },
        "workload": {"policy": "balanced", "epochs": 2, "minEpochs": 1},
        "quorum": {"percent": 60, "roundTimeoutSeconds": 30, "graceSeconds": 1},
        "workers": {"replicas": 5, "maxRestartsPerWorker": 1},
        "failurePolicy": {"restartBackoffSeconds": 1},
    },
}
"""Three of five make a round. Who is slow makes each last until the grace is over, so that there is
time for all the rest."""
_PACE = (
    "--slow",
    "worker-0=200",
    *(part for index in (1, 2, 3, 4) for part in ("--slow", f"worker-{index}=20")),
)
_KILL = ("--kill", f"worker-{DOOMED}@2")


def run_eventfully(folder: Path, metrics_port: int) -> Ended:
    """Run the job to its end, and let everything happen in it."""
    runs = Runs(folder, job=JOB)
    try:
        process = runs.start(None, "--metrics-port", str(metrics_port), *_PACE, *_KILL)
        runs.wait_for(process, "worker_registered", f"worker=worker-{DOOMED}", "attempt=2")
        children(process)[str(DOOMED)].kill()
        runs.wait_for(process, "worker_gave_up", f"worker=worker-{DOOMED}")
        _visit(runs.run_dir, metrics_port)
        return runs.finish(process, HANG_SECONDS)
    finally:
        runs.kill()


def _visit(run_dir: Path, metrics_port: int) -> None:
    """Be turned away, come late, send what is no number, and leave."""
    token = make_token((run_dir / ".local" / "token.key").read_text(), DOOMED, 3)
    coordinator = Coordinator(None, run_dir, _port(run_dir), metrics_port)
    visitor = Worker(coordinator, DOOMED)
    try:
        with pytest.raises(xmlrpc.client.Fault):
            visitor.register(attempt=3, token="a guess")
        visitor.register(attempt=3, token=token)
        late, status, answer = _upload(visitor, 0.0)
        assert status == 201, answer
        while not visitor.rpc.fedcore.heartbeat(visitor.session, late["round"], 0.5, 5.0)[
            "superseded"
        ]:
            pass
        assert (
            visitor.submit(late["round"], late["base"]["id"], answer["upload"])["result"] == "stale"
        )

        _, status, answer = _upload(visitor, np.nan)
        assert (status, answer["result"]) == (422, "rejected"), answer
        visitor.rpc.fedcore.leave(visitor.session, "done")
    finally:
        for proxy in coordinator.proxies:
            proxy("close")()


def _upload(visitor: Worker, change: float) -> tuple[dict, int, dict]:
    """Upload a base with one value changed.

    The round in which a worker joins does not wait for it, so it may take the next.
    """
    while True:
        task = _train_task(visitor)
        weights = load(_get(visitor, task["base"]["href"]))
        weights["output.bias"][3] += change
        status, answer = visitor.put(task["round"], task["base"]["id"], save(weights))
        if status != 409:
            return task, status, answer


def _port(run_dir: Path) -> int:
    events = read_json_lines(run_dir / "events.jsonl")
    return int(
        next(event["url"] for event in events if event["event"] == "listening").rpartition(":")[2]
    )


def _train_task(worker: Worker) -> dict:
    while (task := worker.poll())["kind"] != "train":
        pass
    return task


def _get(worker: Worker, path: str) -> bytes:
    connection = worker.coordinator.http(30)
    connection.request("GET", path, headers={"Authorization": f"Bearer {worker.session}"})
    response = connection.getresponse()
    body = response.read()
    connection.close()
    assert response.status == 200, body
    return body
