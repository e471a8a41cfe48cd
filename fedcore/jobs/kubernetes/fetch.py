"""Copy files of a job's run directory to this machine.

They come from the coordinator's pod while it runs, afterwards from a temporary pod that mounts the
checkpoint volume read-only. The pod sends a tar stream written by Python, so that the image needs
neither tar nor a shell. The logs on a worker's volume are fetched in the same way.
"""

from __future__ import annotations

import json
import re
import secrets
import shutil
import subprocess
import tarfile
import tempfile
import threading
import time
from contextlib import contextmanager, suppress
from typing import IO, TYPE_CHECKING, Any

from fedcore.jobs.errors import UNREACHABLE, JobError
from fedcore.jobs.kubernetes.errors import ApiError
from fedcore.protocol.run_files import FAILURE_LOGS, VERSIONS
from fedcore.spec import API_VERSION, KIND
from fedcore.spec.state_claims import LOGS_SUFFIX

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from fedcore.jobs.kubernetes.kubectl import Kubectl
    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.jobs.kubernetes.watcher import JobSource

READER_CONTAINER = "reader"
NEWEST_CHECKPOINT = (f"{VERSIONS}/newest.json", f"{VERSIONS}/newest.safetensors")
"""Names for the files of whichever checkpoint is the newest when they are sent."""
_STATE = "/var/lib/fedcore"
_READER_SECONDS = 1200
"""The pod exits after this long, in case the command that started it was killed."""
_FETCH_SECONDS = 900
_READY_SECONDS = 180
_POLL_SECONDS = 0.5
_PLAIN_NAME = re.compile(r"\w[\w.-]*", re.ASCII)
# The program that runs in the pod. It follows links, because the best model may be a hard link to
# the last one, and it takes the size from the open file, because the file may be replaced.
_SEND = """\
import glob, os, sys, tarfile
root = (os.environ.get("FEDCORE_LOG_DIR") or os.environ["FEDCORE_RUN_DIR"]) + "/"
names = sys.argv[1:]
for folder in sys.argv[1:]:
    if os.path.isdir(root + folder):
        names += [folder + "/" + name for name in sorted(os.listdir(root + folder))]
newest = max(glob.glob("versions/*.json", root_dir=root), default="").removesuffix(".json")
with tarfile.open(fileobj=sys.stdout.buffer, mode="w|gz", dereference=True) as tar:
    for name in names:
        try:
            file = open(root + name.replace("versions/newest", newest), "rb")
        except (FileNotFoundError, IsADirectoryError):
            continue
        with file:
            tar.addfile(tar.gettarinfo(arcname=name, fileobj=file), file)
"""


def run_dir_of(snapshot: Snapshot) -> str:
    """Return the path of the run directory in the coordinator's pods."""
    return f"{_STATE}/{_run_name(snapshot)}"


def reader_manifest(snapshot: Snapshot, name: str) -> dict[str, Any]:
    """Return the manifest of a pod with this name that mounts the run directory read-only."""
    assert snapshot.status.reader is not None
    mount = {"mountPath": _STATE}
    return _manifest(snapshot, name, snapshot.status.reader, snapshot.claim, mount)


def log_reader_manifest(snapshot: Snapshot, name: str, claim: str) -> dict[str, Any]:
    """Return the manifest of a pod that has the logs on a worker's claim as its run directory.

    It mounts nothing else, because the worker's keys and unmasked updates lie beside them.
    """
    assert snapshot.status.log_reader is not None
    mount = {"mountPath": run_dir_of(snapshot), "subPath": _run_name(snapshot) + LOGS_SUFFIX}
    return _manifest(snapshot, name, snapshot.status.log_reader, claim, mount)


def _run_name(snapshot: Snapshot) -> str:
    return f"{snapshot.name}-{snapshot.uid[:8]}"


def _manifest(
    snapshot: Snapshot, name: str, settings: str, claim: str, mount: dict[str, str]
) -> dict[str, Any]:
    inherited = json.loads(settings)
    security = {
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
        "readOnlyRootFilesystem": True,
    }
    container = {
        **inherited["container"],
        "name": READER_CONTAINER,
        "command": ["python", "-c", f"import time; time.sleep({_READER_SECONDS})"],
        "env": [{"name": "FEDCORE_RUN_DIR", "value": run_dir_of(snapshot)}],
        "securityContext": security,
        "volumeMounts": [{"name": "run", **mount, "readOnly": True}],
    }
    # Unless the claim is read-only too, the kubelet gives all its files to `fsGroup`.
    source = {"claimName": claim, "readOnly": True}
    spec = {
        **inherited["pod"],
        "restartPolicy": "Never",
        "activeDeadlineSeconds": _READER_SECONDS,
        "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "containers": [container],
        "volumes": [{"name": "run", "persistentVolumeClaim": source}],
    }
    labels = inherited["labels"] | {"app.kubernetes.io/name": "fedcore-report"}
    metadata = {"name": name, "namespace": snapshot.namespace, "labels": labels}
    # Kueue leaves a pod alone if it knows its owner.
    if snapshot.status.queue is not None:
        owner = {"apiVersion": API_VERSION, "kind": KIND, "name": snapshot.name}
        metadata["ownerReferences"] = [owner | {"uid": snapshot.uid, "controller": True}]
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


