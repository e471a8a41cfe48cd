"""Every version of a namespace's pods and jobs, as the API server told it, and what must hold over
the whole of it.
"""

import json
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from fedcore.spec import Status
from support.limits import HANG_SECONDS
from support.status_invariants import check_status
from tests.cluster.errors import ClusterError
from tests.cluster.kubernetes import Kubernetes, Manifest

PODS = "/api/v1/namespaces/{}/pods"
JOBS = "/apis/fedcore.dev/v1alpha1/namespaces/{}/federatedjobs"
ALL_JOBS = "/apis/fedcore.dev/v1alpha1/federatedjobs"
_WATCH_SECONDS = 86_400
"""Without a limit of its own, a watch ends after 30 to 60 minutes."""


@dataclass(frozen=True)
class Told:
    """One event of a watch."""

    at: float
    """When it came, by this machine's clock."""
    kind: str
    """ADDED, MODIFIED or DELETED."""
    thing: Manifest

    @property
    def name(self) -> str:
        return str(self.thing["metadata"]["name"])

    @property
    def labels(self) -> dict[str, str]:
        return dict(self.thing["metadata"].get("labels") or {})


@dataclass
class History:
    """What was told, in order."""

    pods: list[Told] = field(default_factory=list)
    jobs: list[Told] = field(default_factory=list)

    def of(self, job: str) -> list[Told]:
        """What was told of a job's pods."""
        return [one for one in list(self.pods) if one.labels.get("fedcore.dev/job") == job]

    def statuses(self, job: str) -> list[Status]:
        """All that its status ever was."""
        return [
            Status.model_validate(one.thing.get("status") or {})
            for one in list(self.jobs)
            if one.name == job
        ]

    def made(self, job: str) -> list[str]:
        """Its pods, one entry for each creation, in order and without the job's name."""
        return [one.name.removeprefix(f"{job}-") for one in self.of(job) if one.kind == "ADDED"]

    def first(self, pod: str, holds: Callable[[Manifest], object]) -> float:
        """When a pod was first told to be as it should."""
        found = next(
            (one.at for one in list(self.pods) if one.name == pod and holds(one.thing)), None
        )
        if found is None:
            raise ClusterError(
                f"pod {pod} never was as expected; known are "
                f"{sorted({one.name for one in self.pods})}"
            )
        return found

    def ready(self, pod: str) -> float:
        """When a pod was first ready."""
        return self.first(pod, is_ready)

    def check(self, job: str) -> None:
        """Check what must hold for the pods of a job, whatever happened to it.

        `StatusChecker` checks its statuses.
        """
        self._check_pods(job)
        assert self.statuses(job), "nothing was told"

    def _check_pods(self, job: str) -> None:
        made = self.made(job)
        assert len(made) == len(set(made)), f"an attempt was made twice: {made}"
        attempts: dict[str, int] = {}
        for name in made:
            place, _, attempt = name.rpartition("-")
            assert int(attempt) > attempts.get(place, 0), (
                f"{name} was made after attempt {attempts[place]}"
            )
            attempts[place] = int(attempt)
        uids = {(one.name, one.thing["metadata"]["uid"]) for one in self.of(job)}
        assert len(uids) == len({name for name, _ in uids}), (
            f"a name was used twice: {sorted(uids)}"
        )


def is_ready(pod: Manifest) -> bool:
    """Say whether a pod's condition Ready is true."""
    return any(
        one["type"] == "Ready" and one["status"] == "True"
        for one in pod["status"].get("conditions", [])
    )


@dataclass
class StatusChecker:
    """Checks the invariants of every status of every job, and of every step from one to
    the next.
    """

    told: list[Told] = field(default_factory=list)
    last: dict[str, Status] = field(default_factory=dict)
    """By the job's uid."""

    def check(self) -> None:
        """Check the statuses since the last call."""
        steps = []
        while self.told:
            job = self.told.pop(0).thing
            uid, status = job["metadata"]["uid"], Status.model_validate(job.get("status") or {})
            steps.append((status, self.last.get(uid)))
            self.last[uid] = status
        for status, before in steps:
            check_status(status, before)


@contextmanager
def checked_statuses(cluster: Kubernetes) -> Iterator[StatusChecker]:
    """Watch the jobs of all namespaces from now on, and check their statuses at the end of the
    block.
    """
    checker = StatusChecker()
    cluster.wait_for_crds("federatedjobs.fedcore.dev")
    with watched(cluster, ALL_JOBS, checker.told):
        yield checker
    checker.check()


@contextmanager
def recorded(cluster: Kubernetes, namespace: str) -> Iterator[History]:
    """Record a namespace's pods and jobs from now on.

    Nothing is left out: the API server tells each version to a watch.
    """
    history = History()
    with (
        watched(cluster, PODS.format(namespace), history.pods),
        watched(cluster, JOBS.format(namespace), history.jobs),
    ):
        yield history


@contextmanager
def watched(cluster: Kubernetes, path: str, into: list[Told]) -> Iterator[None]:
    """Append the changes of the objects at an API path to a list, until the block ends."""
    version = json.loads(cluster.kubectl("get", "--raw", path))["metadata"]["resourceVersion"]
    arguments = [
        cluster.kubectl_program,
        "get",
        "--raw",
        f"{path}?watch=1&resourceVersion={version}&timeoutSeconds={_WATCH_SECONDS}",
    ]
    process = subprocess.Popen(arguments, stdout=subprocess.PIPE, env=cluster.environment())
    failures: list[Any] = []

    def read() -> None:
        assert process.stdout is not None
        for line in process.stdout:
            told = json.loads(line)
            if told["type"] not in {"ADDED", "MODIFIED", "DELETED"}:
                failures.append(told)
                return
            into.append(Told(time.time(), told["type"], told["object"]))

    reader = threading.Thread(target=read, daemon=True)
    reader.start()
    try:
        yield
        assert process.poll() is None, f"the watch of {path} ended by itself"
        assert not failures, failures
    finally:
        process.terminate()
        process.wait(timeout=HANG_SECONDS)
        reader.join(timeout=HANG_SECONDS)
        assert process.stdout is not None
        process.stdout.close()
