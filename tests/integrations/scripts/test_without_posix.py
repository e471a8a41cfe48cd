"""Outside a job, a federated script needs nothing that Windows lacks."""

import subprocess
import sys

import pytest

_SCRIPT = """
import mmap, os, signal, socket, sys
import numpy as np

sys.modules.update(dict.fromkeys(["fcntl", "grp", "pty", "pwd", "resource", "termios", "tty"]))
posix_only = {
    mmap: "MADV_DONTNEED MAP_PRIVATE MAP_SHARED PROT_READ",
    os: "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK fork getuid killpg pread pwrite sysconf",
    signal: "SIGCHLD SIGHUP SIGKILL SIGUSR1 pthread_sigmask",
    socket: "AF_UNIX",
}
for module, names in posix_only.items():
    for name in names.split():
        delattr(module, name)

import fedcore
from fedcore import federate, metrics
from fedcore.tasks import Evaluated, report_progress

model = {"w": np.zeros(1)}
for epoch in fedcore.epochs(2, model, samples=1):
    model["w"] += 1
    report_progress()
    fedcore.log(loss=1.0)
    fedcore.sync(model)
print(model["w"])
"""


@pytest.mark.integration
def test_a_script_runs_alone():
    assert subprocess.check_output([sys.executable, "-c", _SCRIPT], text=True) == "[2.]\n"
