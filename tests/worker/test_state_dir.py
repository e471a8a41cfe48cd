"""The folder in which a task keeps its state: whose it is, who may read it, and that one process at
a time uses it.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from fedcore._util.files.lock import lock_file
from fedcore.client.exit_status import ExitReason
from fedcore.client.state import StateStore


def test_a_worker_waits_until_the_last_process_has_released_its_folder(server, start, tmp_path):
    folder = tmp_path / "state" / "worker-0"
    folder.mkdir(parents=True, mode=0o755)
    (folder / "kept").touch()
    held = lock_file(tmp_path / "state" / ".worker-0.lock")
    run = start(server.url, state_dir=tmp_path / "state")
    server.wait_for(lambda: server.params_of("fedcore.status"))  # signs of life while it waits
    assert len(server.params_of("fedcore.register")) == 1
    os.close(held)
    server.wait_for(lambda: len(server.params_of("fedcore.register")) == 2)
    server.stop_worker()
    assert run.end().exit_code == 0
    assert folder.stat().st_mode & 0o777 == 0o700
    assert (folder / "kept").exists()


def test_a_worker_that_waits_for_its_folder_can_be_stopped(server, start, tmp_path):
    held = lock_file(tmp_path / ".worker-0.lock")
    run = start(server.url, state_dir=tmp_path)
    server.wait_for(lambda: server.params_of("fedcore.status"))
    run.stop()
    assert run.end().reason is ExitReason.LEFT
    os.close(held)


def test_a_folder_that_cannot_be_used_ends_the_worker(server, start, tmp_path):
    (tmp_path / "file").touch()
    status = start(server.url, state_dir=tmp_path / "file").end()
    assert (status.reason, status.exit_code) == (ExitReason.INVALID, 2)
    assert status.message == f"--state-dir: cannot use {tmp_path / 'file'}: File exists"


@pytest.mark.integration
def test_without_the_option_the_folder_is_removed_with_the_process():
    program = (
        "from fedcore.tasks import Context; d = Context(0, 1, 0).state_dir; (d / 'a').touch(); "
        "print(d, oct(d.stat().st_mode & 0o777))"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    folder, mode = done.stdout.split()
    assert (mode, Path(folder).exists()) == ("0o700", False)


def test_a_worker_follows_a_coordinator_that_begins_a_new_run(server, start, tmp_path):
    worker = start(server.url, "Remembering", state_dir=tmp_path)
    server.add_tasks(server.train(1), server.train(2, counted=1))
    server.wait_for(lambda: len(server.params_of("PUT")) == 2)

    # The new run has trained a round without this worker.
    server.transport["run_id"] = "new"
    server.forget_sessions()
    server.add_tasks(server.train(2, counted=1))
    server.stop_worker()
    assert worker.end().exit_code == 0
    state = StateStore(tmp_path / "worker-0", "new").read(2, pending=True)
    assert state["task/trainings"] == 1
