"""Measure the time from the kill of a pod until it trains again, here and in another checkout.

    python -m tests.e2e.recovery CHECKOUT

Each checkout gets a cluster with its own chart and images. The jobs have the default backoff.
"""

import json
import sys
import time
from pathlib import Path
from statistics import median

if __name__ == "__main__":
    sys.path[1:1] = [str(Path(__file__).parents[2] / folder) for folder in ("tests", "operator")]

from support.waiting import eventually
from tests.cluster.cluster import start
from tests.cluster.commands import run
from tests.cluster.image_store import image_store
from tests.cluster.images import node_images
from tests.cluster.places import REPOSITORY
from tests.e2e.conftest import own_images
from tests.e2e.jobs import ENDLESS_ROUNDS, apply_slow_job
from tests.e2e.nodes import kill_container
from tests.e2e.runs import CLAIM, moment

JOBS = 5
SPEC = {
    "rounds": ENDLESS_ROUNDS,
    "quorum": {"percent": 100},
    "workload": {"policy": "fixed"},
    "coordinator": {"checkpoint": {"volumeClaimTemplate": CLAIM}},
}
_BUILD = """
from tests.cluster.images import archive
print(*[archive(name) for name in ("operator", "coordinator", "worker-numpy")], sep="\\t")
"""


def recovery_seconds(job, process):
    """Kill a process, and return the time until worker-0 is back and has been given a task."""
    kill_container(job.cluster, job.namespace, f"{job.name}-{process}-1")
    killed_at = time.time()

    # Wait by the status, because a command in a pod would take processor time from the restart.
    def has_recovered(status):
        is_reported = status.progress.observed_time.timestamp() > killed_at + 20
        return is_reported and status.coordinator.ready and status.workers.ready == 3

    pod = job.wait("the restart", has_recovered).coordinator.pod_name

    def next_task():
        command = ["sh", "-c", "head -n -1 $FEDCORE_RUN_DIR/events.jsonl"]
        log = job.cluster.kubectl("exec", f"--namespace={job.namespace}", pod, "--", *command)
        has_returned = False
        for event in map(json.loads, log.splitlines()):
            if event.get("worker") == "worker-0" and moment(event["time"]) > killed_at:
                has_returned |= event["event"] == "worker_registered"
                if has_returned and event["event"] == "task_sent":
                    return moment(event["time"])
        return None

    return eventually(next_task) - killed_at


def measure(checkout, images):
    """Return the seconds of each job, by the process that was killed."""
    seconds = {"worker-0": [], "coordinator": []}
    cluster = start(3, images)
    try:
        options = ["--namespace=fedcore", "--create-namespace", "--wait", *own_images()]
        cluster.helm("install", "fedcore", checkout / "charts/fedcore", *options)
        for number in range(JOBS):
            job = apply_slow_job(cluster, "default", f"job-{number}", SPEC)
            job.wait_round(3)
            for process, times in seconds.items():
                times.append(round(recovery_seconds(job, process), 1))
            job.kubectl("delete", "fj", job.name, "--cascade=foreground")
    finally:
        cluster.stop()
    print(f"{checkout.name}: {seconds}", flush=True)
    return seconds


def main(other):
    """Print the medians of both checkouts, and their ratio."""
    output = run([sys.executable, "-c", _BUILD], directory=other, seconds=3600)
    other_images = image_store([Path(name) for name in output.splitlines()[-1].split("\t")])
    here = measure(REPOSITORY, node_images())
    there = measure(other, other_images)
    for process in here:
        ours, theirs = median(here[process]), median(there[process])
        print(f"{process}: {ours} s against {theirs} s, {ours / theirs:.2f} times as long")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]).resolve())
