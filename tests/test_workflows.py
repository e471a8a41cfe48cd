"""The GitHub Actions workflows and the pre-commit hooks are valid, and call make targets that
exist.
"""

import re
import subprocess

import pytest
import yaml

from support.conda import install_from_conda_forge
from support.limits import HANG_SECONDS
from support.programs import leave_out
from tests.cluster.modules import SCHEDULER_PLUGINS
from tests.cluster.places import REPOSITORY

WORKFLOWS = sorted(REPOSITORY.glob(".github/workflows/*.yaml"))


def commands():
    for workflow in WORKFLOWS:
        for job in yaml.safe_load(workflow.read_text())["jobs"].values():
            targets = re.findall(r'"(.+?)"', job.get("with", {}).get("targets", ""))
            yield from (f"make {target}" for target in targets)
            yield from (step.get("run", "") for step in job.get("steps", ()))
    for repository in yaml.safe_load((REPOSITORY / ".pre-commit-config.yaml").read_text())["repos"]:
        yield from (hook["entry"] for hook in repository["hooks"])


def test_their_make_targets_exist():
    called = {
        target
        for command in commands()
        for words in re.findall(r"\bmake ([a-z0-9 -]+)", command)
        for target in words.split()
    }
    existing = set(re.findall(r"^([\w-]+):", (REPOSITORY / "Makefile").read_text(), re.MULTILINE))
    assert {"test", "test-integration", "test-e2e", "test-long", "types"} <= called <= existing


def test_the_weekly_run_has_the_versions_of_kubernetes_that_we_promise():
    weekly = (REPOSITORY / ".github/workflows/weekly.yaml").read_text()
    chart = yaml.safe_load((REPOSITORY / "charts/fedcore/Chart.yaml").read_text())
    oldest = re.fullmatch(r">=(1\.\d+)\.0-0", chart["kubeVersion"])[1]
    assert f"test-e2e FEDCORE_KUBERNETES={oldest}" in weekly

    eks = yaml.safe_load((REPOSITORY / "examples/eks/cluster.yaml").read_text())
    of_gang_scheduler = f"1.{SCHEDULER_PLUGINS.version.split('.')[1]}"
    for version in eks["metadata"]["version"], of_gang_scheduler:
        assert f"test-long FEDCORE_KUBERNETES={version}" in weekly


@pytest.mark.integration
def test_actionlint_accepts_the_workflows():
    folder = install_from_conda_forge("actionlint-1.7.12", ["actionlint=1.7.12"]) or leave_out(
        "actionlint needs micromamba"
    )
    subprocess.run(
        [folder / "bin/actionlint", *WORKFLOWS], cwd=REPOSITORY, check=True, timeout=HANG_SECONDS
    )
