"""What the reasons of the operator and of Kubernetes and exit codes mean, and what to do.

There is one table for each subject: `ENDS` for how a job ends, `JOB_PROBLEMS` for what holds up a
whole job, and `PROCESS_PROBLEMS` for what holds up or ends its processes. A test checks that no
reason is missing. Advice contains commands only as an `AdvisedCommand`. Every other remedy needs an
entry in tests/support/remedies.py, so that a test can apply it to a job on a cluster.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Protocol

from fedcore.reporting.views.durations import span
from fedcore.shipping.launcher import IMAGE_REASONS
from fedcore.spec.retained_claim import RESTORE_CLAIM

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.spec.status import Resumption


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
    RESUME_WITH_PROJECT = (
        "in the project's folder, ship your changes and continue the job",
        "resume --project .",
    )
    RESUME_WITH_MEMORY = "continue the job with more memory", "resume"

    def __init__(self, purpose: str, words: str) -> None:
        self.purpose = purpose
        self.words = words.split()

    def advice(self, command: CommandMaker, *arguments: str) -> str:
        """Return the instruction to run this command, with further arguments."""
        return f"{self.purpose}: `{command(*self.words, *arguments)}`"


class Explanation:
    """The meaning of a reason, as a sentence fragment, and what to do about it.

    ``changes_pods`` says that a step changes the job's pods, which a job that runs refuses.
    """

    def __init__(
        self, meaning: str, *steps: str | AdvisedCommand, changes_pods: bool = False
    ) -> None:
        self.meaning = meaning
        self.steps = steps
        self.changes_pods = changes_pods

    def advice(self, command: CommandMaker, role: str | None = None) -> tuple[str, ...]:
        """Return the instructions for one job. ``role`` is that of the affected processes."""
        instructions = []
        for step in self.steps:
            if isinstance(step, str):
                instructions.append(step)
            elif step is _LOGS and role == "coordinator":
                instructions.append(AdvisedCommand.COORDINATOR_LOGS.advice(command))
            else:
                instructions.append(step.advice(command))
        return tuple(instructions)


ASK_SITES = "if a site stays missing, ask its steward what `fedcore site jobs` shows"
_LOGS = AdvisedCommand.WORKER_LOGS
"""The logs of the affected processes, which are the workers unless it is the coordinator."""
_RETRIED = "correct the job and apply it again; there is no need to delete it"
_CORRECT_ENTRYPOINT = (
    "correct task.entrypoint or task.parameters and start a new job, or correct the code or image"
)

ENDS = {
    "Completed": Explanation("all rounds are complete"),
    "StrategyFailed": Explanation(
        "the job's strategy raised an error, returned something that cannot be used, took too "
        "long, or needs a worker that has declined",
        "fix what the message names",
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
        "the coordinator could not write a checkpoint to its volume; the previous checkpoint is "
        "intact",
        "free space on the volume, or enlarge it (on a cluster, expand its claim; with a bucket, "
        "raise the coordinator's ephemeral-storage)",
    ),
    "DeadlineExceeded": Explanation(
        "the job ran longer than activeDeadlineSeconds",
        "increase activeDeadlineSeconds, or give the workers more CPU",
    ),
    "UnsupportedAdmission": Explanation(
        "its queue uses a feature of Kueue that FedCore does not support",
        "name another queue in the job's label",
    ),
    "SiteRefused": Explanation(
        "the study's terms or a site's data do not allow the job",
        "start a new job that meets the sites' conditions, or amend the study",
    ),
    "StartupDeadlineExceeded": Explanation(
        "too few workers were ready within startupDeadlineSeconds",
        "fix what kept the job from starting, or increase startupDeadlineSeconds if nodes start "
        "slowly",
    ),
    "NonRetryableExit": Explanation(
        "a process that the job needs failed with an error that a restart cannot fix",
        _LOGS,
        _CORRECT_ENTRYPOINT,
    ),
    "TaskFailed": Explanation(
        "the task has a fault that keeps the job from going on",
        _LOGS,
        "correct the task as the message says",
    ),
    "UpdatesRejected": Explanation(
        "the updates of so many workers were rejected for the same reason that no round could "
        "reach the quorum, or one update claimed implausibly many samples",
        "for too many samples, correct the count or set workers.maxSamples; non_finite means that "
        "training diverged: start a new job with a lower learning rate or clipped gradients",
    ),
    "Diverged": Explanation(
        "training has made the model far worse than it was at the start; its files are kept",
        "start a new job with a lower learning rate, once you have checked the data of each site",
    ),
    "CoordinatorFailed": Explanation(
        "the coordinator failed more often than coordinator.maxRestarts allows, or stayed "
        "unavailable",
        AdvisedCommand.COORDINATOR_LOGS,
    ),
    "InternalError": Explanation(
        "the coordinator stopped because of a bug in FedCore; the last checkpoint is intact",
        AdvisedCommand.COORDINATOR_LOGS,
        "report the bug with that log",
    ),
    "QuorumLost": Explanation(
        "there were too few workers for longer than quorum.lossGracePeriodSeconds",
        _LOGS,
        "raise lossGracePeriodSeconds if such gaps are normal, or lower quorum.percent",
    ),
    "QuorumUnreachable": Explanation(
        "too many workers exhausted their restarts, so no round could reach the quorum again",
        _LOGS,
        "correct the task if they show an error in it; if such failures are normal, raise "
        "workers.maxRestartsPerWorker or lower quorum.percent",
    ),
    "Interrupted": Explanation("the job was interrupted externally"),
}
"""By `fedcore.protocol.reasons.EndReason`."""

JOB_PROBLEMS = {
    "InvalidJob": Explanation("its fields contradict each other", _RETRIED),
    "InvalidPodTemplate": Explanation(
        "a pod template or another field of its pods is invalid",
        _RETRIED,
        "if the message is about resources that the job does not set, check the namespace's "
        "LimitRange",
    ),
    "JobForbidden": Explanation(
        "the operator's settings do not allow what it requests, so it gets no new pods",
        "change the fields that the message names, or ask whoever installed the operator "
        "(jobs.templates and jobs.allowed of the chart)",
    ),
    "PodForbidden": Explanation(
        "this namespace does not allow its pods (pod security, a quota, a policy, or a webhook "
        "that does not answer)",
        "change the template, or ask the owner of the namespace or of the webhook; the operator "
        "retries automatically",
    ),
    "NameConflict": Explanation(
        "an object that does not belong to this job already has a name that it needs",
        "delete that object, or choose another name for the job",
    ),
    "NoStorageClass": Explanation(
        "there is no storage for its model",
        "name one of the cluster's StorageClasses; the job also starts as soon as the cluster has "
        "a default one",
    ),
    "NoStartModel": Explanation(
        "the model that task.initialWeights names is not available",
        "name a job that has succeeded and still has its storage; the operator retries "
        "automatically",
    ),
    "NoGangScheduler": Explanation(
        "the operator is set up for a gang scheduler that is not installed",
        "ask whoever installed the operator; it retries automatically",
    ),
    "NoKueue": Explanation(
        "it names a queue, but Kueue is not installed",
        "the operator retries automatically once Kueue is there",
    ),
    "WaitingForKueue": Explanation(
        "it waits for Kueue to admit it, and has no time limit meanwhile",
        "wait for other jobs to end; if it needs more than the queue's whole quota, lower the "
        "pods' requests, or start a new job with fewer workers",
        changes_pods=True,
    ),
    "Inadmissible": Explanation(
        "Kueue cannot admit it, however much quota becomes free",
        "correct the job's queue or priority with kubectl label --overwrite, or ask the queue's "
        "administrator; if its Workload is deactivated, set spec.active there to true",
    ),
    "WorkersWithoutData": Explanation(
        "some of its workers have no volume with data",
        "add an entry for them to workers.data; if they need no volume, give it only their indexes",
        changes_pods=True,
    ),
    "ChangeRefused": Explanation(
        "its latest change is not accepted, so it keeps the previous settings",
        "undo or correct the change, and apply the job again",
    ),
    "Finished": Explanation("it has been changed since its end"),
    "Queued": Explanation(
        "it waits until there is room for a quorum of its workers, holds no resources, and has no "
        "time limit meanwhile",
        "wait for other jobs to end, add nodes, or lower quorum.percent or the workers' requests",
        changes_pods=True,
    ),
    "NoScheduler": Explanation(
        "no scheduler has looked at its pods", "check whether the scheduler is running"
    ),
    "NoRoomForQuorum": Explanation(
        "it cannot train, because there is no room for a quorum",
        "with the chart's jobs.gangScheduler, jobs wait without holding any resources",
    ),
    "FailuresOnNode": Explanation(
        "one node may be broken",
        "if the logs blame the machine, have that node cordoned; new pods already avoid it while "
        "another one fits them",
    ),
    "ClaimLost": Explanation(
        "no new pod can reach its checkpoints and its model",
        RESTORE_CLAIM,
        "to start over, delete the job and apply it again",
    ),
    "RestartedFromRoundOne": Explanation(
        "the coordinator started again at round 1, because it has no volume",
        "do not set coordinator.checkpoint.ephemeral in your next job, so that a restarted "
        "coordinator can continue",
    ),
}
"""By the reason of a problem in the status that names no processes."""

_PREEMPTED = Explanation(
    "got preempted by a pod with a higher priority",
    "give the pods a priorityClassName, in the job's templates or in its profile",
    changes_pods=True,
)
_NOT_STARTED = Explanation(
    "could not be started",
    "correct what the message names, such as a command in the template; the worker image of the "
    "default profile must contain FedCore, so name any other in workers.image",
    changes_pods=True,
)
_UNSUITABLE_IMAGE = Explanation(
    "cannot run FedCore in this image",
    "set workers.image to an image that has what the message names (docs/guides/images.md)",
    changes_pods=True,
)
_SHUTDOWN = Explanation("ran on a node that was shut down")

PROCESS_PROBLEMS = {
    # Why a process does not run.
    "Unschedulable": Explanation(
        "cannot be placed on any node",
        "free resources on the nodes, or lower the pods' requests; also check nodeSelector, "
        "tolerations and the zone of their volumes; an autoscaler may only need a minute",
        changes_pods=True,
    ),
    "VolumeUnreachable": Explanation(
        "cannot be placed on a node that can mount its state volume",
        "unless it gets a new claim, bring the node back; in a cloud, add a node in the volume's "
        "zone; to go on without the worker, lower quorum.percent",
    ),
    "SchedulingGated": Explanation(
        "must wait for another controller, for example Kueue", "check that controller's queue"
    ),
    "ImagePullFailed": Explanation(
        "cannot pull the image",
        "correct workers.image or coordinator.image, or give the nodes access to the registry "
        "(imagePullSecrets of the chart)",
        changes_pods=True,
    ),
    "PodCreateFailed": Explanation(
        "cannot be created, because the API server rejects a pod or an object that it needs",
        "check the quotas and policies of the namespace; if one requires a label, set it on the "
        "job; the operator retries every 30 s",
    ),
    "JobForbidden": Explanation("cannot be replaced while the job is forbidden"),
    "CreateContainerConfigError": Explanation(
        "cannot start without a ConfigMap or Secret that the template names",
        "create it, and the pod starts automatically; or correct its name",
        changes_pods=True,
    ),
    "CreateContainerError": Explanation(
        "cannot get a container on the node",
        "correct the command, mounts or devices in the template",
        changes_pods=True,
    ),
    "RunContainerError": _NOT_STARTED,
    "CrashLoopBackOff": Explanation(
        "cannot start, because an init container or sidecar of the template keeps failing", _LOGS
    ),
    "FailedMount": Explanation("cannot mount a volume", "check the claim and its driver"),
    "FailedAttachVolume": Explanation(
        "cannot attach a volume to the node",
        "it may still be attached to a lost node; delete that Node object once the machine is "
        "really off",
    ),
    "FailedCreatePodSandBox": Explanation(
        "cannot get a network on the node", "check the node and its network plugin"
    ),
    "BucketUnavailable": Explanation(
        "could not reach its bucket",
        "allow the coordinator's traffic to the store, with coordinator.egress in the job's "
        "profile or with a NetworkPolicy of your own; if that is done, check the store, its "
        "endpoint and the credentials",
    ),
    "CoordinatorUnreachable": Explanation(
        "does not answer the operator, so the progress is unknown",
        "check whether its node is up, and whether a network policy blocks port 9464 for the "
        "operator",
    ),
    "NodeUnresponsive": Explanation(
        "is on a node that does not respond, and cannot be replaced while it may still write to "
        "its volume",
        "bring the node back, or delete its Node object once the machine is really off",
    ),
    "Restarting": Explanation("will be restarted"),
    "GaveUp": Explanation("will not be restarted again"),
    # How an attempt ended, according to Kubernetes.
    "OOMKilled": Explanation(
        "ran out of memory",
        "give it more memory, or start a new job that uses less, for example with smaller batches",
        changes_pods=True,
    ),
    "Error": Explanation("failed", _LOGS),
    "Init:Error": Explanation(
        "failed in an init container of the template",
        _LOGS,
        "correct that container",
        changes_pods=True,
    ),
    "Init:OOMKilled": Explanation(
        "ran out of memory in an init container of the template",
        "raise the memory limit of that container",
        changes_pods=True,
    ),
    "Completed": Explanation("ended normally"),
    "ContainerCannotRun": _NOT_STARTED,
    "StartError": _NOT_STARTED,
    "Evicted": Explanation(
        "got evicted from a node that ran short of memory or disk space",
        "set resources.requests to what the pod needs, including ephemeral-storage",
        changes_pods=True,
    ),
    "EmptyDirLimitExceeded": Explanation(
        "wrote more to a temporary volume than its size limit allows",
        "write less there, or set ephemeral-storage above that limit in workers.resources or in "
        "the resources of coordinator.template; if your template sets the volume's "
        "emptyDir.sizeLimit, raise that instead",
        changes_pods=True,
    ),
    "StorageLimitExceeded": Explanation(
        "used more of the node's disk than the limit allows",
        "raise the limit of ephemeral-storage in workers.resources or coordinator.template, or "
        "write fewer temporary files and logs",
        changes_pods=True,
    ),
    "UnexpectedAdmissionError": Explanation(
        "got refused by the node",
        "check the node and its device plugins, for example the GPU plugin",
    ),
    "NodeLost": Explanation("ran on a node that no longer responds"),
    "NodeShutdown": _SHUTDOWN,
    "Terminated": _SHUTDOWN,
    "Shutdown": _SHUTDOWN,
    "Preempting": _PREEMPTED,
    "Deleted": Explanation("got deleted"),
    "ClaimReplaced": Explanation("got a new, empty state volume"),
    "PreemptionByScheduler": _PREEMPTED,
    "DeletionByTaintManager": Explanation("ran on a node that was lost or tainted"),
    "EvictionByEvictionAPI": Explanation("got evicted, for example by a drain"),
    "DeletionByPodGC": Explanation("ran on a node that no longer exists"),
    "TerminationByKubelet": Explanation("got stopped by the node"),
    "DisruptionTarget": Explanation("got stopped by the cluster"),
    "DeadlineExceeded": Explanation(
        "reached the activeDeadlineSeconds of the pod",
        "raise or remove activeDeadlineSeconds in workers.template or coordinator.template",
        changes_pods=True,
    ),
    "Failed": Explanation("failed before starting"),
    # How an attempt ended, according to the process.
    "stopped": Explanation("stopped because the job is over"),
    "retired": Explanation("stopped because the job continues with fewer workers"),
    "left": Explanation("got stopped externally"),
    "replaced": Explanation("made way for a later attempt"),
    "name_in_use": Explanation("found that an earlier attempt still uses the name"),
    "unauthorized": Explanation(
        "got rejected by the coordinator because of a token or certificate",
        "find out what has changed the job's Secrets or its certificate authority",
    ),
    "invalid": Explanation(
        "found an invalid entrypoint, parameter or option",
        _LOGS,
        _CORRECT_ENTRYPOINT,
        changes_pods=True,
    ),
    "unreachable": Explanation(
        "could not reach the coordinator",
        "check whether a network policy blocks port 8470 of the coordinator for the workers, or "
        "their DNS (the chart's value dns)",
    ),
    "crashed": Explanation(
        "crashed", _LOGS, "correct the task as the message says", changes_pods=True
    ),
    "disk_full": Explanation(
        "ran out of disk space",
        "free space on the volume, or expand its claim",
    ),
    "InvalidJob": Explanation("found an invalid job or option", _LOGS),
    **dict.fromkeys(IMAGE_REASONS, _UNSUITABLE_IMAGE),
    "InvalidProject": Explanation("could not use the shipped project", _LOGS),
    "InstallFailed": Explanation(
        "could not install the project's requirements",
        _LOGS,
        "correct the requirements, or build an image if the index has no wheels for them",
        changes_pods=True,
    ),
    "RunDirectoryLocked": Explanation("found that its predecessor still uses the run directory"),
    "PrefixInUse": Explanation(
        "found its prefix in the bucket in use", "choose another prefix for a new job"
    ),
    "CheckpointFailed": Explanation("could not write to its volume", "free space on the volume"),
}
"""By the reason of a problem in the status that names processes. The meaning follows their names,
so it must fit one of them as well as several."""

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
    meaning = f"{explanation.meaning} ({reason})" if explanation.meaning else reason
    start = f"{head}: {meaning}" if head else upper_first(meaning)
    message = message.strip().rstrip(".")
    if not message:
        return start
    first_word = message.split()[0]
    if first_word.isalpha():  # a name such as worker-0 keeps its spelling
        message = upper_first(message)
    return f"{start}. {message}"


def active_limit(seconds: float) -> str:
    """Describe how much longer the job may run."""
    return f"It may run for at most another {span(max(seconds, 0))} (activeDeadlineSeconds)"


def describe_resumption(resumption: Resumption, rounds: int, command: CommandMaker) -> Remark:
    """Say whether and how a job with so many rounds can be continued."""
    match resumption.reason:
        case "Possible":
            return Remark("", (AdvisedCommand.RESUME.advice(command),))
        case "Impossible":
            return Remark(f"It cannot be resumed: {resumption.message}")
        case "NeedsMoreRounds":
            advice = AdvisedCommand.RESUME_WITH_ROUNDS.advice(command, str(2 * rounds))
            return Remark(upper_first(advice))
        case _:
            return Remark(upper_first(resumption.message))  # an empty remark is not shown
