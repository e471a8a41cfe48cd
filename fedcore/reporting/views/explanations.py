"""What the reasons of the operator and of Kubernetes and exit codes mean, and what to do.

In ``do``, ``{job}`` stands for the job's name, ``{n}`` for ``-n NAMESPACE``, ``{logs}`` for the
command that prints logs, and ``{again}`` for how to start the job again. A test checks that no
reason is missing.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Protocol

from fedcore._util.text import count
from fedcore.reporting.views.durations import span

if TYPE_CHECKING:
    from collections.abc import Sequence


@dataclass(frozen=True, slots=True)
class Remark:
    """A fact about a job, and what the user can do about it."""

    sentence: str
    advice: tuple[str, ...] = ()
    """Instructions. Each command in them can be run as it stands."""


class CommandMaker(Protocol):
    """Words a command for one job, as `fedcore.jobs.interface.JobHandle.command` does."""

    def __call__(self, verb: str, /, *arguments: str) -> str:
        """Return the shell command that applies a verb to the job."""


class AdvisedCommand(Enum):
    """The commands that ``why`` advises: each with its purpose, its verb and its first options.

    A test requires a scenario for each, which runs it as it is printed and checks its effect.
    """

    WORKER_LOGS = "read the workers' logs", "logs --role worker"
    COORDINATOR_LOGS = "read the coordinator's log", "logs --role coordinator"
    REPORT = "copy it to this machine", "report"
    STOP = "stop the job", "stop"
    RESUME = "continue the job", "resume"
    RESUME_WITH_ROUNDS = "to train further, increase its rounds", "resume --rounds"
    RESUME_WITH_PROJECT = "ship your changes and continue the job", "resume --project"
    RESUME_WITH_MEMORY = "continue the job with more memory", "resume --set"

    def __init__(self, purpose: str, words: str) -> None:
        self.purpose = purpose
        self.words = words.split()

    def advice(self, command: CommandMaker, *arguments: str) -> str:
        """Return the instruction to run this command, with further arguments."""
        return f"{self.purpose}: `{command(*self.words, *arguments)}`"


@dataclass(frozen=True, slots=True)
class Explanation:
    """The meaning of a reason, as a sentence fragment, and the suggested action."""

    say: str
    do: str = ""


_WORKER_LOGS = "read the workers' logs: `{logs} --role worker`"
ASK_SITES = (
    "ask a site that stays missing what `fedcore site jobs` shows; it reconnects automatically "
    "once the cause is fixed"
)
_COORDINATOR_LOGS = "read the coordinator's log: `{logs} --role coordinator`"
_AGAIN = "then {again}"
_IMAGE = (
    "correct workers.image or coordinator.image, or give the nodes access to the registry "
    "(imagePullSecrets of the chart); then delete the job and apply it again"
)
_RETRIED = "correct the job and apply it again; there is no need to delete it"
_BUCKET = (
    "allow the coordinator's traffic to the store, with coordinator.egress in the job's profile "
    "or with a NetworkPolicy of your own; if that is done, check the store, its endpoint and the "
    "credentials"
)
_COMMAND = "correct the command in the template"

ENDS = {
    "Completed": Explanation("all rounds are complete"),
    "StrategyFailed": Explanation(
        (
            "the job's strategy raised an error, returned something that cannot be used, took too "
            "long, or needs a worker that has declined"
        ),
        "fix what the message names; " + _AGAIN,
    ),
    "TargetReached": Explanation(
        "the main metric has reached evaluation.target, so training stopped early"
    ),
    "NoImprovement": Explanation(
        "the main metric has not improved for evaluation.patience evaluations, so training "
        "stopped early"
    ),
    "PrivacyBudgetSpent": Explanation(
        "the privacy budget does not cover another round; the latest global model is final"
    ),
    "CheckpointFailed": Explanation(
        (
            "the coordinator could not write a checkpoint to its volume; the previous checkpoint "
            "is intact"
        ),
        "free space on the volume, or expand its claim; " + _AGAIN,
    ),
    "DeadlineExceeded": Explanation(
        "the job ran longer than activeDeadlineSeconds",
        "increase activeDeadlineSeconds, reduce rounds, or give the workers more CPU; " + _AGAIN,
    ),
    "StartupDeadlineExceeded": Explanation(
        "too few workers were ready within startupDeadlineSeconds",
        "fix what kept the workers from starting, or increase startupDeadlineSeconds if nodes "
        "start slowly; " + _AGAIN,
    ),
    "NonRetryableExit": Explanation(
        (
            "a process that the job needs failed with an error that a restart cannot fix, for "
            "example a task that cannot be imported or an invalid parameter"
        ),
        "correct task.entrypoint or task.parameters and start a new job, or correct the code or "
        "image, " + _AGAIN + "; " + _WORKER_LOGS,
    ),
    "TaskFailed": Explanation(
        (
            "the task failed in the same way on so many workers that no round could reach the "
            "quorum, or lacks the metric for early stopping"
        ),
        "correct the task as the message says; "
        + _WORKER_LOGS
        + " to see the whole error; "
        + _AGAIN,
    ),
    "UpdatesRejected": Explanation(
        (
            "the updates of so many workers were rejected for the same reason that no round could "
            "reach the quorum, or one update claimed implausibly many samples"
        ),
        "for too many samples, correct the count or set workers.maxSamples; non_finite means that "
        "training diverged: lower the learning rate, or clip gradients; " + _AGAIN,
    ),
    "CoordinatorFailed": Explanation(
        "the coordinator failed more often than coordinator.maxRestarts allows",
        _COORDINATOR_LOGS
        + "; if it ran out of memory, raise its memory limit in coordinator.template; "
        + _AGAIN,
    ),
    "InternalError": Explanation(
        "the coordinator stopped because of a bug in FedCore; the last checkpoint is intact",
        "report the bug with the output of `{logs} --role coordinator`",
    ),
    "QuorumLost": Explanation(
        "there were too few workers for longer than quorum.lossGracePeriodSeconds",
        _WORKER_LOGS
        + " to see why some were missing; raise lossGracePeriodSeconds if such gaps are "
        "normal, or lower quorum.percent; " + _AGAIN,
    ),
    "QuorumUnreachable": Explanation(
        "too many workers exhausted their restarts, so no round could reach the quorum again",
        _WORKER_LOGS
        + (
            "; if such failures are normal, raise workers.maxRestartsPerWorker or lower "
            "quorum.percent; "
        )
        + _AGAIN,
    ),
    "Interrupted": Explanation("the job was interrupted externally and can be resumed", "{again}"),
}
"""By `fedcore.protocol.reasons.EndReason`."""

CONDITIONS = {
    "Valid": Explanation("the API server accepts its pods"),
    "ValidNotDryRun": Explanation(
        "its pods could not be checked in advance, because a webhook of this cluster does not "
        "support dry runs"
    ),
    "InvalidJob": Explanation("its fields contradict each other, so it does not start", _RETRIED),
    "InvalidPodTemplate": Explanation(
        "a pod template or another field of its pods is invalid, so it does not start",
        _RETRIED
        + (
            "; if the message is about resources that the job does not set, they come from a "
            "LimitRange: `kubectl describe limits {n}`"
        ),
    ),
    "JobForbidden": Explanation(
        "the operator's settings do not allow what it requests, so it does not start",
        (
            "change the fields that the message names, or ask whoever installed the operator "
            "(jobs.templates and jobs.allowed of the chart)"
        ),
    ),
    "PodForbidden": Explanation(
        (
            "this namespace does not allow its pods (pod security, a quota, a policy, or a "
            "webhook that does not answer), so it does not start"
        ),
        (
            "change the template, or ask the owner of the namespace or of the webhook; the "
            "operator retries automatically"
        ),
    ),
    "NameConflict": Explanation(
        "an object that does not belong to this job already has a name that it needs",
        "delete that object, or choose another name for the job",
    ),
    "NoStorageClass": Explanation(
        "there is no storage for its model, so it does not start",
        (
            "choose one of the classes that `kubectl get storageclass` lists; the job also starts "
            "as soon as the cluster has a default one"
        ),
    ),
    "NoGangScheduler": Explanation(
        "the operator is set up for a gang scheduler that is not installed, so it does not start",
        "ask whoever installed the operator; it retries automatically",
    ),
    "CannotContinue": Explanation("it has ended and cannot continue"),
    "Suspended": Explanation(
        "it is suspended: its pods are deleted and its state is kept",
        "`kubectl fedjob resume {job} {n}` resumes it, as does spec.suspend: false",
    ),
    "Resumed": Explanation("it was resumed and continues after its last checkpoint"),
    "Queued": Explanation(
        (
            "it waits until there is room for a quorum of its workers, holds no resources, and "
            "has no time limit meanwhile"
        ),
        "wait for other jobs to end, add nodes, or lower quorum.percent or the workers' requests",
    ),
    "Admitted": Explanation("there was room for a quorum of its workers"),
    "Ready": Explanation("the coordinator is ready"),
    "Starting": Explanation("the coordinator is starting"),
    "Restarting": Explanation(
        "the coordinator exited and is being restarted",
        _COORDINATOR_LOGS + " (with --previous for the previous attempt)",
    ),
    "Unschedulable": Explanation(
        "no node can run the coordinator's pod",
        (
            "free resources on the nodes, or lower the pod's requests; also check nodeSelector, "
            "tolerations and the zone of its volume; an autoscaler may only need a minute"
        ),
    ),
    "ImagePullFailed": Explanation("the coordinator's image cannot be pulled", _IMAGE),
    "PodCreateFailed": Explanation(
        "the API server rejected the coordinator's pod or an object that it needs",
        (
            "check the quotas of the namespace (`kubectl describe quota {n}`) and its policies; "
            "if one requires a label, set it on the job (`kubectl label fj {job} {n} "
            "NAME=VALUE`), and for pods in their template; the operator retries every 30 s"
        ),
    ),
    "BucketUnavailable": Explanation("the coordinator cannot reach its bucket", _BUCKET),
    "Finished": Explanation("the job has ended"),
    "Enough": Explanation("there are enough workers"),
    "BelowQuorum": Explanation("there are too few workers for a round"),
    "NotStarted": Explanation("it has not started"),
    "CoordinatorUnreachable": Explanation(
        (
            "the operator cannot reach the coordinator, so the progress is unknown; training may "
            "still continue"
        ),
        _COORDINATOR_LOGS + "; check whether a network policy blocks port 9464 for the operator",
    ),
}
"""By the operator's `Reason`, for conditions that do not end a job."""