@contextmanager
def reader_pod(source: JobSource, snapshot: Snapshot) -> Iterator[str]:
    """Run a pod that mounts the job's claim until the end of the block, and return its name.

    Raises
    ------
    JobError
        The pod is refused, or does not start.
    """
    if snapshot.status.reader is None:
        raise JobError(f"job {snapshot.name} has never started")
    with _created(source, reader_manifest(snapshot, _reader_name(snapshot))) as name:
        _wait_until_ready(source, name, snapshot.claim)
        yield name


def fetch_with_log_reader(source: JobSource, snapshot: Snapshot, claim: str, folder: Path) -> None:
    """Copy the logs on a worker's claim to a folder, if it has any.

    Raises
    ------
    JobError
        The pod is refused or does not start, or the copy failed.
    """
    with _created(source, log_reader_manifest(snapshot, _reader_name(snapshot), claim)) as name:
        if _finds_logs(source, name, claim):
            fetch(source.kubectl, name, READER_CONTAINER, [FAILURE_LOGS], folder)


def _reader_name(snapshot: Snapshot) -> str:
    return f"{snapshot.name}-report-{secrets.token_hex(3)}"


@contextmanager
def _created(source: JobSource, manifest: dict[str, Any]) -> Iterator[str]:
    """Let a pod exist until the end of the block, and return its name."""
    name = manifest["metadata"]["name"]
    source.kubectl.run("create", "--filename=-", stdin=json.dumps(manifest))
    try:
        yield name
    finally:
        source.kubectl.run("delete", f"pod/{name}", "--wait=false", "--ignore-not-found")


def _finds_logs(source: JobSource, pod: str, claim: str) -> bool:
    """Wait until a log reader runs. Return False if its volume has no folder of logs."""
    deadline = time.monotonic() + _READY_SECONDS
    while time.monotonic() < deadline:
        match source.kubectl.http.get(f"{source.core_path}/pods/{pod}").get("status"):
            case {"containerStatuses": [{"state": {"running": _}}]}:
                return True
            # No worker has run on the volume, and the kubelet cannot create a read-only folder.
            case {"containerStatuses": [{"state": {"waiting": {"reason": reason}}}]} if (
                reason == "CreateContainerConfigError"
            ):
                return False
            case {"conditions": [{"reason": "Unschedulable", "message": message}]}:
                cause = message
            case _:
                cause = "the time is up"
        time.sleep(_POLL_SECONDS)
    raise JobError(f"pod {pod}, which reads claim {claim}, does not start: {cause}", UNREACHABLE)


def _wait_until_ready(source: JobSource, pod: str, claim: str) -> None:
    options = ("--for=condition=Ready", f"--timeout={_READY_SECONDS}s")
    try:
        source.kubectl.run("wait", f"pod/{pod}", *options, seconds=_READY_SECONDS + 30)
    except JobError as error:
        message = f"pod {pod}, which reads claim {claim}, does not start: {error}"
        # kubectl only says that the time is up. The pod's last event has the cause.
        with suppress(ApiError, IndexError):
            path = f"{source.core_path}/events"
            events = source.kubectl.http.items(path, fieldSelector=f"involvedObject.name={pod}")
            message += f" ({events[-1].get('message')})"
        raise JobError(message, UNREACHABLE) from None


def fetch(kubectl: Kubectl, pod: str, container: str, names: Sequence[str], folder: Path) -> None:
    """Copy those files of the run directory that exist, or the files in its folders, to a folder.

    Raises
    ------
    JobError
        The copy failed.
    """
    command = kubectl.command(
        "exec", pod, f"--container={container}", "--", "python3", "-c", _SEND, *names
    )
    failure = ""
    with tempfile.TemporaryFile() as errors:
        with subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors
        ) as process:
            assert process.stdout is not None
            time_limit = threading.Timer(_FETCH_SECONDS, process.kill)
            time_limit.start()
            try:
                _unpack(process.stdout, names, folder)
                process.wait()
            except (tarfile.TarError, EOFError) as error:
                failure = str(error)
                process.kill()
            finally:
                time_limit.cancel()
        if failure or process.returncode != 0:
            errors.seek(0)
            stderr = errors.read().decode(errors="replace").strip()
            reason = stderr or failure or f"exit code {process.returncode}"
            raise JobError(f"cannot copy the run directory from pod {pod}: {reason}", UNREACHABLE)


def _unpack(stream: IO[bytes], names: Sequence[str], folder: Path) -> None:
    with tarfile.open(fileobj=stream, mode="r|gz") as tar:
        for member in tar:
            # The pod must not choose where on this machine a file is written.
            parent, _, name = member.name.partition("/")
            is_in_requested_folder = parent in names and _PLAIN_NAME.fullmatch(name)
            if member.name not in names and not is_in_requested_folder:
                continue
            content = tar.extractfile(member)
            if content is None:
                continue
            target = folder / member.name
            target.parent.mkdir(parents=True, exist_ok=True)
            with target.open("wb") as file:
                shutil.copyfileobj(content, file)
