"""The versions of Flower that FedCore supports."""

import re
import subprocess
import sys
from functools import cache
from importlib import metadata

from fedcore.integrations.flower.errors import FlowerAppError

OLDEST, NEWEST = (1, 40), (1, 42)
"""Versions of flwr that are tested. Older ones need a version of cryptography that FedCore does not
accept."""
_SELF_TEST_SECONDS = 120


def check_flwr_version() -> None:
    """Raise `FlowerAppError` unless a tested version of Flower is installed, or a newer one that
    passes a self-test.
    """
    install = f'pip install "flwr>={OLDEST[0]}.{OLDEST[1]},<{NEWEST[0]}.{NEWEST[1] + 1}"'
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
    """Run `fedcore.integrations.flower.self_test`, and return why it has failed, or an empty
    string.

    It gets its own process, because running a ServerApp changes Flower's classes and the global
    random generators.
    """
    command = [sys.executable, "-P", "-m", "fedcore.integrations.flower.self_test"]
    try:
        done = subprocess.run(
            command,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_SELF_TEST_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return f"no result within {_SELF_TEST_SECONDS} s"
    return (
        (done.stderr.strip().splitlines() or [f"exit code {done.returncode}"])[-1]
        if done.returncode
        else ""
    )