WAITS = {
    "ImagePullFailed": Explanation("the image cannot be pulled", _IMAGE),
    "Unschedulable": Explanation(
        "no node can run the pod",
        (
            "free resources on the nodes, or lower the pods' requests; also check nodeSelector, "
            "tolerations and volumes; an autoscaler may only need a minute"
        ),
    ),
    "SchedulingGated": Explanation(
        "another controller, for example Kueue, holds the pod back", "check its queue"
    ),
    "CreateContainerConfigError": Explanation(
        "a ConfigMap or Secret that the template names does not exist",
        "create it, or correct its name; the pod then starts automatically",
    ),
    "CreateContainerError": Explanation(
        "the node cannot create the container",
        "correct the command, mounts or devices in the template",
    ),
    "RunContainerError": Explanation("the container does not start", _COMMAND),
    "CrashLoopBackOff": Explanation(
        "an init container or sidecar of the template keeps failing",
        "read its log: `kubectl logs POD -c CONTAINER {n}`",
    ),
    "FailedMount": Explanation(
        "a volume cannot be mounted", "check the claim and its driver: `kubectl describe pvc {n}`"
    ),
    "FailedAttachVolume": Explanation(
        "a volume cannot be attached to the node",
        (
            "it may still be attached to a lost node; delete that Node object once the machine is "
            "really off"
        ),
    ),
    "FailedCreatePodSandBox": Explanation(
        "the node cannot set up the pod's network", "check the node and its network plugin"
    ),
}
"""Keyed by what a pod is waiting for: a Kubernetes reason, or the reason of the pod's last
warning."""

