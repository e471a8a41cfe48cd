"""The API server and the operator accept each remedy that `why` gives (support/remedies.py).

The operator is real, and the test plays the kubelet.
"""

import itertools
import json
from copy import deepcopy

import pytest

from fedcore.jobs.kubernetes.backend import KubernetesBackend
from fedcore.jobs.kubernetes.kubectl import Target
from fedcore.spec.loading import Draft, apply
from support.messenger import Transcript
from support.remedies import REMEDIES, Correction, Edit, NewJob, clauses_with_states
from tests.e2e.jobs import Job
from tests.e2e.process import site
from tests.e2e.test_advice import end, terminate, wait_for_pod

pytestmark = pytest.mark.long

SPEC = {
    "rounds": 5,
    "task": {"entrypoint": "task:make"},
    "coordinator": {"template": {"spec": {"containers": [{"name": "coordinator"}]}}},
    "workers": {"replicas": 2, "template": {"spec": {"containers": [{"name": "worker"}]}}},
}
STORAGE_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {"name": "expandable"},
    "provisioner": "example.com/disks",
    "allowVolumeExpansion": True,
}
PRIORITY_CLASS = {
    "apiVersion": "scheduling.k8s.io/v1",
    "kind": "PriorityClass",
    "metadata": {"name": "important"},
    "value": 1000,
}
HAS_STORAGE = "coordinator.checkpoint.volumeClaimTemplate.spec.storageClassName=expandable"


def assignments(changes):
    return [tuple(f"spec.{change}".split("=", 1)) for change in changes.split()]


class Team:
    """A namespace that an operator serves, and its user."""

    def __init__(self, cluster, namespace, backend):
        self.cluster, self.namespace, self.backend = cluster, namespace, backend
        self._numbers = itertools.count()

    def apply(self, changes, name=None):
        """Apply a job as kubectl does, and return it once the operator has judged it."""
        name = name or f"job-{next(self._numbers)}"
        head = {"apiVersion": "fedcore.dev/v1alpha1", "kind": "FederatedJob"}
        draft = Draft(name, head | {"metadata": {"name": name}, "spec": deepcopy(SPEC)})
        apply(draft, assignments(changes))
        assert draft.problems == []
        self.cluster.apply(draft.data, namespace=self.namespace)
        job = Job(self.cluster, self.namespace, name)
        generation = job.get("fj", name)["metadata"]["generation"]
        job.wait(
            "verdict", lambda status: status.conditions and status.observed_generation == generation
        )
        return job

    def start(self, changes=""):
        job = self.apply(f"{HAS_STORAGE} {changes}")
        assert_accepted(job)
        return job

    def resume(self, job, changes=""):
        """Do what ``resume --set`` does. It raises an error if the change is refused."""
        self.backend.find(job.name).resume(assignments=assignments(changes))
        assert_accepted(job)


def assert_accepted(job):
    state, _, message = job.condition("Accepted")
    assert state == "True", message


@pytest.fixture(scope="module")
def team(apiserver, tmp_path_factory):
    with (
        apiserver.namespace() as operator_namespace,
        apiserver.namespace() as namespace,
        site(apiserver, tmp_path_factory.mktemp("remedies"), operator_namespace) as place,
        place.operator("remedies", namespaces=namespace) as operator,
        pytest.MonkeyPatch.context() as patch,
        KubernetesBackend(Target(namespace), Transcript()) as backend,
    ):
        for name, value in apiserver.environment().items():
            patch.setenv(name, value)
        for manifest in (STORAGE_CLASS, PRIORITY_CLASS):
            apiserver.apply(manifest)
        operator.wait_ready()
        yield Team(apiserver, namespace, backend)
        apiserver.kubectl("delete", "fj", "--all", f"--namespace={namespace}")
        apiserver.kubectl("delete", "storageclass/expandable", "priorityclass/important")


def cases(kind):
    """Return each remedy of a kind once for each state in which it is advised."""
    found = {}
    for clause, state in clauses_with_states():
        for phrase, remedy in REMEDIES.items():
            if phrase in clause and isinstance(remedy, kind):
                case = (remedy, state) if kind is Edit else (remedy,)
                found.setdefault(case, f"{phrase} ({state})" if kind is Edit else phrase)
    return [pytest.param(*case, id=name) for case, name in found.items()]


@pytest.mark.parametrize(("remedy", "state"), cases(Edit))
def test_a_change_is_accepted_when_it_is_advised(team, remedy, state):
    job = team.start(remedy.before)
    if state == "ended":
        end(job, 1, "TaskFailed", rounds=2)
    elif state == "stopped":
        team.backend.find(job.name).stop()
    team.resume(job, remedy.changes)


@pytest.mark.parametrize("remedy", cases(Correction))
def test_a_refused_job_can_be_corrected(team, remedy):
    job = team.apply(f"{HAS_STORAGE} {remedy.before}")
    assert job.condition("Accepted")[0] == "False"
    assert_accepted(team.apply(f"{HAS_STORAGE} {remedy.changes}", job.name))


@pytest.mark.parametrize("remedy", cases(NewJob))
def test_a_new_job_is_accepted(team, remedy):
    team.start(remedy.changes)


def test_a_job_continues_on_expanded_claims(team):
    state = "workers.stateClaimTemplate.spec"
    job = team.start(f"{state}.storageClassName=expandable {state}.resources.requests.storage=1Gi")
    wait_for_pod(job, "worker-1-1")
    end(job, 1, "CheckpointFailed", rounds=2)

    claims = [job.status().checkpoint_claim, f"{job.name}-worker-0-state"]
    for claim in claims:
        patch = ("patch", "pvc", claim, "--type=merge")
        job.kubectl(*patch, "--subresource=status", '--patch={"status": {"phase": "Bound"}}')
        job.kubectl(*patch, '--patch={"spec": {"resources": {"requests": {"storage": "50Gi"}}}}')
    team.resume(job)
    wait_for_pod(job, "coordinator-2")
    wait_for_pod(job, "worker-0-2")
    for claim in claims:
        assert job.get("pvc", claim)["spec"]["resources"]["requests"] == {"storage": "50Gi"}


def test_a_job_without_storage_can_name_a_class(team):
    job = team.apply("")
    assert job.status().reason == "NoStorageClass"
    assert_accepted(team.apply(HAS_STORAGE, job.name))


def test_a_job_that_runs_can_get_a_label(team):
    job = team.start()
    job.kubectl("label", "fj", job.name, "team=vision")
    team.resume(job, "workers.replicas=3")
    assert wait_for_pod(job, "worker-2-1")["metadata"]["labels"]["team"] == "vision"


def test_a_job_without_a_start_model_can_name_another(team):
    earlier = team.start()
    result = {"schema": 1, "final": True, "reason": "Completed", "message": "m", "rounds": 5}
    terminate(
        earlier, "coordinator-1", exitCode=0, message=json.dumps(result | {"sha256": "0" * 64})
    )
    earlier.wait_end()
    job = team.apply(f"{HAS_STORAGE} task.initialWeights=job:absent")
    assert job.status().reason == "NoStartModel"
    assert_accepted(team.apply(f"{HAS_STORAGE} task.initialWeights=job:{earlier.name}", job.name))
