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
from tests.cluster.places import REPOSITORY
from tests.lanes.table import LANES, SHARDS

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
    existing |= {f"shard-{shard.name}" for shard in SHARDS}
    slower_lanes = {f"lane-{lane.name}" for lane in LANES[1:]}
    others = {"test", "sample", "list-shards", "docs", "release", "publish", "lint"}
    assert slower_lanes | others <= called <= existing


@pytest.mark.slow
def test_actionlint_accepts_the_workflows():
    folder = install_from_conda_forge("actionlint-1.7.12", ["actionlint=1.7.12"]) or leave_out(
        "actionlint needs micromamba"
    )
    subprocess.run(
        [folder / "bin/actionlint", *WORKFLOWS], cwd=REPOSITORY, check=True, timeout=HANG_SECONDS
    )
