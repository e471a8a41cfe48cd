"""Jobs, pods and observations for the operator's tests: minimal valid objects, with what a test is
about as arguments.
"""

from __future__ import annotations

import dataclasses
import json
from datetime import UTC, datetime, timedelta

from fedcore.protocol.progress_response import Progress
from fedcore.spec import Spec, Status
from fedcore.spec.pod_checks import find_lost_state, find_pod_problems
from fedcore_operator.api.conditions import ConditionType, set_condition
from fedcore_operator.api.job import Job, RejectedJob
from fedcore_operator.api.settings import OperatorSettings
from fedcore_operator.controller.observation import (
    ContainerExit,
    JobPod,
    JobPods,
    Observation,
    ProgressPoll,
)
from fedcore_operator.resources.template_merge import strategic_merge

NOW = datetime(2026, 11, 25, 12, 0, tzinfo=UTC)
UID = "0f3c5a7e-1111-2222-3333-444455556666"
_REQUESTS = {"requests": {"cpu": "100m", "memory": "256Mi"}}
DEFAULT_PROFILE = {
    "coordinator": {"image": "coordinator:1", "resources": _REQUESTS},
    "workers": {"image": "worker:1", "resources": _REQUESTS},
}


def make_settings(default=None, **profiles):
    """Return the operator's settings, with changes to the default profile and with further
    profiles.
    """
    profiles["default"] = strategic_merge(DEFAULT_PROFILE, default or {})
    return OperatorSettings.read(
        {"FEDCORE_OPERATOR_NAMESPACE": "fedcore", "FEDCORE_PROFILES": json.dumps(profiles)}
    )


SETTINGS = make_settings()
GANG_SETTINGS = SETTINGS.model_copy(update={"gang_scheduler": "gang"})


def ago(seconds):
    return NOW - timedelta(seconds=seconds)


def later(seconds):
    return NOW + timedelta(seconds=seconds)


def make_spec(changes=None):
    """Return a spec with 4 workers; ``changes`` by dotted path."""
    return Spec.model_validate(_raw_spec(changes))


def _raw_spec(changes):
    data = {"rounds": 20, "task": {"entrypoint": "my.task:make"}, "workers": {"replicas": 4}}
    for path, value in (changes or {}).items():
        *parents, name = path.split(".")
        target = data
        for parent in parents:
            target = target.setdefault(parent, {})
        target[name] = value
    return data


def make_job(changes=None, status=None, **fields):
    """Return a job; ``changes`` are those of its spec."""
    defaults = {
        "name": "mnist",
        "namespace": "ns",
        "uid": UID,
        "generation": 3,
        "resource_version": "7",
        "created_at": ago(100),
        "deleting": False,
        "labels": {},
        "queue": None,
        "other_kueue_keys": (),
    }
    return Job(
        **{**defaults, **fields},
        status=make_status() if status is None else status,
        raw_spec=_raw_spec(changes),
        spec=make_spec(changes),
    )


def make_rejected_job(status=None):
    job = make_job(status=status)
    fields = {
        field.name: getattr(job, field.name)
        for field in dataclasses.fields(RejectedJob)
        if field.name != "problem"
    }
    return RejectedJob(**fields, problem="spec.quorum: no")


def make_status(*conditions, **fields):
    """Return a status; conditions as (type, state, reason)."""
    status = Status.model_validate(fields)
    for kind, state, reason in conditions:
        status = set_condition(
            status, ConditionType(kind), state, reason, "", generation=3, now=ago(50)
        )
    return status


def running_status(*conditions, **fields):
    """Return the status of a job that has run for a minute, with all of its pods seen."""
    defaults = {
        "startTime": "2026-11-25T11:59:00Z",
        "checkpointClaim": "",
        "quorumFirstMetTime": "2026-11-25T11:59:10Z",
        "coordinator": {"started": True},
        "workers": {"started": "0-3"},
    }
    return make_status(("Accepted", "True", "Valid"), *conditions, **{**defaults, **fields})


def make_pod(index=None, attempt=1, *, exit=None, **fields):  # noqa: A002
    """Return a pod that runs and is ready, or one that has terminated with an exit code or a
    `ContainerExit`.
    """
    process = "coordinator" if index is None else f"worker-{index}"
    defaults = {"created_at": ago(60), "running_since": ago(55), "ready": True, "ip": "10.0.0.1"}
    if exit is not None:
        container = (
            exit if isinstance(exit, ContainerExit) else make_exit(exit, kubernetes_reason="Error")
        )
        defaults |= {
            "running_since": None,
            "ready": False,
            "terminated": True,
            "terminated_at": ago(5),
            "exit": container,
        }
    return JobPod(
        name=f"mnist-{process}-{attempt}",
        uid=f"uid-{process}-{attempt}",
        index=index,
        attempt=attempt,
        **{**defaults, **fields},
    )


def make_exit(code, reason="", message="", **fields):
    defaults = {
        "at": ago(5),
        "started_at": ago(55),
        "kubernetes_reason": "Error" if code else "Completed",
    }
    return ContainerExit(code=code, reason=reason, message=message, **{**defaults, **fields})


def all_pods(replicas=4, **changes):
    """Return the pods of a running job.

    ``c=`` replaces the coordinator's, ``w0=`` a worker's; None removes it.
    """
    pods = {"c": make_pod(), **{f"w{index}": make_pod(index) for index in range(replicas)}}
    return [pod for pod in (pods | changes).values() if pod is not None]


def observe(*pods, **fields):
    return Observation(JobPods.of(pods), **fields)


def make_progress(**fields):
    """Return the progress of a coordinator in round 7 of 20."""
    defaults = {
        "schema": 1,
        "uid": UID,
        "run_id": "r",
        "attempt": 1,
        "phase": "Running",
        "round": 7,
        "rounds": 20,
        "accepted": 2,
        "required": 3,
        "registered": 4,
        "quorum_met": True,
        "quorum_lost_seconds": 0,
        "late": 3,
        "metrics": {"accuracy": 0.96234, "loss": 1e-7},
        "metrics_version": 6,
        "checkpoint_version": 6,
        "recent_rounds": [
            {
                "round": 6,
                "outcome": "full",
                "duration_s": 1.25,
                "accepted": 4,
                "required": 3,
                "stragglers": 0,
            }
        ],
        "slowest_workers": [{"worker": "worker-2", "round_trip_s": 1.4, "round": 6}],
    }
    return Progress.model_validate({**defaults, **fields})


def make_poll(age=5, **progress):
    return ProgressPoll(make_progress(**progress), ago(age))


def template_problems(spec):
    """Return what the operator refuses in a job's pods on any cluster, as sentences."""
    return [str(problem) for problem in (*find_pod_problems(spec), *find_lost_state(spec))]
