"""The versions of Flower that FedCore supports."""

import re
import subprocess
import sys
from functools import cache
from importlib import metadata

from fedcore.integrations.flower.errors import FlowerAppError

OLDEST = (1, 40)
"""The oldest version of flwr that is tested. Older ones need a version of cryptography that FedCore
does not accept."""
NEWEST = (1, 47)
"""The newest version that is tested."""
_SELF_TEST_SECONDS = 120


def check_flwr_version() -> None:
    """Raise `FlowerAppError` unless a version of Flower is installed that works with FedCore.

    A version that is newer than the tested ones has to pass a self-test.
    """
    oldest_major, oldest_minor = OLDEST
    newest_major, newest_minor = NEWEST
    install = (
        f'pip install "flwr>={oldest_major}.{oldest_minor},<{newest_major}.{newest_minor + 1}"'
    )
    try:
        version = metadata.version("flwr")
    except metadata.PackageNotFoundError:
        raise FlowerAppError(f"a Flower app needs Flower; install it with: {install}") from None
    release = tuple(map(int, re.findall(r"\d+", version)[:2]))
    if release < OLDEST:
        raise FlowerAppError(
            f"flwr {version} is not supported; install a tested version with: {install}"
        )
    if release > NEWEST and (problem := run_self_test()):
        raise FlowerAppError(
            f"flwr {version} fails FedCore's self-test ({problem}); install a tested version "
            f"with: {install}"
        )


@cache
def run_self_test() -> str:
    """Run the module `self_test`, and return why it has failed, or an empty string.

    It gets its own process, because running a ServerApp changes Flower's classes and the global
    random generators.
    """
    command = [sys.executable, "-P", "-m", "fedcore.integrations.flower.self_test"]
    try:
        process = subprocess.run(
            command,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_SELF_TEST_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return f"no result within {_SELF_TEST_SECONDS} s"
    if process.returncode == 0:
        return ""
    lines = process.stderr.strip().splitlines()
    return lines[-1] if lines else f"exit code {process.returncode}"
