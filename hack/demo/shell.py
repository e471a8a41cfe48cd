"""Print and run commands that can reach no cluster but the demo's."""

import os
import re
import shlex
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

STATE = Path(".demo")
"""The demo's files. They are not in build/, because `make clean` would orphan the cluster."""
KUBECONFIG = STATE / "kubeconfig"
CACHE = STATE / "cache"
_NOT_INHERITED = re.compile(r"HELM_.*|KUBE.*|REGISTRY|PUSH|PLAIN_HTTP|MAKEFLAGS")
"""Variables that could lead to the user's cluster or registry."""


class DemoError(Exception):
    """The demo cannot go on. The message says why."""


class Shell:
    """Runs commands, which are split into words as a shell would."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        inherited = {
            name: value for name, value in os.environ.items() if not _NOT_INHERITED.fullmatch(name)
        }
        cache = str(CACHE.absolute())
        self._environment = {
            **inherited,
            **variables,
            "KUBECONFIG": str(KUBECONFIG.absolute()),
            "KUBERC": "off",
            "KUBECACHEDIR": cache,
            "HELM_CACHE_HOME": cache,
            "HELM_CONFIG_HOME": cache,
            "HELM_DATA_HOME": cache,
        }

    def run(self, command: str) -> None:
        """Print a command and run it. Raise `DemoError` if it fails."""
        print(f"$ {command}", flush=True)
        done = subprocess.run(shlex.split(command), env=self._environment, check=False)
        if done.returncode != 0:
            raise DemoError(f"`{command}` failed with exit code {done.returncode}")

    def read(self, command: str) -> str:
        """Run a command silently, and return its output. Raise `DemoError` if it fails."""
        done = subprocess.run(
            shlex.split(command), env=self._environment, capture_output=True, text=True, check=False
        )
        if done.returncode != 0:
            raise DemoError(f"`{command}` failed: {done.stderr.strip()}")
        return done.stdout

    @contextmanager
    def running(self, command: str, stdout: int | None = None) -> Iterator[subprocess.Popen[str]]:
        """Print a command, and let it run until the end of the block."""
        print(f"$ {command}", flush=True)
        words = shlex.split(command)
        with subprocess.Popen(words, env=self._environment, stdout=stdout, text=True) as process:
            try:
                yield process
            finally:
                process.terminate()
