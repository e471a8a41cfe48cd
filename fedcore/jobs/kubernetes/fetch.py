"""Copy files of a job's run directory to this machine.

They come from the coordinator's pod while it runs, afterwards from a temporary pod that mounts the
checkpoint volume read-only. The pod sends a tar stream written by Python, so that the image needs
neither tar nor a shell.
"""

from __future__ import annotations

import json
import re
import secrets
import shutil
import subprocess
import tarfile
import threading
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from fedcore.jobs.kubernetes.errors import UNREACHABLE, USAGE, ApiError, CommandError
from fedcore.jobs.kubernetes.pods import COORDINATOR
from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore.spec.retained_claim import READER_ANNOTATION, READER_FIELDS, UID_LABEL

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    from fedcore.jobs.kubernetes.api_client import Http
    from fedcore.jobs.kubernetes.kubectl import Kubectl
    from fedcore.jobs.kubernetes.snapshot import Snapshot

CONTAINER = "reader"
_STATE = "/var/lib/fedcore"
_USER = 65532
_SECONDS = 1200
"""The pod exits after this long, in case the command that started it was killed."""


def run_dir_of(snapshot: Snapshot) -> str:
    """Return the path of the run directory in the coordinator's pods."""
    return f"{_STATE}/{snapshot.name}-{snapshot.uid[:8]}"


def retained_runs(http: Http, namespace: str, name: str) -> list[Snapshot]:
    """Return the runs on the claims that were created for jobs of this name, oldest first.

    Each is a job without pods.
    """
    try:
        found = http.get(
            f"/api/v1/namespaces/{namespace}/persistentvolumeclaims",
            labelSelector=f"fedcore.dev/job={name},{UID_LABEL}",
        )
    except ApiError:
        return []
    runs = []
    for claim in (item["metadata"] for item in found.get("items") or []):
        if "deletionTimestamp" in claim or READER_ANNOTATION not in claim.get("annotations", {}):
            continue
        reader = json.loads(claim["annotations"][READER_ANNOTATION])
        job = {
            "metadata": {**claim, "name": name, "uid": claim["labels"][UID_LABEL]},
            "spec": {"suspend": True, "coordinator": {"template": {"spec": reader["pod"]}}},
            "status": {
                "checkpointClaim": claim["name"],
                "images": {"coordinator": reader["image"], "worker": ""},
            },
        }
        runs.append(replace(take_snapshot(job), deleting=True))
    return sorted(runs, key=lambda run: run.created)