_PREEMPTED = Explanation(
    "was preempted by a pod with a higher priority", "give the job a priorityClassName"
)
_INIT = (
    "correct that container; read its log in the latest pod: `kubectl logs POD -c CONTAINER {n}`"
)
_SHUTDOWN = Explanation("was on a node that was shut down")

EXITS = {
    "OOMKilled": Explanation(
        "ran out of memory",
        (
            "raise the memory limit in the template (workers.template, coordinator.template), or "
            "lower the batch size"
        ),
    ),
    "Error": Explanation("failed"),
    "Init:Error": Explanation("failed in an init container of the template", _INIT),
    "Init:OOMKilled": Explanation(
        "ran out of memory in an init container of the template",
        "raise the memory limit of that container",
    ),
    "Completed": Explanation("ended normally"),
    "ContainerCannotRun": Explanation("could not be started", _COMMAND),
    "StartError": Explanation("could not be started", _COMMAND),
    "Evicted": Explanation(
        "was evicted because its node ran short of memory or disk space",
        "set resources.requests to what the pod needs, including ephemeral-storage",
    ),
    "EmptyDirLimitExceeded": Explanation(
        "wrote more to a temporary volume than its size limit allows",
        (
            "write less there, or raise emptyDir.sizeLimit of the volume that the message names, "
            "in workers.template or coordinator.template (the default is the scratchSize of the "
            "job's profile)"
        ),
    ),
    "StorageLimitExceeded": Explanation(
        "used more of the node's disk than its limit allows",
        (
            "raise resources.limits.ephemeral-storage in workers.template or "
            "coordinator.template, or write fewer temporary files and logs"
        ),
    ),
    "UnexpectedAdmissionError": Explanation(
        "was refused by its node",
        (
            "check the node and its device plugins, for example the GPU plugin: `kubectl describe "
            "node`"
        ),
    ),
    "NodeLost": Explanation("was on a node that no longer responds"),
    "NodeShutdown": _SHUTDOWN,
    "Terminated": _SHUTDOWN,
    "Shutdown": _SHUTDOWN,
    "Preempting": _PREEMPTED,
    "Deleted": Explanation("was deleted"),
    "PreemptionByScheduler": _PREEMPTED,
    "DeletionByTaintManager": Explanation("was on a node that was lost or tainted"),
    "EvictionByEvictionAPI": Explanation("was evicted, for example by a drain"),
    "DeletionByPodGC": Explanation("was on a node that no longer exists"),
    "TerminationByKubelet": Explanation("was stopped by its node"),
    "DisruptionTarget": Explanation("was stopped by the cluster"),
    "DeadlineExceeded": Explanation(
        "reached the activeDeadlineSeconds of its pod",
        "raise or remove activeDeadlineSeconds in workers.template or coordinator.template",
    ),
    "Failed": Explanation("failed before it started"),
    "stopped": Explanation("stopped because the job is over"),
    "retired": Explanation("stopped because the job continues with fewer workers"),
    "left": Explanation("was stopped externally"),
    "replaced": Explanation("was replaced by a later attempt"),
    "name_in_use": Explanation("found that an earlier attempt still uses its name"),
    "unauthorized": Explanation(
        "was rejected by the coordinator because of its token or certificate",
        (
            "the job's Secret or its certificate authority has changed; delete the job and apply "
            "it again to create new ones"
        ),
    ),
    "invalid": Explanation("has an invalid entrypoint, parameter or option"),
    "unreachable": Explanation(
        "could not reach the coordinator",
        (
            "check whether a network policy blocks port 8470 of the coordinator for the workers, "
            "or their DNS (the chart's value dns)"
        ),
    ),
    "crashed": Explanation("crashed", "correct the error that the message names"),
    "disk_full": Explanation(
        "ran out of disk space",
        "free space on its volume, or request a larger one in workers.stateClaimTemplate",
    ),
    "InvalidJob": Explanation("has an invalid job or option"),
    "InvalidProject": Explanation("could not use the shipped project"),
    "InstallFailed": Explanation(
        "could not install the project's requirements",
        (
            "read pip's output: `{logs} --role worker`; correct the requirements, or build an "
            "image if the index has no wheels for them"
        ),
    ),
    "RunDirectoryLocked": Explanation("found that its predecessor still uses the run directory"),
    "PrefixInUse": Explanation("found its prefix in the bucket in use", "{again}"),
    "BucketUnavailable": Explanation("could not reach its bucket", _BUCKET),
    "CheckpointFailed": Explanation("could not write to its volume", "free space on the volume"),
}
"""Keyed by how an attempt ended: a reason from the process or from Kubernetes."""

