"""The tests' own shortcut for starting processes."""

import threading
from unittest.mock import Mock

from support import warm


def test_a_process_with_threads_does_not_fork_its_fork_server(monkeypatch):
    """A restarted hub concludes a job in a thread. A fork would inherit the locks that this thread
    holds, and the hub would never start a coordinator.
    """
    fork, spawn = Mock(), Mock()
    monkeypatch.setattr(warm, "_fork_server", fork)
    may_end = threading.Event()
    thread = threading.Thread(target=may_end.wait)
    thread.start()
    try:
        warm._start_helper(
            spawn, "python", ["-c", "from multiprocessing.forkserver import main"], []
        )
    finally:
        may_end.set()
        thread.join()
    fork.assert_not_called()
    spawn.assert_called_once()
