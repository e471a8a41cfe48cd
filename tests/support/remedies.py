"""The remedies that ``why`` gives on a cluster, each with the way to apply it.

Advice is split into clauses at "; " and ", or ". Each clause must contain a phrase of this file
(tests/jobs/kubernetes/test_remedies.py), and tests/e2e/test_remedies.py applies the remedies.
Commands are covered by `support.advice` instead.
"""

import re
from dataclasses import dataclass

from fedcore.coordinator.storage import room
from fedcore.reporting.views.explanations import ENDS, JOB_PROBLEMS, PROCESS_PROBLEMS


@dataclass(frozen=True)
class Edit:
    """Changes to the job, as for ``--set``, in the state in which ``why`` gives the advice.

    ``before`` is what the job needs to have had for the advice to apply.
    """

    changes: str
    before: str = ""


@dataclass(frozen=True)
class Correction:
    """Changes to a job that the operator has refused for the fields in ``before``."""

    changes: str
    before: str


@dataclass(frozen=True)
class NewJob:
    """Settings of another job."""

    changes: str


@dataclass(frozen=True)
class Scenario:
    """A test that applies a remedy which takes more than a change of fields."""

    test: str


_POD = "workers.template.spec"
_WORKER = f"{_POD}.containers[0]"
_COORDINATOR = "coordinator.template.spec.containers[0]"
_INIT = f"{_POD}.initContainers[0]"
_HAS_INIT = (
    f"{_INIT}.name=prepare {_INIT}.image=prepare:1 {_INIT}.securityContext="
    '{"allowPrivilegeEscalation":false,"capabilities":{"drop":["ALL"]}}'
)
_NEW_CODE = Scenario("tests/e2e/test_advice.py::test_a_corrected_project_is_shipped")
_LARGER_CLAIM = Scenario("tests/e2e/test_remedies.py::test_a_job_continues_on_expanded_claims")
_OTHER_QUEUE = Scenario(
    "tests/operator/controller/test_kueue.py::test_the_queue_changes_only_while_the_job_has_no_pods"
)
_COORDINATOR_DISK = Edit(f"{_COORDINATOR}.resources.requests.ephemeral-storage=40Gi")
_OTHER_IMAGE = Edit("workers.image=other:1")
_OTHER_COMMAND = Edit(f'{_WORKER}.command=["right"]', before=f'{_WORKER}.command=["wrong"]')
_LOWER_QUORUM = Edit("quorum.percent=50")
_OTHER_PARAMETERS = NewJob("task.parameters.rate=low")
_VALID_TEMPLATE = Correction(f"{_POD}.hostNetwork=false", before=f"{_POD}.hostNetwork=true")