SIGNAL_EXITS = {134: "aborted", 137: "killed", 139: "crashed", 143: "asked to stop"}
"""What has happened to a process whose exit code stands for a signal."""

EXIT_CODES = {
    0: "success",
    1: "failure",
    2: "invalid job, which a restart cannot fix",
    3: "quorum lost",
    4: "coordinator unreachable",
    5: "disk full",
    126: "command not executable",
    127: "command not found in the image",
    134: f"{SIGNAL_EXITS[134]} (SIGABRT)",
    137: f"{SIGNAL_EXITS[137]} (SIGKILL)",
    139: f"{SIGNAL_EXITS[139]} (SIGSEGV)",
    143: f"{SIGNAL_EXITS[143]} (SIGTERM)",
}
"""Meaning of exit codes."""


def paragraphs(remarks: Sequence[Remark]) -> str:
    """Return a paragraph with the sentences, and another with the advice if there is any.

    An instruction that several remarks share is given once.
    """
    state = " ".join(_with_period(remark.sentence) for remark in remarks if remark.sentence)
    instructions: list[str] = []
    for remark in remarks:
        instructions += remark.advice
    if not instructions:
        return state
    steps = [_with_period(upper_first(step)) for step in dict.fromkeys(instructions)]
    return f"{state}\n\nWhat to do: {' '.join(steps)}"


def _with_period(sentence: str) -> str:
    return sentence if sentence.endswith((".", "!", "?")) else f"{sentence}."


def upper_first(text: str) -> str:
    """Capitalize the first letter, and leave the rest as it is."""
    return text[:1].upper() + text[1:]


def reasoned(head: str, explanation: Explanation, reason: str, message: str) -> str:
    """Return ``head: explanation (Reason). The operator's message``."""
    meaning = f"{explanation.say} ({reason})" if explanation.say else reason
    start = f"{head}: {meaning}" if head else upper_first(meaning)
    message = message.strip().rstrip(".")
    if not message:
        return start
    first_word = message.split()[0]
    if first_word.isalpha():  # a name such as worker-0 keeps its spelling
        message = upper_first(message)
    return f"{start}. {message}"


def startup_limit(required: int, seconds: float) -> str:
    """Describe what happens if the job does not start in time."""
    return (
        f"If {count(required, 'worker is', 'workers are')} not ready within "
        f"{span(max(seconds, 0))}, it fails with StartupDeadlineExceeded"
    )


def active_limit(seconds: float) -> str:
    """Describe how much longer the job may run."""
    return f"It may run for another {span(max(seconds, 0))} (activeDeadlineSeconds)"
