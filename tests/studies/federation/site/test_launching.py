"""Warm processes, from a stand-in for the site's agent that can be killed."""

import subprocess
import sys

import psutil
import pytest

from support.waiting import eventually

AGENT = """
import sys
from pathlib import Path
from types import SimpleNamespace
from fedcore._util.files.guarded_path import GuardedPath
from fedcore_studies.federation.site.launching import SiteProcesses

folder = Path.cwd()
processes = SiteProcesses(SimpleNamespace(folder=folder))
job = SimpleNamespace(id="job", source="built-in")
# Like a long trial, this command neither ends nor watches the lifeline.
command = ["strategy", "absent:strategy"]
processes.start(job, "trial", command, GuardedPath(folder), None, tether=True)
sys.stdin.read()
"""


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.integration
@pytest.mark.linux
def test_a_built_in_trial_is_a_fork_that_dies_with_the_agent(tmp_path):
    command = [sys.executable, "-c", AGENT]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE) as agent:
        eventually((tmp_path / "strategy.sock").exists)
        family = psutil.Process(agent.pid).children(recursive=True)
        (trial,) = [process for process in family if "absent:" in " ".join(process.cmdline())]
        assert "forkserver" in " ".join(trial.parent().cmdline())
        agent.kill()
    eventually(lambda: all(map(has_ended, family)))