REMEDIES = {
    # Disks.
    "expand its claim": _LARGER_CLAIM,
    "lower spec.coordinator.checkpoint.keep": Edit("coordinator.checkpoint.keep=2"),
    "raise the coordinator's ephemeral-storage": _COORDINATOR_DISK,
    "raise ephemeral-storage in the resources of spec.coordinator.template": _COORDINATOR_DISK,
    "set ephemeral-storage above that limit": Edit(
        f"workers.resources.requests.ephemeral-storage=40Gi {_COORDINATOR_DISK.changes}"
    ),
    "emptyDir.sizeLimit, raise that instead": Edit(
        f"{_POD}.volumes[0].emptyDir.sizeLimit=2Gi",
        before=f"{_POD}.volumes[0].name=tmp {_POD}.volumes[0].emptyDir.sizeLimit=1Gi",
    ),
    "raise the limit of ephemeral-storage": Edit(
        "workers.resources.limits.ephemeral-storage=2Gi "
        f"{_COORDINATOR}.resources.limits.ephemeral-storage=2Gi",
        before="workers.resources.limits.ephemeral-storage=1Gi",
    ),
    "do not set coordinator.checkpoint.ephemeral": NewJob("coordinator.checkpoint.ephemeral=false"),
    "choose another prefix for a new job": NewJob("coordinator.checkpoint.url=s3://bucket/other"),
    "restore the claim from its volume": Scenario(
        "tests/e2e/test_deletions.py::test_a_stopped_job_goes_on_only_with_its_own_claim"
    ),
    "to start over, delete the job and apply it again": NewJob(""),
    "name one of the cluster's StorageClasses": Scenario(
        "tests/e2e/test_remedies.py::test_a_job_without_storage_can_name_a_class"
    ),
    # Resources and placement.
    "give the workers more CPU": Edit("workers.resources.requests.cpu=2"),
    "give it more memory": Edit("workers.resources.limits.memory=2Gi"),
    "raise the limit in spec.coordinator.template": Edit(
        f"{_COORDINATOR}.resources.limits.memory=2Gi"
    ),
    "set resources.requests to what the pod needs": Edit(
        "workers.resources.requests.memory=1Gi workers.resources.requests.ephemeral-storage=1Gi"
    ),
    "lower the pods' requests": Edit(
        f"workers.resources.requests.cpu=10m {_COORDINATOR}.resources.requests.cpu=10m"
    ),
    "lower quorum.percent or the workers' requests": Edit(
        "quorum.percent=50 workers.resources.requests.cpu=10m"
    ),
    "check nodeSelector, tolerations": Edit(
        f"{_POD}.nodeSelector.pool=right {_POD}.tolerations[0].operator=Exists",
        before=f"{_POD}.nodeSelector.pool=wrong",
    ),
    "give the pods a priorityClassName": Edit(
        f"{_POD}.priorityClassName=important coordinator.template.spec.priorityClassName=important"
    ),
    "start a new job with fewer workers": NewJob("workers.replicas=1"),
    "start a new job that uses less": _OTHER_PARAMETERS,
    "name another queue in the job's label": _OTHER_QUEUE,
    "correct the job's queue or priority": _OTHER_QUEUE,
    "if one requires a label, set it on the job": Scenario(
        "tests/e2e/test_remedies.py::test_a_job_that_runs_can_get_a_label"
    ),
    # Pods.
    "correct workers.image or coordinator.image": Edit(
        "workers.image=other:1 coordinator.image=other:1"
    ),
    "name any other in workers.image": _OTHER_IMAGE,
    "set workers.image to an image": _OTHER_IMAGE,
    "build an image if the index has no wheels": _OTHER_IMAGE,
    "correct the code or image": _OTHER_IMAGE,
    "such as a command in the template": _OTHER_COMMAND,
    "correct the command, mounts or devices": _OTHER_COMMAND,
    "or correct its name": Edit(
        f"{_WORKER}.envFrom[0].configMapRef.name=right",
        before=f"{_WORKER}.envFrom[0].configMapRef.name=wrong",
    ),
    "correct that container": Edit(f"{_INIT}.image=prepare:2", before=_HAS_INIT),
    "raise the memory limit of that container": Edit(
        f"{_INIT}.resources.limits.memory=1Gi", before=_HAS_INIT
    ),
    "raise or remove activeDeadlineSeconds": Edit(
        f"{_POD}.activeDeadlineSeconds=900", before=f"{_POD}.activeDeadlineSeconds=600"
    ),
    "add an entry for them to workers.data": Edit(
        "workers.data[1].indexes=1 workers.data[1].claimName=b workers.data[1].mountPath=/data",
        "workers.data[0].indexes=0 workers.data[0].claimName=a workers.data[0].mountPath=/data",
    ),
    "give it only their indexes": Edit(
        "workers.data[1].indexes=1",
        "workers.data[0].indexes=0 workers.data[0].claimName=a workers.data[0].mountPath=/data",
    ),
    # Limits of the job.
    "increase activeDeadlineSeconds": Edit(
        "activeDeadlineSeconds=900", "activeDeadlineSeconds=600"
    ),
    "increase startupDeadlineSeconds": Edit("startupDeadlineSeconds=3600"),
    "raise lossGracePeriodSeconds": Edit("quorum.lossGracePeriodSeconds=3600"),
    "lower quorum.percent": _LOWER_QUORUM,
    "raise workers.maxRestartsPerWorker": Edit("workers.maxRestartsPerWorker=9 quorum.percent=50"),
    "set workers.maxSamples": Edit("workers.maxSamples=1000000"),
    # Code and training.
    "correct the task": _NEW_CODE,
    "correct the requirements": _NEW_CODE,
    "fix what the message names": _NEW_CODE,
    "write less there": _NEW_CODE,
    "write fewer temporary files": _NEW_CODE,
    "correct task.entrypoint or task.parameters and start a new job": NewJob(
        "task.entrypoint=other:make task.parameters.rate=low"
    ),
    "start a new job with a lower learning rate": _OTHER_PARAMETERS,
    "start a new job that meets the sites' conditions": _OTHER_PARAMETERS,
    "start a new job with spec.aggregation.serverOptimizer": NewJob(
        "aggregation.serverOptimizer=fedadam"
    ),
    # Jobs that were refused.
    "correct the job and apply it again": Correction(
        f"{_WORKER}.resources.limits.memory=1Gi", before=f"{_WORKER}.resources.limits.memory=1GB"
    ),
    "change the template": _VALID_TEMPLATE,
    "change the fields that the message names": Correction("profile=default", "profile=absent"),
    "choose another name for the job": NewJob(""),
    "name a job that has succeeded": Scenario(
        "tests/e2e/test_remedies.py::test_a_job_without_a_start_model_can_name_another"
    ),
    "undo or correct the change": Scenario(
        "tests/operator/controller/test_diagnosis.py::"
        "test_a_forbidden_edit_is_told_apart_from_a_forbidden_job"
    ),
}
"""How to apply each remedy that changes a job or its claims, by a phrase of its advice."""