def reader_pod(
    snapshot: Snapshot, name: str, image: str, like: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the manifest of a pod that mounts the run directory read-only.

    Parameters
    ----------
    name : str
        Name of the pod.
    image : str
        Image with Python. The coordinator's is already on a node.
    like : Mapping
        Spec of the coordinator's pod.
    """
    security = {
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
        "readOnlyRootFilesystem": True,
    }
    identity = {
        "runAsNonRoot": True,
        "runAsUser": _USER,
        "runAsGroup": _USER,
        "fsGroup": _USER,
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    container = {
        "name": CONTAINER,
        "image": image,
        "command": ["python", "-c", f"import time; time.sleep({_SECONDS})"],
        "env": [{"name": "FEDCORE_RUN_DIR", "value": run_dir_of(snapshot)}],
        "resources": {"requests": {"cpu": "10m", "memory": "32Mi"}, "limits": {"memory": "256Mi"}},
        "securityContext": security,
        "volumeMounts": [{"name": "run", "mountPath": _STATE, "readOnly": True}],
    }
    spec = {
        "restartPolicy": "Never",
        "activeDeadlineSeconds": _SECONDS,
        "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": identity,
        "containers": [container],
        "volumes": [{"name": "run", "persistentVolumeClaim": {"claimName": snapshot.claim}}],
    }
    spec |= {key: like[key] for key in READER_FIELDS if key in like}
    # Without the job's labels, because its Service, its policies and the operator must not select
    # this pod.
    labels = {"app.kubernetes.io/name": "fedcore-report"}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "namespace": snapshot.namespace, "labels": labels},
        "spec": spec,
    }


_FETCH_SECONDS = 900
_READY_SECONDS = 180
_PLAIN_NAME = re.compile(r"\w[\w.-]*", re.ASCII)
_SEND = """\
import os, sys, tarfile
def expand(name):
    path = os.path.join(os.environ["FEDCORE_RUN_DIR"], name)
    return [name + "/" + one for one in sorted(os.listdir(path))] if os.path.isdir(path) else [name]
with tarfile.open(fileobj=sys.stdout.buffer, mode="w|gz", dereference=True) as tar:  # the best model may be a hard link
    for name in [one for given in sys.argv[1:] for one in expand(given)]:
        try:
            file = open(os.path.join(os.environ["FEDCORE_RUN_DIR"], name), "rb")
        except (FileNotFoundError, IsADirectoryError):
            continue
        with file:  # gettarinfo takes the size of the open file, which may grow
            tar.addfile(tar.gettarinfo(arcname=name, fileobj=file), file)
"""  # noqa: E501


@contextmanager
def open_reader(
    http: Http, kubectl: Kubectl, snapshot: Snapshot
) -> Iterator[tuple[str, str] | None]:
    """Return the pod and container from which the run directory can be read, or None if no pod or
    volume has it.

    Raises
    ------
    CommandError
        The coordinator is not running at the moment, or the temporary pod does not start.
    """
    coordinator = snapshot.current.get(None)
    if (
        coordinator is not None
        and coordinator.started
        and not coordinator.over
        and not coordinator.deleting
    ):
        yield coordinator.name, COORDINATOR
    elif snapshot.claim and (snapshot.end is not None or snapshot.suspend):
        with _reader(http, kubectl, snapshot) as name:
            yield name, CONTAINER
    elif snapshot.end is None and not snapshot.suspend and not snapshot.url:
        why = f"`kubectl fedjob why {snapshot.name} -n {snapshot.namespace}` explains why"
        raise CommandError(
            f"the coordinator of job {snapshot.name} is not running; try again later. {why}", USAGE
        )
    else:
        yield None


@contextmanager
def _reader(http: Http, kubectl: Kubectl, snapshot: Snapshot) -> Iterator[str]:
    if snapshot.status.images is None:
        raise CommandError(f"job {snapshot.name} has never started", USAGE)
    name = f"{snapshot.name}-report-{secrets.token_hex(3)}"
    manifest = reader_pod(
        snapshot, name, snapshot.status.images.coordinator, _coordinator_spec(http, snapshot)
    )
    kubectl.run("create", "--filename=-", stdin=json.dumps(manifest))
    try:
        try:
            kubectl.run(
                "wait",
                "--for=condition=Ready",
                f"pod/{name}",
                f"--timeout={_READY_SECONDS}s",
                seconds=_READY_SECONDS + 30,
            )
        except CommandError as error:
            raise CommandError(
                (
                    f"pod {name}, which reads claim {snapshot.claim}, does not start: "
                    f"{error}{_last_event(http, snapshot, name)}"
                ),
                UNREACHABLE,
            ) from None
        yield name
    finally:
        kubectl.run("delete", f"pod/{name}", "--wait=false", "--ignore-not-found")


def _coordinator_spec(http: Http, snapshot: Snapshot) -> Mapping[str, Any]:
    """Return the spec of the coordinator's pod, or what its claim records of it.

    The job's template lacks what its profile adds.
    """
    namespace, pod = (
        f"/api/v1/namespaces/{snapshot.namespace}",
        snapshot.status.coordinator.pod_name,
    )
    with suppress(ApiError):
        if pod:
            return dict(http.get(f"{namespace}/pods/{pod}")["spec"])
    with suppress(ApiError, KeyError):
        claim = http.get(f"{namespace}/persistentvolumeclaims/{snapshot.claim}")
        return dict(json.loads(claim["metadata"]["annotations"][READER_ANNOTATION])["pod"])
    return snapshot.coordinator_pod


def _last_event(http: Http, snapshot: Snapshot, name: str) -> str:
    """Return the message of a pod's last event, in parentheses."""
    try:
        events = (
            http.get(
                f"/api/v1/namespaces/{snapshot.namespace}/events",
                fieldSelector=f"involvedObject.name={name}",
            ).get("items")
            or []
        )
    except ApiError:
        return ""
    return f" ({events[-1].get('message')})" if events else ""


def fetch(
    kubectl: Kubectl, pod: str, container: str, names: Sequence[str], folder: Path
) -> list[str]:
    """Copy files of the run directory, or the files in its folders, into a folder.

    Return the names of those that exist.

    Raises
    ------
    CommandError
        The copy failed.
    """
    command = kubectl.command(
        "exec", pod, f"--container={container}", "--", "python", "-c", _SEND, *names
    )
    got: list[str] = []
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        messages: list[bytes] = []
        assert process.stdout is not None
        assert process.stderr is not None
        listening = threading.Thread(
            target=lambda errors: messages.append(errors.read()),
            args=(process.stderr,),
            daemon=True,
        )
        listening.start()
        overdue = threading.Timer(_FETCH_SECONDS, process.kill)
        overdue.start()
        failure: Any = None
        try:
            with tarfile.open(fileobj=process.stdout, mode="r|gz") as tar:
                for member in tar:
                    content = tar.extractfile(member)
                    parent, _, name = member.name.partition("/")
                    if (
                        member.name in names or (parent in names and _PLAIN_NAME.fullmatch(name))
                    ) and content is not None:
                        (folder / member.name).parent.mkdir(exist_ok=True)
                        with (folder / member.name).open("wb") as file:
                            shutil.copyfileobj(content, file)
                        got.append(member.name)
        except (tarfile.TarError, EOFError) as error:
            failure = error
        finally:
            overdue.cancel()
            if failure is not None:
                process.kill()
        code = process.wait()
        listening.join()
    if code != 0 or failure is not None:
        reason = b"".join(messages).decode(errors="replace").strip() or str(
            failure or f"exit code {code}"
        )
        raise CommandError(f"cannot copy the run directory from pod {pod}: {reason}", UNREACHABLE)
    return got
