"""Try what a job will need, from a pod like that of its coordinator.

``helm test`` has the operator start ``python -m fedcore.coordinator.preflight``. The termination
message is a JSON object that maps each check that was made to its problem, or to an empty string if
it has passed.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.runs.object_storage.errors import BucketError, BucketUnavailableError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

_SERVICE = "kubernetes.default.svc"
_RETRY_SECONDS = 0.2
_PROBLEM_CHARS = 600
"""A termination message may have 4,096 bytes."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the checks and write the termination message."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=Path, required=True, help="file for the result")
    parser.add_argument(
        "--network-policy",
        action="store_true",
        help="first wait until the pod's network policy is enforced",
    )
    parser.add_argument("--volume", type=Path, help="folder that must be writable")
    parser.add_argument("--bucket", help="location in object storage that must be writable")
    parser.add_argument(
        "--seconds", type=float, default=20, help="how long to repeat a check that fails"
    )
    options = parser.parse_args(arguments)

    problems = {}
    if options.network_policy:
        problems["policy"] = _repeat(_check_policy, options.seconds)
    problems["dns"] = _repeat(_check_dns, options.seconds)
    if options.volume is not None:
        problems["volume"] = _check_volume(options.volume)
    if options.bucket is not None:
        problems["bucket"] = _check_bucket(options.bucket, options.seconds)
    shortened = {check: problem[:_PROBLEM_CHARS] for check, problem in problems.items()}
    options.output.write_text(json.dumps(shortened), encoding="utf-8")


def _repeat(check: Callable[[], str], seconds: float) -> str:
    """Repeat a check until it passes or the time is up, and return its last problem."""
    deadline = time.monotonic() + seconds
    problem = check()
    while problem and time.monotonic() < deadline:
        time.sleep(_RETRY_SECONDS)
        problem = check()
    return problem


def _check_policy() -> str:
    """Check that the API server is out of reach.

    A policy takes effect a moment after its pod starts; until then, all traffic passes.
    """
    host = os.environ["KUBERNETES_SERVICE_HOST"]
    port = int(os.environ["KUBERNETES_SERVICE_PORT"])
    try:
        socket.create_connection((host, port), timeout=2).close()
    except OSError:
        return ""
    return "the pod can reach the API server"


def _check_dns() -> str:
    try:
        socket.getaddrinfo(_SERVICE, 443)
    except OSError as error:
        return f"cannot resolve {_SERVICE}: {error}"
    return ""


def _check_volume(folder: Path) -> str:
    try:
        with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
            file.write(b"preflight")
            os.fsync(file.fileno())
    except OSError as error:
        return f"cannot write to it: {error.strerror}"
    return ""


def _check_bucket(url: str, seconds: float) -> str:
    try:
        from fedcore.runs.object_storage.bucket import Bucket  # needs an optional package

        bucket = Bucket(url, seconds)
        bucket.keys()
        bucket.check_conditional_writes("preflight")
    except (BucketError, BucketUnavailableError) as error:
        return str(error)
    return ""


if __name__ == "__main__":
    main()