NO_CHANGE_OF_THE_JOB = (
    # Waiting, and remarks.
    "retries automatically",
    "retries every 30 s",
    "wait for other jobs to end",
    "an autoscaler may only need a minute",
    "there is no need to delete it",
    "the job also starts as soon as",
    "new pods already avoid it",
    "it may still be attached to a lost node",
    # Looking for the cause.
    "fix what kept the job from starting",
    "find out what has changed the job's Secrets",
    "check the namespace's LimitRange",
    "check the quotas and policies",
    "check whether the scheduler is running",
    "check that controller's queue",
    "check the claim and its driver",
    "check the node and its",
    "check the store",
    "check whether its node is up",
    "check whether a network policy blocks",
    "their DNS (the chart's value dns)",
    # Other people, and other objects.
    "report the bug",
    "ask whoever installed the operator",
    "ask the owner of the namespace",
    "ask the queue's administrator",
    "amend the study",
    "free space on the volume",
    "free some space",
    "free resources on the nodes",
    "have that node cordoned",
    "bring the node back",
    "add a node in the volume's zone",
    "delete that Node object",
    "delete its Node object",
    "delete that object",
    "create it, and the pod starts automatically",
    "give the nodes access to the registry",
    "allow the coordinator's traffic to the store",
    "with the chart's jobs.gangScheduler",
    "set spec.active there to true",
)
"""Phrases of the advice that asks nothing of the job, so that it has nothing to refuse."""


def clauses_with_states():
    """Yield each clause of all advice, with the state of a job that follows it."""
    for table in (ENDS, JOB_PROBLEMS, PROCESS_PROBLEMS):
        for explanation in table.values():
            state = "running"
            if table is ENDS:
                state = "ended"
            elif explanation.changes_pods:  # `why` then says to stop the job first
                state = "stopped"
            for step in explanation.steps:
                if isinstance(step, str):
                    yield from ((clause, state) for clause in _split(step))
    # The coordinator ends a job with these.
    for advice in (room.DISK_REMEDY, room.EPHEMERAL_STORAGE_REMEDY, room.MEMORY_REMEDY):
        yield from ((clause, "ended") for clause in _split(advice))


def _split(advice):
    return re.split("; |, or ", advice)
