"""Run ``helm test``, and read its results."""

import subprocess
from dataclasses import dataclass

from support.limits import HANG_SECONDS
from support.waiting import eventually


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


def run_helm_test(cluster, namespace, *, waits_for_helm=False):
    """Test the release ``fedcore``.

    Helm 4.1 waits out its timeout after the test's pod has failed. So unless ``waits_for_helm``,
    Helm is stopped then, and the output is the pod's log.
    """
    pod = ("pod/fedcore-check", f"--namespace={namespace}", "--ignore-not-found")
    cluster.kubectl("delete", *pod)

    def has_pod_failed():
        return cluster.kubectl("get", *pod, "--output=jsonpath={.status.phase}") == "Failed"

    command = [cluster.helm_program, "test", "fedcore", f"--namespace={namespace}", "--logs"]
    with subprocess.Popen(
        [*command, f"--timeout={HANG_SECONDS}s"],
        env=cluster.environment(),
        stdout=subprocess.PIPE,
        text=True,
    ) as helm:
        if not waits_for_helm:
            eventually(lambda: helm.poll() is not None or has_pod_failed(), "the end of the test")
            if helm.poll() is None:
                helm.kill()
                return Outcome(passed=False, output=cluster.kubectl("logs", *pod[:2]))
        output, _ = helm.communicate()
    return Outcome(passed=helm.returncode == 0, output=output)
