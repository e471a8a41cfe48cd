"""The fork server, which a command shares with its libraries since Python 3.14."""

import os
import subprocess
import sys

import pytest

from support.limits import HANG_SECONDS

pytestmark = [pytest.mark.integration, pytest.mark.linux]

PRINTS_BLOCKED_SIGNALS = """
import multiprocessing, signal
from concurrent.futures import ProcessPoolExecutor
from fedcore._util.process.launcher import Launcher

Launcher(preload=["json"])
with ProcessPoolExecutor(1, multiprocessing.get_context("forkserver")) as pool:
    blocked = pool.submit(signal.pthread_sigmask, signal.SIG_BLOCK, []).result()
print(signal.SIGTERM in blocked)
"""

FORKS_WITH_SIGTERM_BLOCKED = """
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from fedcore._util.process.launcher import Launcher

BLOCKS_AND_FORKS = '''
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
if os.fork() == 0:
    print(signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, []), flush=True)
    os._exit(0)
os.wait()
'''

Launcher(preload=["json"])
with ProcessPoolExecutor(1, multiprocessing.get_context("forkserver")) as pool:
    pool.submit(exec, BLOCKS_AND_FORKS, {}).result()
"""

COMPLAINS_WHEN_FINALIZED = """
import os

class Library:
    def __del__(self, write=os.write):
        write(1, b"leaked")

os.library = Library()
print("imported")
"""

# An orderly exit would kill the server, instead of letting it end by itself.
LEAVES_THE_SERVER = """
import os
from fedcore._util.process.launcher import Launcher

Launcher(preload=["complains"])
os._exit(0)
"""


def test_a_library_can_terminate_the_processes_that_it_gets_from_the_server():
    """Otherwise, the end of a `multiprocessing.Pool` would wait for them forever."""
    command = [sys.executable, "-c", PRINTS_BLOCKED_SIGNALS]
    assert subprocess.check_output(command, text=True, timeout=HANG_SECONDS) == "False\n"


def test_a_fork_of_the_server_can_keep_sigterm_blocked_in_its_own_forks():
    """A worker's watchdog does, until its child has installed a handler."""
    command = [sys.executable, "-c", FORKS_WITH_SIGTERM_BLOCKED]
    assert subprocess.check_output(command, text=True, timeout=HANG_SECONDS) == "True\n"


def test_the_server_ends_without_finalizing_its_libraries(tmp_path):
    """Triton 3.9 would report each object that `gc.freeze` has hidden as a leak."""
    (tmp_path / "complains.py").write_text(COMPLAINS_WHEN_FINALIZED)
    command = [sys.executable, "-c", LEAVES_THE_SERVER]
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    # The output ends when the server does.
    output = subprocess.check_output(command, env=environment, text=True, timeout=HANG_SECONDS)
    assert output == "imported\n"
