"""Run ``helm test``, and read its results."""

import subprocess
from dataclasses import dataclass

from support.limits import HANG_SECONDS


@dataclass(frozen=True)
class Outcome:
    """The outcome of ``helm test``."""

    passed: bool
    output: str

    def lines(self, level):
        """Return the results of a level, such as ``ok`` or ``error``, without that word."""
        prefix = f"{level}: "
        lines = self.output.splitlines()
        return [line.removeprefix(prefix) for line in lines if line.startswith(prefix)]


def run_helm_test(cluster, namespace):
    """Test the release ``fedcore``."""
    command = [cluster.helm_program, "test", "fedcore", f"--namespace={namespace}", "--logs"]
    helm = subprocess.run(
        [*command, f"--timeout={HANG_SECONDS}s"],
        env=cluster.environment(),
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    return Outcome(passed=helm.returncode == 0, output=helm.stdout)
