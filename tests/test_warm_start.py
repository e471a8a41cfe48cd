"""The tests' own shortcut for starting processes."""

import os
import sys
import threading
from multiprocessing import util

from support import warm


def test_a_process_with_threads_does_not_fork_its_fork_server(tmp_path):
    """A restarted hub concludes a job in a thread. A fork would inherit the locks that this thread
    holds, and the hub would never start a coordinator.
    """
    modules = tmp_path / "modules"
    code = (
        "import multiprocessing.forkserver, pathlib, sys; "
        f"pathlib.Path({str(modules)!r}).write_text(' '.join(sys.modules))"
    )
    python = os.fsencode(sys.executable)
    may_end = threading.Event()
    thread = threading.Thread(target=may_end.wait)
    thread.start()
    try:
        pid = warm._start_helper(util.spawnv_passfds, python, [python, "-c", code], [])
    finally:
        may_end.set()
        thread.join()
    os.waitpid(pid, 0)
    # A fork would have this process's modules.
    assert "pytest" not in modules.read_text().split()
